"""Tests librdkafka's share consumer against the broker given by the first argument or $BOOTSTRAP.

The integration tests cover the rest of librdkafka, in a version that has no share consumer.
"""

import os

from confluent_kafka import AcknowledgeType, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from testkit.polling import eventually
from testkit.records import BOOTSTRAP, REPLICAS, RUN_ID, TIMEOUT_S, Checks

CONNECT = {"bootstrap.servers": BOOTSTRAP}
if "CA_FILE" in os.environ:
    CONNECT |= {"security.protocol": "SASL_SSL", "ssl.ca.location": os.environ["CA_FILE"]}
    CONNECT |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "suite", "sasl.password": "secret"}
# A restart of a broker releases its locks, which causes further deliveries.
HAS_RESTARTS = "RESTART_SECONDS" in os.environ


def queue(name, partitions, count, codec="none"):
    """Creates a topic with records, and a share group with the same name that starts at its beginning."""
    name = f"confluent-{name}-{RUN_ID}"
    admin = AdminClient(CONNECT)
    admin.create_topics([NewTopic(name, partitions, REPLICAS)])[name].result()
    earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    group = ConfigResource(ResourceType.GROUP, name, incremental_configs=[earliest])
    admin.incremental_alter_configs([group])[group].result()
    producer = Producer(CONNECT | {"enable.idempotence": True, "compression.type": codec})
    for index in range(count):
        producer.produce(name, b"job" * 50, partition=index % partitions)
    assert producer.flush(TIMEOUT_S) == 0
    return name


def member(name, mode):
    consumer = ShareConsumer(CONNECT | {"group.id": name, "share.acknowledgement.mode": mode, "fetch.wait.max.ms": 50})
    consumer.subscribe([name])
    return consumer


def poll(consumer):
    """Returns the messages of the first poll that has any."""
    messages = eventually(lambda: list(consumer.poll(0.1)), "messages", 3 * TIMEOUT_S, interval=0)
    assert not any(message.error() for message in messages), [message.error() for message in messages]
    return messages


def deliveries(messages):
    return [(message.offset(), message.delivery_count()) for message in messages]


def implicit():
    consumer, seen = member(queue("implicit", 4, 10_000, "lz4"), "implicit"), []
    while len(set(seen)) < 10_000:
        seen += [(message.partition(), message.offset()) for message in poll(consumer)]
    consumer.close()
    assert HAS_RESTARTS or len(seen) == 10_000, len(seen)


def explicit():
    name = queue("explicit", 1, 3)
    consumer = member(name, "explicit")
    messages = poll(consumer)
    assert deliveries(messages) == [(0, 1), (1, 1), (2, 1)], deliveries(messages)
    for message, kind in zip(messages, [AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.REJECT]):
        consumer.acknowledge(message, kind)
    assert list(consumer.commit_sync().values()) == [None]
    assert deliveries(poll(consumer)) == [(1, 2)]
    consumer.close()
    consumer = member(name, "explicit")
    assert deliveries(poll(consumer)) == [(1, 3)]
    consumer.close()


checks = Checks()
checks.run("a share consumer gets every record of several partitions", implicit)
if not HAS_RESTARTS:
    checks.run("a share consumer accepts, releases and rejects, and releases on close", explicit)
checks.close()
