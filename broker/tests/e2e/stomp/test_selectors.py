"""The `selector` header, which RabbitMQ ignores."""

from testkit.cases import corelane_only, slow

from stomp_harness import StompTest


@corelane_only
class Selectors(StompTest):
    def publish(self, destination, *totals):
        client = self.client()
        for total in totals:
            client.send(destination, total, total=total)

    def test_queue_keeps_the_messages_that_do_not_match(self):
        self.publish(self.queue, 9, 100, "many", 20)
        subscriber = self.client().subscribe(self.queue, selector="total > 10")
        self.publish(self.queue, 1, 30)
        self.assertEqual(subscriber.bodies(3), ["100", "20", "30"])
        subscriber.disconnect()
        self.assertEqual(self.drain(self.queue), ["9", "many", "1"])

    def test_each_topic_subscriber_has_its_own_selector(self):
        large, small, blank = (self.client().subscribe(self.topic, selector=it) for it in ("total > 5", "total < 5", ""))
        self.publish(self.topic, 1, 9, 2, 8)
        self.assertEqual([large.bodies(2), small.bodies(2), blank.bodies(4)], [list("98"), list("12"), list("1928")])

    def test_invalid_selector_creates_no_queue(self):
        client = self.client()
        client.write("SUBSCRIBE", destination=self.queue, id="s", selector="total >")
        self.assertEqual(client.error(), "Invalid selector")
        self.assertFalse(self.has_queue(self.name))

    @slow
    def test_selector_reads_properties_on_any_exchange(self):
        destination = f"/exchange/amq.direct/{self.name}"
        client = self.client().subscribe(destination, selector="JMSCorrelationID = '07' AND JMSType = 'car'")
        client.send(destination, "a", correlation_id="7", type="car").send(destination, "b", correlation_id="07", type="car")
        self.assertEqual(client.bodies(1), ["b"])

    @slow
    def test_durable_subscription_changes_its_selector_only_while_unused(self):
        first, second = self.client().subscribe(self.topic, durable="true", selector="total = 1"), self.client()
        second.write("SUBSCRIBE", destination=self.topic, id="s", durable="true")
        self.assertEqual(second.error(), "Invalid selector")
        first.call("UNSUBSCRIBE", id="s")
        self.publish(self.topic, 3, 1)
        first.subscribe(self.topic, durable="true", selector="total = 2")
        self.publish(self.topic, 1, 2)
        self.assertEqual(first.bodies(2), ["1", "2"])
