"""Consumers: dispatch, prefetch, basic.get, cancellation and the lifetime of unused queues."""

import time

import pika
from confluent_kafka.admin import AdminClient

from testkit.cases import BrokerTest, corelane_only
from testkit.environment import TIMEOUT, unique
from testkit.polling import eventually


class Consumer:
    """Collects the deliveries to one consumer."""

    def __init__(self, channel, queue, prefetch=None, **options):
        self.channel, self.deliveries, self.is_canceled = channel, [], False
        if prefetch is not None:
            channel.basic_qos(prefetch_count=prefetch)
        channel.add_on_cancel_callback(self.on_cancel)
        self.tag = channel.basic_consume(queue, lambda _, *delivery: self.deliveries.append(delivery), **options)

    def on_cancel(self, frame):
        self.is_canceled |= frame.method.consumer_tag == self.tag

    @property
    def numbers(self):
        return [int(body.strip()) for _, _, body in self.deliveries]

    @property
    def flags(self):
        """The value of `redelivered` in each delivery."""
        return [method.redelivered for method, _, _ in self.deliveries]

    def ack(self, index=-1, multiple=True):
        self.channel.basic_ack(self.deliveries[index][0].delivery_tag, multiple)


def wait(condition, *consumers):
    """Receives deliveries until `condition` holds."""

    def receive_for(seconds):
        for connection in {consumer.channel.connection for consumer in consumers}:
            connection.process_data_events(seconds)

    def progress():
        return f"more than {[len(consumer.deliveries) for consumer in consumers]} deliveries"

    eventually(condition, progress, interval=0.02, pause=receive_for)


def receive(count, *consumers):
    """Waits until the consumers have `count` deliveries in all, and checks that no more follow at once."""

    def total():
        return sum(len(consumer.deliveries) for consumer in consumers)

    wait(lambda: total() >= count, *consumers)
    for connection in {consumer.channel.connection for consumer in consumers}:
        connection.sleep(0.1)
    assert total() == count, f"received {total()} messages instead of {count}"


class ConsumerTest(BrokerTest):
    def declare(self, channel, count=0, arguments=None, **options):
        queue = unique("consume")
        channel.queue_declare(queue, arguments=arguments, **{"durable": True} | options)
        self.publish(channel, queue, range(count))
        return queue

    def publish(self, channel, queue, numbers, size=0):
        """Publishes numbered messages in a transaction, so that they are stored afterwards."""
        publisher = channel.connection.channel()
        publisher.tx_select()
        for index, number in enumerate(numbers, 1):
            publisher.basic_publish("", queue, str(number).ljust(size), pika.BasicProperties(delivery_mode=2))
            if index % 1000 == 0:
                publisher.tx_commit()
        publisher.tx_commit()
        publisher.close()

    def host_of(self, queue):
        """Returns the node that leads a stored queue, or None."""
        topics = AdminClient(self.broker.kafka_config()).list_topics(queue, timeout=TIMEOUT)
        leader = topics.brokers.get(topics.topics[queue].partitions[0].leader)
        return next((node for node in self.broker.nodes if leader and node.port == leader.port), None)

    def ready(self, channel, queue):
        return channel.queue_declare(queue, passive=True).method.message_count

    def exists(self, connection, queue):
        try:
            with connection.channel() as channel:
                return bool(channel.queue_declare(queue, passive=True))
        except pika.exceptions.ChannelClosedByBroker as error:
            self.assertEqual(error.reply_code, 404)
            return False

    def assert_rejected(self, code, text, action):
        with self.assertRaises((pika.exceptions.ChannelClosed, pika.exceptions.ConnectionClosed)) as caught:
            action()
        self.assertEqual(caught.exception.reply_code, code)
        self.assertIn(text, caught.exception.reply_text)


