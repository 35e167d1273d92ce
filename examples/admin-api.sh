#!/usr/bin/env bash
# Administers a broker with curl alone. See docs/operate/admin-api.md.
# Usage: examples/admin-api.sh [PORT], with corelane on the PATH. The admin port is the next port.
set -euo pipefail
admin=127.0.0.1:$((${1:-9092} + 1))
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

echo admin-secret >admin.password
corelane --cores 1 --data data --listen "127.0.0.1:${1:-9092}" --set "admin.listener=$admin" \
    --set bootstrap.user.password.file=admin.password --set commit.log.bytes=8388608 >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

# api USER METHOD PATH [BODY]
api() { curl -s --fail-with-body -u "$1:$1-secret" -X "$2" "$admin/v1/$3" ${4:+-d "$4"}; }

echo "Create a topic and a queue:"
api admin POST topics '{"topic":"orders","partitions":3,"settings":{"retention.ms":"7d"}}'
api admin PUT queues/amqp/jobs '{"type":"quorum"}'

echo "Create a user who may only read the topic:"
api admin POST users '{"user":"alice","password":"alice-secret"}'
api admin POST users/alice/grants '{"rights":["read"],"topic":"orders","group":"billing"}'
api admin GET 'users/alice/can?operation=read&topic=orders'

echo "She sees that topic, but cannot delete it:"
api alice GET topics
if api alice DELETE topics/orders; then exit 1; fi
grep 'audit: refused' broker.log

echo "Change the log level without a restart:"
api admin PATCH settings '{"settings":{"log.level":"debug"}}'
grep 'log level changed' broker.log
