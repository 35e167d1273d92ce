#!/bin/bash
# Runs real Kafka clients and tools against the recording proxy.
#
# Usage: clients.sh BOOTSTRAP JAVA_CLASSPATH PYTHON NODE_MODULES GO_BINARY
# See ../kafka-4.3.1/README.md for what each argument must provide.
set -u
cd "$(dirname "$0")" || exit 1
BOOTSTRAP=$1 JAVA_CLASSPATH=$2 PYTHON=$3 NODE_MODULES=$4 GO_BINARY=$5
java_tool() { java -Xmx128m -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=error -cp "$JAVA_CLASSPATH" "$@" 2>&1 | tail -5; }
lines() { for i in $(seq 1 "$1"); do echo "key$i:value number $i of this topic, value number $i of this topic"; done; }

for codec in none gzip snappy lz4 zstd; do
  lines 5 | timeout 20 kcat -b "$BOOTSTRAP" -P -t "golden-kcat-$codec" -z "$codec" -K: -H "a=b" -X client.id=kcat
done
timeout 20 kcat -b "$BOOTSTRAP" -C -t golden-kcat-lz4 -o beginning -e -q -X client.id=kcat | head -1
timeout 20 kcat -b "$BOOTSTRAP" -X client.id=kcat -X auto.offset.reset=earliest -G golden-kcat-group -c 5 golden-kcat-zstd | head -1
timeout 20 kcat -b "$BOOTSTRAP" -Q -t golden-kcat-lz4:0:-1 -t golden-kcat-gzip:0:-2 -X client.id=kcat

"$PYTHON" clients.py "$BOOTSTRAP"
NODE_PATH=$NODE_MODULES node clients.js "$BOOTSTRAP" 2>/dev/null
"$GO_BINARY" "$BOOTSTRAP"

java_tool Clients.java "$BOOTSTRAP"
java_tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$BOOTSTRAP" --create --topic golden-java-admin --partitions 2 --config retention.ms=3600000
java_tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$BOOTSTRAP" --describe --topic golden-java-admin
java_tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$BOOTSTRAP" --alter --topic golden-java-admin --partitions 3
java_tool org.apache.kafka.tools.GetOffsetShell --bootstrap-server "$BOOTSTRAP" --topic golden-java-lz4 --time -3
java_tool org.apache.kafka.tools.LogDirsCommand --bootstrap-server "$BOOTSTRAP" --describe --topic-list golden-java-lz4
OFFSETS_FILE=$(mktemp)
echo '{"partitions":[{"topic":"golden-java-gzip","partition":0,"offset":1}],"version":1}' >"$OFFSETS_FILE"
java_tool org.apache.kafka.tools.DeleteRecordsCommand --bootstrap-server "$BOOTSTRAP" --offset-json-file "$OFFSETS_FILE"
java_tool org.apache.kafka.tools.ClusterTool list-endpoints --bootstrap-server "$BOOTSTRAP"
java_tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$BOOTSTRAP" --delete --topic golden-java-admin
