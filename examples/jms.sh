#!/usr/bin/env bash
# Runs a Qpid JMS application with a selector, a transaction and a durable subscription, and reads a queue over Kafka.
# See docs/guides/migrating-from-activemq.md.
# Usage: examples/jms.sh [KAFKA_PORT [AMQP_PORT]], with corelane, a JDK (17 or later) and mvn on the PATH.
# To skip Maven's download, set JMS_JARS to the absolute path of Qpid JMS's lib directory.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
amqp=127.0.0.1:${2:-5672}
sources=$(realpath "$(dirname "$0")/jms")
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

corelane --cores 1 --data data --set "listeners=PLAINTEXT://$CORELANE_BOOTSTRAP,AMQP://$amqp" \
    --set admin.listener=none --set commit.log.bytes=8388608 >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

[ -n "${JMS_JARS-}" ] || mvn -q -B -f "$sources/pom.xml" dependency:copy-dependencies -DoutputDirectory="$work/lib" >&2
echo '$ java Orders.java'
timeout 120 java -Dslf4j.internal.verbosity=ERROR -cp "${JMS_JARS:-lib}/*" "$sources/Orders.java" "amqp://$amqp"

echo '$ corelane consume invoices --exit'
corelane consume invoices --exit
