"""The base class of the RocketMQ tests."""

import os

import confluent_kafka

from testkit.cases import BrokerTest
from testkit.environment import IS_REFERENCE, TIMEOUT, unique
from testkit.remoting import SUCCESS, Client


class RocketMqTest(BrokerTest):
    """Each test has the unused names `topic` and `group`, and the group's `retry_topic` and `dead_letter_topic`."""

    protocols = ("ROCKETMQ",)
    binary = bool(os.environ.get("BINARY_HEADERS"))

    def setUp(self):
        super().setUp()
        self.topic, self.group = unique("topic"), unique("group")
        self.retry_topic, self.dead_letter_topic = f"%RETRY%{self.group}", f"%DLQ%{self.group}"

    @property
    def name_servers(self):
        """The address that an application is given."""
        return ";".join(f"127.0.0.1:{node.name_server_port}" for node in self.broker.nodes)

    def client(self, node=None, **options):
        """Connects to `node`, or to the next one. On a secure broker, `user` defaults to the administrator."""
        node, secure = node or self.broker.next_node(), self.broker.secure
        defaults = {"user": self.broker.user if secure else None, "secret": self.broker.password, "binary": self.binary}
        client = Client(node.rocketmq_port, secure, **defaults | options)
        if IS_REFERENCE:
            client.name_server = Client(node.name_server_port, **defaults | options)
        self.addCleanup(client.close)
        return client

    def new_user(self):
        """Returns an unused access key of a secure broker, which has no permissions, for `client(user=...)`."""
        return self.broker.spare_access_keys.pop()

    def create_topic(self, topic=None, queues=1):
        """Creates a topic, by default `self.topic`, and returns its name once every node has its route."""
        self.client().create_topic(topic := topic or self.topic, queues).ok()
        self.wait_for_route(topic)
        return topic

    def wait_for_route(self, topic):
        for client in [self.client(node) for node in self.broker.nodes if node.is_serving]:
            self.eventually(lambda: client.route(topic).code == SUCCESS, f"the route of {topic}")
            client.close()

    def assert_code(self, response, code, remark=""):
        """Checks a response's code and, for Corelane, a part of its remark."""
        self.assertEqual(response.code, code, response)
        if not IS_REFERENCE:
            self.assertIn(remark, response.remark)

    def kafka_send(self, topic, *values, config=None, **record):
        """Produces to partition 0, unless `record` names another. `config` has settings of confluent-kafka."""
        producer, errors = confluent_kafka.Producer(self.broker.kafka_config() | (config or {})), []
        for value in values:
            producer.produce(
                topic, value, on_delivery=lambda error, _: errors.append(error and str(error)), **{"partition": 0} | record
            )
        producer.flush(TIMEOUT)
        self.assertEqual(errors, [None] * len(values))

    def kafka_receive(self, topic, count=1, partition=0):
        """Returns the first records of a partition, as messages of confluent-kafka."""
        config = {"group.id": unique(), "enable.auto.commit": False, "fetch.wait.max.ms": 50}
        consumer = confluent_kafka.Consumer(self.broker.kafka_config() | config)
        self.addCleanup(consumer.close)
        consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0)])
        records = consumer.consume(count, TIMEOUT)
        self.assertEqual([record.error() for record in records], [None] * count)
        return records
