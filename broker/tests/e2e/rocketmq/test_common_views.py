"""RocketMQ clients in the commands, the admin API and the metrics that cover all protocols."""

import requests

from testkit.cases import corelane_only, slow
from testkit.environment import TIMEOUT

from rocketmq_harness import RocketMqTest


class ViewTest(RocketMqTest):
    def setUp(self):
        super().setUp()
        self.create_topic()
        self.producer, self.consumer = self.client(), self.client()
        self.producer.heartbeat(producers=["producers"]).ok()
        self.consumer.heartbeat(self.group, {self.topic: "*"}).ok()
        self.producer.send_batch(self.topic, *[bytes(10_000)] * 3).ok()
        self.consumer.receive(self.group, self.topic, 2, maxMsgNums=2)
        self.consumer.commit(self.group, self.topic, 2).ok()
        self.eventually(lambda: self.consumer.members(self.group))


@corelane_only
class Inventory(ViewTest):
    def test_clients_and_groups_are_listed_with_their_protocol(self):
        rows = {row["client_id"]: row for row in self.broker.json("connection", "list", "--protocol", "rocketmq")}
        self.assertEqual({row["protocol"] for row in rows.values()}, {"rocketmq"})
        self.assertEqual(rows[self.producer.id]["user"], self.producer.user or "ANONYMOUS")

        group = self.broker.json("group", "describe", self.group)
        self.assertEqual([group[key] for key in ("protocol", "state", "lag")], ["rocketmq", "Stable", 1])
        self.assertEqual([(it["client_id"], it["host"]) for it in group["members"]], [(self.consumer.id, "127.0.0.1")])
        self.assertIsNone(group["members"][0]["partitions"])

        # A broadcasting group has no offsets from which its topics would follow.
        (listener := self.client()).heartbeat(broadcast := self.unique(), {self.topic: "*"}, messageModel="BROADCASTING").ok()
        self.eventually(lambda: listener.members(broadcast))
        topic = self.broker.json("topic", "describe", self.topic)
        for side, names in {"writers": [self.producer.id], "readers": [self.group, broadcast, self.consumer.id]}.items():
            self.assertEqual({row["name"]: row["protocol"] for row in topic[side]}, dict.fromkeys(names, "rocketmq"))


@slow
class Traffic(ViewTest):
    secure = False

    def metric(self, series):
        return sum(node.metric(series) for node in self.broker.nodes)

    def test_each_message_counts_once_and_not_as_kafka_traffic(self):
        for direction, count in {"in": 3, "out": 2}.items():
            labels = f'{{protocol="rocketmq",direction="{direction}"'
            self.eventually(lambda: self.metric(f"corelane_protocol_bytes_total{labels}") // 10_000 == count, labels)
            self.assertEqual(self.metric(f"corelane_protocol_messages_total{labels}"), count)
        self.assertEqual(self.metric('corelane_protocol_bytes_total{protocol="kafka"'), 0)
        self.eventually(lambda: self.metric(f'corelane_topic_appended_records_total{{topic="{self.topic}"') == 3)
        self.eventually(lambda: self.metric(f'corelane_group_lag_records{{group="{self.group}"') == 1)
        groups = requests.get(f"http://127.0.0.1:{self.broker.nodes[0].admin_port}/v1/groups/{self.group}", timeout=TIMEOUT)
        self.assertEqual(groups.json()["protocol"], "rocketmq")
        self.eventually(lambda: self.producer.send(self.topic).ok() and "\n  rocketmq " in self.broker.cli("status"))
        self.assertIn("rocketmq", self.broker.json("status")["features"])
