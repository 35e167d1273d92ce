#!/usr/bin/env bash
# Produces and consumes with curl alone. See docs/guides/http.md.
# Usage: examples/http.sh [PORT], with corelane on the PATH. The proxy listens on the next port.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
proxy=127.0.0.1:$((${1:-9092} + 1))
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

corelane --cores 1 --data data --listen "$CORELANE_BOOTSTRAP" --set admin.listener=none \
    --set commit.log.bytes=8388608 >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done
corelane http --listen "$proxy" &
curl -fs --retry 10 --retry-delay 1 --retry-connrefused -o /dev/null "$proxy/health/ready"

echo "Send one record, and then three lines:"
curl -fsS -d '{"total":12}' "$proxy/topics/orders?key=alice&header=source=web"
seq 3 | curl -fsS --data-binary @- "$proxy/topics/orders?format=lines"

echo "Read them as the group billing, and commit:"
cursor=$(curl -fsS -o page -w '%header{corelane-cursor}' "$proxy/topics/orders/records?group=billing")
cat page
curl -fsS -X PUT "$proxy/groups/billing/offsets?topic=orders&cursor=$cursor"

echo "Wait for the next record, which a Kafka client sends:"
(sleep 1 && echo late | corelane produce orders) &
curl -fsS "$proxy/topics/orders/records?group=billing&timeout=30s&format=lines" | tee page
wait $!
[ "$(cat page)" = late ]