class Dispatch(ConsumerTest):
    def test_idle_consumers_alternate(self):
        for options in ({}, {"durable": False, "auto_delete": True}):
            channel = self.channel()
            queue = self.declare(channel, **options)
            consumers = [Consumer(self.channel(), queue, auto_ack=True) for _ in range(2)]
            receive(0, *consumers)
            self.publish(channel, queue, range(10))
            receive(10, *consumers)
            self.assertEqual(sorted(consumer.numbers for consumer in consumers), [[0, 2, 4, 6, 8], [1, 3, 5, 7, 9]])

    def test_lower_priority_gets_only_what_the_higher_cannot_take(self):
        channel = self.channel()
        queue = self.declare(channel)
        low = Consumer(self.channel(), queue)
        high = Consumer(self.channel(), queue, prefetch=3, arguments={"x-priority": 5})
        receive(0, low, high)
        self.publish(channel, queue, range(5))
        receive(5, low, high)
        self.assertEqual((high.numbers, low.numbers), ([0, 1, 2], [3, 4]))

    def test_standby_takes_over_when_the_active_consumer_leaves(self):
        queue = self.declare(self.channel(), 5, {"x-single-active-consumer": True})
        active, standby = Consumer(self.channel(), queue, prefetch=2), Consumer(self.channel(), queue)
        receive(2, active, standby)
        active.channel.close()
        receive(5, standby)
        self.assertEqual((active.numbers, sorted(standby.numbers)), ([0, 1], [0, 1, 2, 3, 4]))

    def test_exclusive_consumer_excludes_others(self):
        queue = self.declare(self.channel())
        text = f"ACCESS_REFUSED - queue '{queue}' in vhost '/' in exclusive use"
        for is_first_exclusive in (True, False):
            first = Consumer(self.channel(), queue, exclusive=is_first_exclusive)
            self.assert_rejected(403, text, lambda: Consumer(self.channel(), queue, exclusive=not is_first_exclusive))
            first.channel.basic_cancel(first.tag)

    def test_closed_channel_requeues_ten_thousand_messages_in_order(self):
        queue = self.declare(self.channel(), 10_000)
        first = Consumer(self.channel(), queue)
        receive(10_000, first)
        first.channel.close()
        second = Consumer(self.channel(), queue, auto_ack=True)
        receive(10_000, second)
        self.assertEqual(second.numbers, list(range(10_000)))
        self.assertTrue(all(method.redelivered for method, _, _ in second.deliveries))

    def test_client_that_does_not_read_leaves_messages_in_the_queue_and_keeps_their_order(self):
        channel = self.channel()
        queue = self.declare(channel)
        consumer = Consumer(self.channel(), queue, auto_ack=True)
        self.publish(channel, queue, range(600), size=100_000)
        time.sleep(0.5)
        self.assertGreater(self.ready(channel, queue), 100)
        receive(600, consumer)
        self.assertEqual(consumer.numbers, list(range(600)))
        self.assertFalse(any(method.redelivered for method, _, _ in consumer.deliveries))

    def test_invalid_consumers_are_rejected(self):
        classic, stream = (self.declare(self.channel(), 0, {"x-queue-type": kind}) for kind in ("classic", "stream"))
        for code, text, queue, options in [
            (406, "expected integer, got longstr", classic, {"arguments": {"x-priority": "high"}}),
            (406, "of queue type rabbit_classic_queue", classic, {"arguments": {"x-stream-offset": "first"}}),
            (406, "consumer prefetch count is not set", stream, {}),
            (540, "automatic acknowledgement not supported", stream, {"prefetch": 1, "auto_ack": True}),
            (404, "no queue", unique(), {}),
        ]:
            self.assert_rejected(code, text, lambda: Consumer(self.channel(), queue, **options))
        self.assert_rejected(540, "basic.get not supported", lambda: self.channel().basic_get(stream))


