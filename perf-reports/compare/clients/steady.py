"""An idempotent librdkafka producer at a rate, until SIGTERM: steady.py BOOTSTRAP TOPIC PARTITIONS RATE [SETTING=VALUE...]

Says "ready" when each partition has acknowledged a record, and at the end how long records have waited since they were due, as JSON.
"""

import itertools
import json
import signal
import sys
import time

from confluent_kafka import Producer

bootstrap, topic, partitions, rate = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
settings = dict(each.split("=") for each in sys.argv[5:])
producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "queue.buffering.max.messages": 0, "log_level": 0, **settings})
waits, errors, ended, value = [], [], [], bytes(1024)
signal.signal(signal.SIGTERM, lambda *_: ended.append(True))


def send(partition, due):
    def answered(error, _):
        (errors if error else waits).append(error or time.monotonic() - due)

    producer.produce(topic, value, partition=partition, on_delivery=answered)


for each in range(partitions):
    send(each, 0)
producer.flush()
waits.clear()
print("ready", flush=True)
begun = time.monotonic()
for number in itertools.takewhile(lambda _: not ended, itertools.count()):
    while (early := begun + number / rate - time.monotonic()) > 0:
        producer.poll(max(early, 0.001))
    send(number % partitions, begun + number / rate)
producer.flush()
if errors:
    sys.exit(f"{len(errors)} records have failed: {errors[0]}")
waits.sort()
print(json.dumps({"p99_ms": 1e3 * waits[len(waits) * 99 // 100], "max_ms": 1e3 * waits[-1]}))
