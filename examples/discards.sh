#!/usr/bin/env bash
# Loses records in two ways, and shows how the broker accounts for them. See docs/reference/discards.md.
# Usage: examples/discards.sh [PORT], with corelane on the PATH.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

corelane --cores 1 --data data --listen "$CORELANE_BOOTSTRAP" --set admin.listener=none \
    --set commit.log.bytes=8MiB >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done
run() {
    echo "\$ corelane $*" >&2
    corelane "$@"
}

run topic create orders --partitions 1 --config dedup.window.ms=1h
run queue create billing --topic orders
printf 'one\ntwo\n' | run produce orders
run topic trim orders --before end --yes
for _ in 1 2; do echo three | run produce orders --msg-id order-3; done
run discards
grep 'discarded messages' broker.log
