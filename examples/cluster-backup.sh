#!/usr/bin/env bash
# Backs up a broker to a directory, erases its disk, and restores the backup into a new broker.
# The commands are the same for a cluster and for S3. See docs/operate/backup.md.
# Usage: examples/cluster-backup.sh [PORT], with corelane on the PATH.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
mkdir bucket

start_broker() {
    rm -f broker.log
    corelane --cores 1 --data data --listen "$CORELANE_BOOTSTRAP" --set admin.listener=none \
        --set commit.log.bytes=8388608 --set "remote.log.storage.url=file://$work/bucket" >broker.log 2>&1 &
    broker=$!
    # Do not continue with some other broker that has the port.
    until grep -qs 'is ready' broker.log; do
        kill -0 "$broker" || { cat broker.log; exit 1; }
        sleep 0.2
    done
}

run() {
    echo "\$ corelane $*"
    corelane "$@"
}

start_broker
run topic create orders --partitions 1
seq 200000 | run produce orders
run consume orders --group billing --count 3
run quota set --client-id importer --produce 10MB/s
run backup create --cluster
seq 200001 201000 | run produce orders
run backup create --cluster
run backup list
run backup check --cluster
run config set backup.interval.ms=3600000 backup.keep=24
run backup status
run backup export definitions.json
cat definitions.json

echo '# The broker loses its disk.'
kill "$broker"
wait "$broker"
rm -r data
start_broker
run backup list
run backup restore --cluster
run consume orders --group billing --count 3

echo '# An operator deletes a topic by mistake.'
run backup create --cluster
run topic delete orders --yes
run backup restore --cluster --topics orders
run backup import definitions.json
diff <(seq 201000) <(corelane consume orders --exit)
echo 'All records are back.'