class Prefetch(ConsumerTest):
    def test_acknowledgements_free_prefetch(self):
        channel = self.channel()
        queue = self.declare(channel, 10)
        consumer = Consumer(channel, queue, prefetch=3)
        receive(3, consumer)
        consumer.ack(1)
        receive(5, consumer)
        self.assertEqual((consumer.numbers, self.ready(channel, queue)), ([0, 1, 2, 3, 4], 5))

    def test_shared_prefetch_is_exact_and_can_be_changed(self):
        channel = self.channel()
        queues = [self.declare(channel, 20) for _ in range(3)]
        channel.basic_qos(prefetch_count=2, global_qos=True)
        consumers = [Consumer(channel, queue) for queue in queues]
        receive(2, *consumers)
        channel.basic_qos(prefetch_count=7, global_qos=True)
        receive(7, *consumers)
        eventually(lambda: sum(self.ready(channel, queue) for queue in queues) == 53, "the excess to return")

    @corelane_only
    def test_shared_prefetch_is_fair_and_keeps_the_order(self):
        channel = self.channel()
        queues = [self.declare(channel, count) for count in (30, 0, 30, 30)]
        channel.basic_qos(prefetch_count=1, global_qos=True)
        consumers = [Consumer(channel, queue) for queue in queues]
        for tag in range(1, 31):
            wait(lambda: sum(len(consumer.deliveries) for consumer in consumers) == tag, *consumers)
            channel.basic_ack(tag)
        for consumer in (consumers[0], *consumers[2:]):
            self.assertGreaterEqual(len(consumer.numbers), 8)
            self.assertEqual(consumer.numbers, list(range(len(consumer.numbers))))
            self.assertFalse(any(method.redelivered for method, _, _ in consumer.deliveries))

    @corelane_only
    def test_partitions_of_a_source_share_one_prefetch_and_may_be_added(self):
        from confluent_kafka import Producer
        from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

        def produce(partition, numbers):
            producer = Producer(self.broker.kafka_config())
            for number in numbers:
                producer.produce(topic, str(number), partition=partition)
            self.assertEqual(producer.flush(30), 0)

        admin, topic, channel = AdminClient(self.broker.kafka_config()), unique(), self.channel()
        admin.create_topics([NewTopic(topic, 3)])[topic].result()
        queue = self.declare(channel, 0, {"x-source": topic})
        for partition in range(3):
            produce(partition, range(partition * 4, partition * 4 + 4))
        consumer = Consumer(channel, queue, prefetch=4)
        for count in (4, 8, 12):
            receive(count, consumer)
            consumer.ack()
        admin.create_partitions([NewPartitions(topic, 4)])[topic].result()
        produce(3, [12])
        receive(13, consumer)
        self.assertEqual(sorted(consumer.numbers), list(range(13)))
        produce(1, [13])
        channel.basic_cancel(consumer.tag)
        self.assertEqual(channel.queue_declare(queue, passive=True).method.consumer_count, 0)
        other = Consumer(channel, queue)
        admin.delete_topics([topic])[topic].result()
        wait(lambda: other.is_canceled, other)


class SourceAcl(ConsumerTest):
    secure = True

    def test_channel_is_closed_when_its_consumer_may_no_longer_read_the_source(self):
        from confluent_kafka import admin as kafka

        admin, topic, user = kafka.AdminClient(self.broker.kafka_config()), unique(), unique()
        admin.create_topics([kafka.NewTopic(topic, 2)])[topic].result()
        queue = self.declare(self.channel(), 0, {"x-source": topic})
        self.api("PUT", f"users/{user}", {"password": "a long password", "tags": ""})
        self.api("PUT", f"permissions/%2F/{user}", {"configure": "", "write": "", "read": ".*"})
        login = {"user": user, "password": "a long password", "node": self.broker.nodes[0]}
        self.assert_rejected(403, "ACCESS_REFUSED", lambda: Consumer(self.channel(**login), queue))
        acl = (kafka.ResourceType.TOPIC, topic, kafka.ResourcePatternType.LITERAL, f"User:{user}", "*")
        acl += (kafka.AclOperation.READ, kafka.AclPermissionType.ALLOW)
        next(iter(admin.create_acls([kafka.AclBinding(*acl)]).values())).result()
        consumer = Consumer(self.channel(**login), queue)
        next(iter(admin.delete_acls([kafka.AclBindingFilter(*acl)]).values())).result()
        self.assert_rejected(403, "read access", lambda: wait(lambda: False, consumer))


class Get(ConsumerTest):
    def test_get_sees_a_requeued_message_and_is_no_consumer(self):
        channel = self.channel()
        queue = self.declare(channel, 3)
        for attempt in range(20):
            method, _, body = channel.basic_get(queue)
            self.assertEqual((body, method.redelivered, method.message_count), (b"0", attempt > 0, 2))
            self.assertEqual(channel.queue_declare(queue, passive=True).method.consumer_count, 0)
            channel.basic_reject(method.delivery_tag)
        self.assertEqual([channel.basic_get(queue, auto_ack=True)[2] for _ in range(4)], [b"0", b"1", b"2", None])
        channel.close()
        self.assertEqual(self.ready(self.channel(), queue), 0)


