"""Tests that no group can drop its backlog in a protected topic with `retention.consumed`, which would trim it."""

import struct

import confluent_kafka

from testkit import protocol, remoting
from testkit.cases import BrokerTest

OFFSET_DELETE, POLICY_VIOLATION = 47, 44
DELETE_GROUP, RESET_OFFSET = 207, 222
REFUSALS = "corelane_protection_rejections_total"


class ProtectedBacklogs(BrokerTest):
    protocols, nodes, secure = ("ROCKETMQ",), 1, False

    def setUp(self) -> None:
        super().setUp()
        self.node, self.topic, self.group = self.broker.nodes[0], self.unique("topic"), self.unique("group")
        self.client = remoting.Client(self.node.rocketmq_port, False)
        self.addCleanup(self.client.close)
        self.broker.cli("topic", "create", self.topic, "-p", 1, "-c", "retention.consumed=true")
        self.broker.cli("topic", "protect", self.topic)
        self.client.send_batch(self.topic, "a", "b").ok()
        self.refusals_before = self.node.metric(REFUSALS)

    def assert_refused(self, count: int) -> None:
        """Checks the offset, the count of refusals and their audit event, and then lifts the protection."""
        self.assertEqual(self.client.query_offset(self.group, self.topic)["offset"], 0)
        self.assertEqual(self.node.metric(REFUSALS) - self.refusals_before, count)
        event = f'resource=Group name="{self.group}" times=1 rule="deletion.protection"'
        self.eventually(lambda: event in self.node.log_text(), self.node.log_tail)
        self.broker.cli("topic", "unprotect", self.topic)

    def commit(self) -> None:
        self.eventually(lambda: self.client.commit(self.group, self.topic, 0).code == remoting.SUCCESS, "a commit")

    def delete_offset(self) -> int:
        """Sends OffsetDelete for the only partition, and returns the error code of that partition."""
        topics = struct.pack(">i", 1) + protocol.string(self.topic) + struct.pack(">ii", 1, 0)
        with self.node.client() as client:
            response = client.call(OFFSET_DELETE, 0, protocol.string(self.group) + topics)
        self.assertEqual(response.take("hii"), (0, 0, 1))
        self.assertEqual(response.string(), self.topic)
        return response.take("iih")[2]

    def test_offsets_are_not_deleted(self) -> None:
        self.commit()
        self.assertEqual(self.delete_offset(), POLICY_VIOLATION)
        self.assert_refused(1)
        self.assertEqual(self.delete_offset(), 0)

    def test_rocketmq_group_is_not_deleted(self) -> None:
        self.commit()
        fields = {"groupName": self.group, "cleanOffset": True}
        self.assertIn("protected topic", self.client.call(DELETE_GROUP, **fields).remark)
        self.assert_refused(1)
        self.client.call(DELETE_GROUP, **fields).ok()

    def test_consumer_group_is_not_moved_forward(self) -> None:
        self.commit()
        fields = {"topic": self.topic, "group": self.group, "timestamp": -1, "isForce": True}
        self.assertIn("protected", self.client.call(RESET_OFFSET, **fields).remark)
        self.assert_refused(1)

    def test_pop_group_is_not_moved_forward(self) -> None:
        self.eventually(lambda: self.client.pop(self.group, self.topic, pollTime=1000).popped, "a pop")
        fields = {"topic": self.topic, "group": self.group, "timestamp": -1}
        for target in {"isForce": True}, {"queueId": 0, "offset": 1}:
            self.assertIn("protected", self.client.call(RESET_OFFSET, **fields, **target).remark)
        kafka = confluent_kafka.Consumer(self.broker.kafka_config() | {"group.id": self.group})
        self.addCleanup(kafka.close)
        with self.assertRaisesRegex(confluent_kafka.KafkaException, "POLICY_VIOLATION"):
            kafka.commit(offsets=[confluent_kafka.TopicPartition(self.topic, 0, 2)], asynchronous=False)
        self.assert_refused(3)
        self.client.call(RESET_OFFSET, **fields, isForce=True).ok()
