#!/usr/bin/env bash
# Starts a broker from a rabbitmq.conf, a definitions file and RabbitMQ's environment variables.
# See docs/migrate/rabbitmq-deployments.md.
# Usage: examples/rabbitmq-deployment.sh [HOST], with corelane and curl on the PATH. HOST is a loopback address.
set -euo pipefail
host=${1:-127.0.0.1}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

cat >rabbitmq.conf <<END
listeners.tcp.default = $host:5672
management.tcp.ip = $host
management.load_definitions = $work/definitions.json
default_queue_type = quorum
collect_statistics_interval = 10000
END
echo '{"queues": [{"vhost": "shop", "name": "orders"}]}' >definitions.json

export RABBITMQ_DEFAULT_USER=ann RABBITMQ_DEFAULT_PASS=change-me RABBITMQ_DEFAULT_VHOST=shop
# The Kafka listener reaches the same queues, so it needs a login too.
head -c 18 /dev/urandom | base64 >admin.password
export CORELANE_BOOTSTRAP_USER_PASSWORD_FILE=admin.password CORELANE_ADMIN_LISTENER=$host:9644
corelane --config rabbitmq.conf --listen "$host:9092" --cores 1 --set commit.log.bytes=8MiB >broker.log 2>&1 &
until corelane health --started 2>/dev/null; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

grep -o 'these RabbitMQ settings.*' broker.log
curl -fsS -w '\n' -u ann:change-me "http://$host:15672/api/queues/shop/orders?columns=name,type,durable"
