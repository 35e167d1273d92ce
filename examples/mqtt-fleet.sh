#!/usr/bin/env bash
# Shows that devices log in with certificates, without a user each, and are confined to their own topics.
# See docs/develop/mqtt/fleets.md.
# Usage: examples/mqtt-fleet.sh [KAFKA_PORT [MQTT_PORT]], with corelane, openssl and mosquitto_pub on the PATH.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
port=${2:-8883}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

new_certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
        -keyout "$1.key" -out "$1.crt" "${@:2}" 2>/dev/null
}

run() {
    echo "\$ $*"
    timeout 30 "$@"
}

# publish DEVICE TOPIC
publish() {
    run mosquitto_pub -h 127.0.0.1 -p "$port" --cafile broker.crt --cert "$1.crt" --key "$1.key" \
        -V 5 -q 1 --retain -t "$2" -m "from $1"
}

new_certificate broker -addext subjectAltName=IP:127.0.0.1
new_certificate fleet-ca
openssl rand -hex 16 >admin.password
corelane --cores 1 --data data --set "listeners=SASL_PLAINTEXT://$CORELANE_BOOTSTRAP,MQTTS://127.0.0.1:$port" \
    --set ssl.keystore.location=broker.crt --set ssl.key.location=broker.key --set bootstrap.user.password.file=admin.password \
    --set ssl.client.auth=required --set ssl.truststore.location=fleet-ca.crt \
    --set "ssl.principal.mapping.rules=RULE:^CN=(.*)/\$1/" --set mqtt.device.user=devices \
    --set admin.listener=none --set commit.log.bytes=8388608 >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

export CORELANE_SASL_USER=admin CORELANE_SASL_PASSWORD_FILE=admin.password
corelane user create devices >/dev/null
run corelane user grant devices write --mqtt-topic 'sensors/{client_id}/#'

for device in pump-1 pump-2; do
    new_certificate $device -CA fleet-ca.crt -CAkey fleet-ca.key -addext basicConstraints=CA:FALSE
    publish $device sensors/$device/state
done
echo "One device cannot overwrite the state of another."
publish pump-1 sensors/pump-2/state
run corelane mqtt retained list | tee retained
grep -q 'from pump-2' retained
