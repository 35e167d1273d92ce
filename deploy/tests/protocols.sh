# Checks that a deployment serves every protocol on its default port. Sourced after sandbox.sh.
# shellcheck shell=bash
need curl kcat mosquitto_pub amqp-publish openssl

# Usage: create_secrets DIR SUBJECT_ALT_NAMES
create_secrets() {
    mkdir -m 700 "$1"
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=corelane -addext "subjectAltName=$2" \
        -keyout "$1/tls.key" -out "$1/tls.crt"
    cp "$1/tls.crt" "$1/ca.crt"
    openssl rand -hex 16 >"$1/password"
    echo "admin=$(cat "$1/password")" >"$1/credentials"
    chmod 644 "$1"/*
}

# Prints a signed RocketMQ send, and then an empty frame, which ends the connection.
# Usage: rocketmq_send USER SECRET TOPIC BODY
rocketmq_send() {
    local signature fields='"a":"test","b":"'$3'","e":"0","f":"0","g":"0","h":"0"'
    signature=$(printf %s "$1" test "$3" 0000 "$4" | openssl sha1 -hmac "$2" -binary | base64)
    # The header is padded to 256 bytes.
    printf '\0\0\1%b\0\0\1\0%-256s%s\0\0\0\0' "\\0$(printf %o $((4 + ${#4})))" \
        '{"code":310,"opaque":1,"extFields":{"AccessKey":"'"$1"'","Signature":"'"$signature"'",'"$fields}}" "$4"
}

# Publishes one message with each protocol, and reads them all with a Kafka client. With a CA file, it uses TLS.
# With that or LOGIN=1, it also checks that anonymous clients are refused. HTTP_PORT replaces the proxy's port.
# Usage: serves_every_protocol BROKER_HOST HTTP_HOST USER PASSWORD [CA_FILE]
serves_every_protocol() {
    local host=$1 user=$3 password=$4 ca=${5-} api=http://$1:15672/api records=http${5:+s}://$2:${HTTP_PORT:-8082}/topics/everything
    local curl=(curl --noproxy '*' --silent --show-error --fail-with-body --max-time 60)
    local kcat=(kcat -b "$host:9092" -t everything) mqtt=(-p 1883)
    local stomp=("${curl[@]}" "telnet://$host:61613") rocketmq=("${curl[@]}" "telnet://$host:9876")
    local login=${ca:-${LOGIN-}} kafka_protocol=SASL_PLAINTEXT
    if [ -n "$ca" ]; then
        api=https://$host:15671/api mqtt=(-p 8883 --cafile "$ca")
        stomp=(timeout 60 openssl s_client -quiet -verify_return_error -CAfile "$ca" "$host:61614")
        rocketmq=(timeout 60 openssl s_client -quiet -verify_return_error -CAfile "$ca" "$host:9877")
        curl+=(--cacert "$ca")
        kcat+=(-X "ssl.ca.location=$ca") kafka_protocol=SASL_SSL
    fi
    if [ -n "$login" ]; then
        must_fail "${kcat[@]}" -X "security.protocol=${kafka_protocol#SASL_}" -L -m 2
        kcat+=(-X "security.protocol=$kafka_protocol" -X sasl.mechanism=SCRAM-SHA-256)
        kcat+=(-X "sasl.username=$user" -X "sasl.password=$password")
        must_fail "${curl[@]}" -d anonymous "$records"
        must_fail mosquitto_pub -h "$host" "${mqtt[@]}" -q 1 -t test -m anonymous
    fi
    local manage=("${curl[@]}" --user "$user:$password" -H 'Content-Type: application/json')
    "${manage[@]}" -X PUT -d '{"durable":true}' "$api/queues/%2F/everything"
    "${manage[@]}" -d '{"routing_key":"#"}' "$api/bindings/%2F/e/amq.topic/q/everything"

    amqp-publish --url "amqp${ca:+s}://$user:$password@$host" ${ca:+--cacert "$ca"} -r everything -b amqp
    "${curl[@]}" ${login:+--user "$user:$password"} -d http "$records"
    echo kafka | timeout 60 "${kcat[@]}" -P
    timeout 60 mosquitto_pub -h "$host" "${mqtt[@]}" -u "$user" -P "$password" -q 1 -t test -m mqtt
    printf 'CONNECT\nlogin:%s\npasscode:%s\n\n\0SEND\ndestination:/topic/test\n\nstomp\0DISCONNECT\nreceipt:1\n\n\0' \
        "$user" "$password" | "${stomp[@]}"
    rocketmq_send "$user" "$password" everything rocketmq | "${rocketmq[@]}" | tr -cd '[:print:]'
    timeout 60 "${kcat[@]}" -C -q -c 6 | sort | diff - <(printf '%s\n' amqp http kafka mqtt rocketmq stomp)
}
