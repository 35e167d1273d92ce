"""A client with ever new groups or topics leaves room for the others."""

from testkit.cases import corelane_only
from testkit.remoting import NOT_AVAILABLE, SUCCESS

from rocketmq_harness import RocketMqTest


@corelane_only
class Shares(RocketMqTest):
    nodes, settings = 1, {"cores": 1, "groups.bytes": 1 << 20, "shard.partitions.max": 200}

    def test_unused_groups_stop_at_half_of_the_memory_for_groups(self) -> None:
        self.create_topic()
        self.eventually(lambda: self.client().commit(self.group, self.topic, 0).code == SUCCESS)
        for number in range(1000):
            client = self.client()
            response = client.commit(f"{self.group}-{number}", self.topic, 0)
            client.close()
            if response.code == NOT_AVAILABLE:
                break
        self.assert_code(response, NOT_AVAILABLE, "delete unused groups")
        used = self.broker.nodes[0].metric('corelane_memory_used_bytes{shard="0",kind="groups"')
        self.assertAlmostEqual(used / (1 << 20), 0.5, delta=0.02)
        self.client().commit(self.group, self.topic, 1).ok()

    def test_sends_create_topics_only_up_to_half_of_the_partition_limit(self) -> None:
        client = self.client()
        responses = (client.send(f"{self.topic}-{number}") for number in range(26))
        self.assertIn("automatic topic creation stops", next(each for each in responses if each.code != SUCCESS).remark)
        client.send(self.create_topic(queues=4)).ok()
