"""The shards on which stored queues are placed."""

from testkit.cases import BrokerTest, slow


@slow
class Placement(BrokerTest):
    nodes = 1

    def is_on_own_shard(self, channel):
        """Declares a queue, and returns whether publishing to it needs no call to another shard."""
        queue, metric = self.unique(), self.broker.nodes[0].metric
        channel.queue_declare(queue, durable=True)
        channel.basic_publish("", queue, b"x")
        before = metric("corelane_reactor_wakes_sent_total")
        for _ in range(100):
            channel.basic_publish("", queue, b"x")
        return metric("corelane_reactor_wakes_sent_total") - before < 50

    def test_only_the_first_queue_of_a_connection_is_placed_on_its_shard(self):
        channel = self.channel(confirm=True)
        self.assertFalse(all([self.is_on_own_shard(channel) for _ in range(4)]))
        for _ in range(8):
            self.assertTrue(self.is_on_own_shard(self.channel(confirm=True)))
