"""Produces 1 KiB records at a fixed rate with an idempotent librdkafka producer, until SIGTERM.

Usage: fixed_rate_producer.py BOOTSTRAP TOPIC PARTITIONS RATE [SETTING=VALUE...]

Prints "ready" once every partition has acknowledged a record. On exit, prints the p99 and maximum latency as JSON.
Latency counts from each record's intended send time.
"""

import itertools
import json
import signal
import sys
import time

from confluent_kafka import Producer

bootstrap, topic, partitions, rate = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
settings = dict(each.split("=") for each in sys.argv[5:])
defaults = {"enable.idempotence": True, "queue.buffering.max.messages": 0, "log_level": 0}
producer = Producer({"bootstrap.servers": bootstrap, **defaults, **settings})
latencies, errors, stop_signals, value = [], [], [], bytes(1024)
signal.signal(signal.SIGTERM, lambda *_: stop_signals.append(True))


def send(partition, due):
    def on_delivery(error, _):
        (errors if error else latencies).append(error or time.monotonic() - due)

    producer.produce(topic, value, partition=partition, on_delivery=on_delivery)


for each in range(partitions):
    send(each, 0)
producer.flush()
latencies.clear()
print("ready", flush=True)
started = time.monotonic()
for number in itertools.takewhile(lambda _: not stop_signals, itertools.count()):
    while (remaining := started + number / rate - time.monotonic()) > 0:
        producer.poll(max(remaining, 0.001))
    send(number % partitions, started + number / rate)
producer.flush()
if errors:
    sys.exit(f"{len(errors)} records failed; first error: {errors[0]}")
latencies.sort()
print(json.dumps({"p99_ms": 1e3 * latencies[len(latencies) * 99 // 100], "max_ms": 1e3 * latencies[-1]}))
