#!/bin/busybox sh
# The init process of the virtual machine that deploy/tests/kernel boots. It tests the broker on each NVMe disk, prints
# one line per disk, and powers off.
# shellcheck shell=bash
/bin/busybox --install -s /bin
export PATH=/bin
# shellcheck source=deploy/tests/unit.sh
. /unit.sh
MESSAGES=20
AMQP=--url=amqp://guest:guest@127.0.0.1
MQTT="-h 127.0.0.1 -u guest -P guest -q 1 -t readings"

# Runs a client, and fails if it hangs.
client() { timeout 180 "$@"; }

start_broker() {
    as-unit corelane --data /disk/data --cores 2 --enable amqp,mqtt --set "io.backend=$backend" \
        $SMALL_CACHES --set num.partitions=2 >>broker.log 2>&1 &
    broker=$!
    until corelane health --ready >/dev/null 2>&1; do
        kill -0 $broker
        sleep 1
    done
}

# Writes to a Kafka topic, an AMQP queue and a persistent MQTT session. Reading empties the last two, so there is one
# of each for every check that follows.
write_messages() {
    for partition in 0 1; do client kcat -b 127.0.0.1 -P -t records -p $partition -X enable.idempotence=true -l records; done
    for reader in recovered cold; do
        client amqp-declare-queue $AMQP --durable -q $reader
        client amqp-publish $AMQP --persistent --line-buffered -r $reader <messages
        # amqp-publish does not wait for confirms, but Kafka consumers see only durable records.
        client kcat -b 127.0.0.1 -C -q -t $reader -c $MESSAGES >/dev/null
        client mosquitto_sub $MQTT -c -i $reader -E
    done
    client mosquitto_pub $MQTT -l <messages
}

# Usage: read_messages READER
read_messages() {
    for partition in 0 1; do client kcat -b 127.0.0.1 -C -q -e -t records -p $partition | cmp records; done
    client amqp-consume $AMQP -q "$1" -c $MESSAGES cat | cmp messages
    client mosquitto_sub $MQTT -c -i "$1" -C $MESSAGES | cmp messages
}

bytes_read() { awk '{ print $3 * 512 }' "/sys/block/$device/stat"; }

test_disk() {
    [ "$(cat "/sys/block/$device/queue/logical_block_size")" = "$block_bytes" ]
    mount -t "$file_system" "/dev/$device" /disk
    chmod 777 /disk
    start_broker
    client corelane status | grep -w "$backend"
    write_messages
    fetches_are_zero_copy 127.0.0.1:9092 127.0.0.1:9644 records
    [ "$(client corelane status | grep -c 'slow path')" = 0 ]
    kill -KILL $broker
    wait $broker || true

    start_broker
    read_messages recovered
    kill -TERM $broker
    wait $broker

    umount /disk
    mount -t "$file_system" "/dev/$device" /disk
    start_broker
    echo 1 >/proc/sys/vm/drop_caches
    before=$(bytes_read)
    read_messages cold
    [ $(($(bytes_read) - before)) -ge "$(wc -c <records)" ]
    kill -TERM $broker
    wait $broker
}

mount -t proc none /proc
mount -t sysfs none /sys
mount -t devtmpfs none /dev
while read -r module; do insmod "/modules/$module"; done </modules/order
ip link set lo up
cd /tmp || exit
uname -sr
# 11 MB per partition, so that the commit logs wrap around.
head -c 8000000 /dev/urandom | base64 -w 1000 >records
seq $MESSAGES >messages

for controller in /sys/class/nvme/*; do
    device=${controller##*/}n1
    until [ -b "/dev/$device" ]; do sleep 1; done
    read -r name <"$controller/serial"
    IFS='- ' read -r file_system block_bytes backend <"$controller/serial"
    started=$(date +%s)
    # The test runs outside a condition, because the shell ignores `set -e` inside one.
    (set -exo pipefail; test_disk) >test.log 2>&1
    code=$?
    if [ $code != 0 ]; then
        echo "FAIL $name"
        tail -n 20 broker.log test.log
        break
    fi
    echo "ok   $name ($(($(date +%s) - started)) s)"
    umount /disk
done
poweroff -f
