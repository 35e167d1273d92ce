#!/usr/bin/env bash
# Filters orders with jq. A malformed order becomes a dead letter, and a second run repeats no output.
# See docs/guides/functions.md.
# Usage: examples/functions.sh [PORT], with corelane and jq on the PATH.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

corelane --cores 1 --data data --listen "$CORELANE_BOOTSTRAP" --set admin.listener=none --set storage.volatile=true \
    --set commit.log.bytes=8388608 --set group.initial.rebalance.delay.ms=0 >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

select_paid() {
    corelane function run paid --from orders --to paid --dead-letter bad --exit -- jq -c 'select(.paid)'
}

printf '%s\n' '{"id":1,"paid":true}' 'not JSON' '{"id":2,"paid":false}' | corelane produce orders
select_paid
echo '{"id":3,"paid":true}' | corelane produce orders
select_paid

corelane consume paid --committed --exit | tee received
corelane queue dead-letters --topic bad
corelane function list
printf '{"id":%d,"paid":true}\n' 1 3 | cmp - received