class Lifetime(ConsumerTest):
    def test_canceled_consumer_can_still_acknowledge(self):
        channel = self.channel()
        queue = self.declare(channel, 5)
        consumer = Consumer(channel, queue, prefetch=2)
        receive(2, consumer)
        channel.basic_cancel(consumer.tag)
        self.assertEqual(self.ready(channel, queue), 3)
        consumer.ack(0)
        channel.close()
        self.assertEqual(self.ready(self.channel(), queue), 4)

    def test_deleting_a_queue_cancels_its_consumers(self):
        for options in ({}, {"durable": False, "auto_delete": True}):
            channel = self.channel()
            queue = self.declare(channel, 1, **options)
            consumer = Consumer(self.channel(), queue)
            receive(1, consumer)
            channel.queue_delete(queue)
            wait(lambda: consumer.is_canceled, consumer)
            consumer.ack()
            consumer.channel.basic_qos(prefetch_count=1)

    @corelane_only
    def test_auto_delete_queue_is_gone_when_the_last_consumer_has_left(self):
        connection = self.connect()
        for durable in (True, False):
            queue = self.declare(self.channel(), 1, durable=durable, auto_delete=True)
            connection.channel().basic_get(queue)
            first, second = Consumer(self.channel(), queue), Consumer(self.channel(), queue)
            first.channel.close()
            self.assertTrue(self.exists(connection, queue))
            second.channel.basic_cancel(second.tag)
            self.assertFalse(self.exists(connection, queue))

    def test_queue_expires_only_without_consumers(self):
        channel = self.channel()
        queue = self.declare(channel, 0, {"x-expires": 2000})
        consumer = Consumer(channel, queue)
        time.sleep(2.5)
        self.assertTrue(self.exists(channel.connection, queue))
        channel.basic_cancel(consumer.tag)
        eventually(lambda: self.request("GET", f"queues/%2F/{queue}").status_code == 404, "the queue to expire")

    @corelane_only
    def test_consumer_timeout_requeues_and_closes_the_channel(self):
        channel = self.channel()
        queue = self.declare(channel, 1, {"x-consumer-timeout": 300})
        consumer = Consumer(channel, queue)
        self.assert_rejected(406, "consumer timeout", lambda: wait(lambda: False, consumer))
        method, _, body = channel.connection.channel().basic_get(queue, auto_ack=True)
        self.assertEqual((body, method.redelivered), (b"0", True))


class Bounds(ConsumerTest):
    def test_busy_consumers_keep_their_connections_and_large_messages(self):
        node = self.broker.next_node()
        channel = self.channel(node)
        queue = self.declare(channel)
        consumers = [Consumer(self.channel(node), queue, auto_ack=True) for _ in range(12)]
        for number in range(12):
            self.publish(channel, queue, [number], size=8 << 20)
        time.sleep(3)
        receive(12, *consumers)

    @corelane_only
    def test_memory_of_consumers_is_limited_and_freed_with_their_channel(self):
        connection = self.connect()
        channel, arguments = connection.channel(), {"padding": "x" * 100_000}
        queue = self.declare(channel)
        consume_many = lambda: [Consumer(channel, queue, arguments=arguments) for _ in range(200)]
        self.assert_rejected(406, "memory limit for consumers", consume_many)
        Consumer(connection.channel(), queue, arguments=arguments)

    @corelane_only
    def test_dead_letter_does_not_cycle_through_a_shared_topic(self):
        channel, topic = self.channel(), unique()
        self.broker.cli("topic", "create", topic)
        target = self.declare(channel, 0, {"x-source": topic})
        dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
        expiring = self.declare(channel, 1, {"x-source": topic, "x-message-ttl": 0} | dead_letters)
        eventually(lambda: self.ready(channel, expiring) == 0, "the message to expire")
        channel.connection.sleep(1)
        self.assertEqual(self.ready(channel, target), 1)
