"""The shortest path of a message: declare, publish with a confirm, consume and acknowledge."""

import itertools

from testkit.cases import BrokerTest, ClusterTest
from testkit.environment import TIMEOUT


class RoundTrip(BrokerTest):
    def round_trip(self, **declaration):
        queue, bodies = self.unique(), [b"%d" % number for number in range(20)]
        consumer = self.channel()
        consumer.queue_declare(queue, **declaration)
        for chunk in (bodies[:10], bodies[10:]):
            publisher = self.channel(confirm=True)
            for body in chunk:
                publisher.basic_publish("", queue, body, mandatory=True)
        deliveries = list(itertools.islice(consumer.consume(queue, inactivity_timeout=TIMEOUT), 1))
        self.assertIsNotNone(deliveries[0][0], "nothing was delivered")
        deliveries += itertools.islice(consumer.consume(queue, inactivity_timeout=TIMEOUT), len(bodies) - 1)
        self.assertEqual([body for _, _, body in deliveries], bodies)
        consumer.basic_ack(deliveries[-1][0].delivery_tag, multiple=True)
        # Closing the channel would requeue whatever the acknowledgement did not cover.
        connection = consumer.connection
        consumer.close()
        self.assertEqual(connection.channel().queue_delete(queue).method.message_count, 0)

    def test_durable_queue(self):
        self.round_trip(durable=True)

    def test_exclusive_queue(self):
        self.round_trip(exclusive=True)


class RoundTripInCluster(ClusterTest, RoundTrip):
    pass
