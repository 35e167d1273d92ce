"""Produces ascending numbers to three partitions and consumes them in a group, until it is killed.

Usage: workload.py TOPIC [SETTING=VALUE...]

Each line of the output is "acked PARTITION OFFSET NUMBER", "read PARTITION OFFSET NUMBER" or "error TEXT".
"""

import itertools
import sys

from confluent_kafka import Consumer, Producer


def report(event, error, message):
    line = f"error {error}" if error else f"{event} {message.partition()} {message.offset()} {int(message.value())}"
    print(line, flush=True)


def main():
    topic, settings = sys.argv[1], dict(setting.split("=", 1) for setting in sys.argv[2:]) | {"log_level": 0}
    producer, consumer = Producer(settings), Consumer(settings)
    consumer.subscribe([topic])
    for number in itertools.count():
        producer.produce(topic, str(number), partition=number % 3, on_delivery=lambda *result: report("acked", *result))
        producer.poll(0)
        for message in consumer.consume(1000, 0.02):
            report("read", message.error(), message)


if __name__ == "__main__":
    main()
