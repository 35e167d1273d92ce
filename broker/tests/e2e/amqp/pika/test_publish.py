"""Routing, confirms, returns, dead letters and delayed messages."""

import time

import confluent_kafka
import confluent_kafka.admin
import pika
from pika.exceptions import ChannelClosedByBroker, NackError, UnroutableError

from testkit.cases import BrokerTest, ClusterTest, corelane_only
from testkit.cluster import Node
from testkit.environment import TIMEOUT, unique
from testkit.polling import eventually


class Pipeline:
    """Publishes in confirm mode without waiting, which pika's blocking channel cannot do."""

    def __init__(self, connection):
        self.connection, self.channel = connection, connection.channel()._impl
        self.sent, self.results, selected = 0, [], []
        self.channel.confirm_delivery(self.on_confirm, selected.append)
        self.wait(lambda: selected)

    def on_confirm(self, frame):
        count = frame.method.delivery_tag - len(self.results)
        assert count == 1 or (count > 1 and frame.method.multiple), f"{frame.method} after {len(self.results)}"
        self.results += [isinstance(frame.method, pika.spec.Basic.Ack)] * count

    def publish(self, exchange, key, body, **properties):
        self.channel.basic_publish(exchange, key, body, pika.BasicProperties(**properties))
        self.sent += 1

    def wait(self, condition):
        def progress():
            return f"results, which {len(self.results)} of {self.sent} messages have"

        eventually(condition, progress, 2 * TIMEOUT, 0.005, pause=self.connection.process_data_events)

    def flush(self):
        self.wait(lambda: len(self.results) == self.sent)
        return self.results


class PublishTest(BrokerTest):
    def setUp(self):
        super().setUp()
        self.main = self.channel(confirm=True)

    def exchange(self, kind, arguments=None, **options):
        name = unique("exchange")
        self.main.exchange_declare(name, kind, arguments=arguments, **options)
        return name

    def queue(self, exchange=None, key="", match=None, arguments=None, temporary=False, name=None):
        name = name or unique("queue")
        self.main.queue_declare(name, durable=not temporary, exclusive=temporary, arguments=arguments)
        if exchange:
            self.main.queue_bind(name, exchange, key, match)
        return name

    def publish(self, exchange, key, body=None, mandatory=False, **properties):
        body = key if body is None else body
        self.main.basic_publish(exchange, key, body, pika.BasicProperties(**properties), mandatory)

    def drain(self, queue):
        return [body.decode() for body in iter(lambda: self.main.basic_get(queue, auto_ack=True)[2], None)]

    def get(self, queue, auto_ack=True):
        return eventually(lambda: (got := self.main.basic_get(queue, auto_ack))[0] and got, f"a message in {queue}")

    def consume(self, queue, count):
        bodies = []
        for method, _, body in self.channel().consume(queue, auto_ack=True, inactivity_timeout=TIMEOUT):
            self.assertIsNotNone(method, f"received {len(bodies)} of {count} messages")
            bodies.append(body)
            if len(bodies) == count:
                return bodies

    def assert_closed(self, text, exchange="", key="key", channel=None, **properties):
        with self.assertRaises(ChannelClosedByBroker) as caught:
            channel = channel or self.channel(confirm=True)
            channel.basic_publish(exchange, key, b"", pika.BasicProperties(**properties))
        self.assertIn(text, caught.exception.reply_text)

    def delayed_exchange(self, kind="direct"):
        return self.exchange("x-delayed-message", {"x-delayed-type": kind})


class Routing(PublishTest):
    def test_topic_patterns_reach_stored_and_temporary_queues(self):
        exchange, long = self.exchange("topic"), ".".join("a" * 40)
        keys = ["", ".", "a", "a.", "a.b", long]
        expected = {"": [""], "*": ["a"], "#": keys, "a.*": ["a.", "a.b"], "#.a.#.a": [long]}
        queues = {pattern: self.queue(exchange, pattern, temporary=len(pattern) == 1) for pattern in expected}
        for key in keys:
            self.publish(exchange, key)
        self.assertEqual({pattern: self.drain(queue) for pattern, queue in queues.items()}, expected)

    def test_repeated_key_follows_changes_of_bindings_and_headers(self):
        exchange, headers = self.exchange("direct"), self.exchange("headers")
        first = self.queue(exchange, "key")
        self.publish(exchange, "key", "1")
        second = self.queue(headers, match={"x-match": "any", "a": 1, "b": None})
        self.main.exchange_bind(headers, exchange, "key")
        self.main.queue_unbind(first, exchange, "key")
        for body, values in [("2", {"a": 1}), ("3", {"a": 2}), ("4", {"b": "any"})]:
            self.publish(exchange, "key", body, headers=values)
        self.assertEqual((self.drain(first), self.drain(second)), (["1"], ["2", "4"]))

    def test_cycle_of_exchanges_delivers_one_copy(self):
        first, second = self.exchange("fanout"), self.exchange("fanout", internal=True)
        self.main.exchange_bind(second, first)
        self.main.exchange_bind(first, second)
        both, behind = self.queue(first), self.queue(second)
        self.main.queue_bind(both, second)
        self.publish(first, "key")
        self.assertEqual((self.drain(both), self.drain(behind)), (["key"], ["key"]))
        self.assert_closed(f"ACCESS_REFUSED - cannot publish to internal exchange '{second}' in vhost '/'", second)

    def test_alternate_exchange_gets_unmatched_messages_and_the_rest_is_returned(self):
        alternate = self.exchange("direct")
        exchange = self.exchange("direct", {"alternate-exchange": alternate})
        matched, fallback = self.queue(exchange, "a"), self.queue(alternate, "a")
        self.main.queue_bind(fallback, alternate, "b")
        self.publish(exchange, "a", mandatory=True)
        self.publish(exchange, "b", mandatory=True)
        self.assertRaises(UnroutableError, self.publish, exchange, "c", mandatory=True)
        self.assertEqual((self.drain(matched), self.drain(fallback)), (["a"], ["b"]))

    def test_cc_and_bcc_add_keys_and_bcc_is_removed(self):
        to, cc, bcc = queues = [self.queue() for _ in range(3)]
        self.publish("", to, headers={"CC": [cc, to, 1], "BCC": [bcc]})
        for queue in queues:
            method, properties, _ = self.get(queue)
            self.assertEqual((method.routing_key, properties.headers), (to, {"CC": [cc, to, 1]}))
        self.publish("", to)
        self.assertEqual([self.drain(queue) for queue in queues], [[to], [], []])

    def test_invalid_messages_close_the_channel(self):
        self.assert_closed("NOT_FOUND - no exchange 'missing' in vhost '/'", "missing")
        self.assert_closed("invalid expiration 'abc': no_integer", expiration="abc")
        self.assert_closed("invalid expiration '-1': {value_negative,-1}", expiration="-1")
        self.assert_closed("""invalid expiration '1.5': {leftover_string,".5"}""", expiration="1.5")
        self.assert_closed("{value_too_large,315360000001}", expiration="315360000001")
        self.assert_closed("user_id property set to 'other' but authenticated user was", user_id="other")
        self.assert_closed('invalid message: {unacceptable_type_in_header,"CC",longstr}', headers={"CC": "a"})
        self.publish("", self.queue(), user_id=self.broker.user, expiration="+5")

    def test_consistent_hash_keeps_each_value_in_one_queue(self):
        for arguments, message in [
            (None, lambda value: (value, {})),
            ({"hash-header": "user"}, lambda value: ("same", {"headers": {"user": value}})),
            ({"hash-property": "message_id"}, lambda value: ("same", {"message_id": value})),
        ]:
            exchange = self.exchange("x-consistent-hash", arguments)
            queues = [self.queue(exchange, "1", temporary=temporary) for temporary in (False, True)]
            values = [str(number) for number in range(24)] * 2
            for value in values:
                key, properties = message(value)
                self.publish(exchange, key, value, **properties)
            first, second = map(self.drain, queues)
            self.assertCountEqual(first + second, values)
            self.assertTrue(first and second and set(first).isdisjoint(second), (first, second))

    def test_consistent_hash_rejects_invalid_arguments_and_weights(self):
        for arguments in {"hash-property": "type"}, {"hash-property": "timestamp", "hash-header": "user"}:
            with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "PRECONDITION_FAILED"):
                self.channel().exchange_declare(unique("exchange"), "x-consistent-hash", arguments=arguments)
        exchange, queue = self.exchange("x-consistent-hash"), self.queue()
        for weight in "0", "-1", "heavy":
            with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "PRECONDITION_FAILED"):
                self.channel().queue_bind(queue, exchange, weight)

    def test_jms_selector_filters_by_typed_headers(self):
        exchange = self.exchange("x-jms-topic")
        selector = """{'and',{'like',{'ident',<<"region">>},<<"e%">>,'no_escape'},{'=',{'ident',<<"n">>},10}}."""
        queue = self.queue(exchange, "topic", {"rjms_erlang_selector": selector, "rjms_version": "3.7.0"})
        for index, (region, number) in enumerate([("eu", 10), ("us", 10), ("eu", "10"), ("eu", 11)]):
            self.publish(exchange, "any", str(index), headers={"region": region, "n": number})
        self.assertEqual(self.drain(queue), ["0"])


class Confirms(PublishTest):
    @corelane_only
    def test_full_queue_stores_a_prefix_and_nacks_the_rest(self):
        for temporary in (False, True):
            dead = self.queue()
            arguments = {"x-max-length": 5, "x-overflow": "reject-publish-dlx"}
            arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
            queue, pipeline = self.queue(arguments=arguments, temporary=temporary), Pipeline(self.connect())
            self.publish("", queue, "first")
            for number in range(10):
                pipeline.publish("", queue, str(number))
            pipeline.publish("", "unroutable", "")
            self.assertEqual(pipeline.flush(), [True] * 4 + [False] * 6 + [True])
            self.assertEqual(self.drain(queue), ["first", *"0123"])
            self.assertEqual(self.get(dead)[1].headers["x-death"][0]["reason"], "maxlen")
            self.assertEqual(b"".join(self.consume(dead, 5)), b"56789")
            self.publish("", queue, "last")
            self.assertEqual(self.drain(queue), ["last"])

    @corelane_only
    def test_large_and_small_messages_keep_their_order_in_every_queue(self):
        exchange, pipeline = self.exchange("fanout"), Pipeline(self.connect())
        queues = [self.queue(exchange) for _ in range(3)]
        bodies = [bytes([number]) * (1_200_000 if number % 8 == 3 else 100) for number in range(40)]
        for body in bodies:
            pipeline.publish(exchange, "", body)
        self.assertTrue(all(pipeline.flush()))
        for queue in queues:
            self.assertTrue(self.consume(queue, len(bodies)) == bodies)

    @corelane_only
    def test_byte_rate_quota_slows_a_publisher(self):
        user, queue = unique("user"), self.queue()
        self.api("PUT", f"users/{user}", {"password": user, "tags": ""})
        self.api("PUT", f"permissions/%2F/{user}", {"configure": "", "write": ".*", "read": ""})
        self.broker.cli("quota", "set", "--user", user, "--produce", 100_000)
        channel = self.channel(confirm=True, user=user, password=user)

        def is_throttled():
            channel.basic_publish("", queue, bytes(50_000))
            return sum(node.metric("corelane_client_throttle") for node in self.broker.nodes) > 0

        eventually(is_throttled)


class DeadLetters(PublishTest):
    @staticmethod
    def to(queue):
        return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}

    def test_retry_loop_counts_each_queue_and_reason(self):
        work = unique("work")
        wait = self.queue(arguments=self.to(work) | {"x-message-ttl": 10})
        self.queue(name=work, arguments=self.to(wait))
        self.publish("", work, expiration="600000", headers={"mine": 1})
        for _ in range(2):
            self.main.basic_reject(self.get(work, auto_ack=False)[0].delivery_tag, requeue=False)
        _, properties, _ = self.get(work)
        for death in properties.headers["x-death"]:
            self.assertLess(abs(death.pop("time").timestamp() - time.time()), 3600)
        common = {"count": 2, "exchange": ""}
        deaths = [common | {"queue": wait, "reason": "expired", "routing-keys": [wait]}]
        deaths += [
            common | {"queue": work, "reason": "rejected", "routing-keys": [work], "original-expiration": "600000"}
        ]
        expected = {"mine": 1, "x-death": deaths, "x-first-death-exchange": "", "x-last-death-exchange": ""}
        expected |= {"x-first-death-queue": work, "x-first-death-reason": "rejected"}
        expected |= {"x-last-death-queue": wait, "x-last-death-reason": "expired"}
        self.assertEqual((properties.headers, properties.expiration), (expected, None))

    @corelane_only
    def test_count_continues_when_a_client_republishes(self):
        dead, headers = self.queue(), None
        queue = self.queue(arguments=self.to(dead) | {"x-message-ttl": 0})
        for count in (1, 2):
            self.publish("", queue, headers=headers)
            headers = self.get(dead)[1].headers
            self.assertEqual([death["count"] for death in headers["x-death"]], [count])

    def test_original_keys_include_cc(self):
        exchange = self.exchange("direct")
        queue, copied = self.queue(arguments={"x-dead-letter-exchange": exchange}), self.queue(exchange, "copy")
        self.publish("", queue, expiration="0", headers={"CC": ["copy"]})
        method, properties, _ = self.get(copied)
        self.assertEqual((method.exchange, method.routing_key), (exchange, queue))
        self.assertEqual(properties.headers["x-death"][0]["routing-keys"], [queue, "copy"])

    def test_ring_without_a_rejection_ends_after_one_round(self):
        exchange, ring = self.exchange("topic"), [unique("ring") for _ in range(3)]
        observer = self.queue(exchange, "#")
        for name, following in zip(ring, ring[1:] + ring[:1]):
            arguments = self.to(following) | {"x-dead-letter-exchange": exchange, "x-message-ttl": 1}
            self.queue(exchange, name, arguments=arguments, name=name)
        self.publish("", ring[0])
        # The copies come from different queues, so they have no order.
        self.assertCountEqual([len(self.get(observer)[1].headers["x-death"]) for _ in ring], [1, 2, 3])
        time.sleep(0.5)
        self.assertEqual(self.drain(observer), [])


@corelane_only
class Delays(PublishTest):
    def test_message_is_routed_when_it_is_due(self):
        front, exchange = self.exchange("fanout"), self.delayed_exchange()
        self.main.exchange_bind(exchange, front)
        queue, hidden, started = self.queue(exchange, "key"), self.queue(exchange, "hidden"), time.monotonic()
        self.publish(exchange, "key", "much later", headers={"x-delay": 3_600_000})
        self.publish(front, "key", "later", mandatory=True, headers={"x-delay": "700", "BCC": ["hidden"]})
        method, properties, body = self.get(queue)
        self.assertGreaterEqual(time.monotonic() - started, 0.69)
        self.assertEqual((method.exchange, properties.headers, body), (front, {"x-delay": -700}, b"later"))
        self.assertEqual(self.get(hidden)[2], b"later")
        self.publish(exchange, "key", "now", headers={"x-delay": 0})
        self.assertEqual(self.drain(queue), ["now"])
        self.assertRaises(UnroutableError, self.publish, exchange, "none", mandatory=True, headers={"x-delay": 1})

    def test_full_queue_does_not_block_other_delayed_messages(self):
        exchange = self.delayed_exchange()
        full = self.queue(exchange, "full", arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
        other = self.queue(exchange, "other")
        self.publish("", full, "first")
        self.publish(exchange, "full", "second", headers={"x-delay": 1})
        self.publish(exchange, "other", headers={"x-delay": 200})
        self.assertEqual([self.get(queue)[2] for queue in (other, full, full)], [b"other", b"first", b"second"])


class Sources(PublishTest):
    secure = True

    def setUp(self):
        super().setUp()
        self.topic = unique("topic")
        admin = confluent_kafka.admin.AdminClient(self.broker.kafka_config())
        topic = confluent_kafka.admin.NewTopic(self.topic, 4, config={"max.message.bytes": "20000"})
        admin.create_topics([topic])[self.topic].result()

    def source_queue(self, exchange):
        return self.queue(exchange, arguments={"x-source": self.topic})

    def records(self, count):
        consumer = confluent_kafka.Consumer(self.broker.kafka_config() | {"group.id": unique()})
        self.addCleanup(consumer.close)
        partitions = [confluent_kafka.TopicPartition(self.topic, index, 0) for index in range(4)]
        consumer.assign(partitions)
        records = consumer.consume(count, TIMEOUT) if count else []
        self.assertEqual(sum(consumer.get_watermark_offsets(each, TIMEOUT)[1] for each in partitions), count)
        return records

    def test_queues_on_one_topic_share_one_copy_in_the_partition_of_its_group(self):
        exchange = self.exchange("fanout")
        queues = [self.source_queue(exchange) for _ in range(2)]
        for group in ("21", "foobar", "abc"):
            self.publish(exchange, "", group, headers={"x-message-group": group})
        self.assertRaises(NackError, self.publish, exchange, "", bytes(20_000))
        # The partitions follow from the Murmur2 test vectors of Kafka.
        self.assertEqual(
            {each.key(): each.partition() for each in self.records(3)}, {b"21": 0, b"foobar": 2, b"abc": 3}
        )
        for queue in queues:
            self.assertEqual(sorted(self.consume(queue, 3)), [b"21", b"abc", b"foobar"])

    def test_batches_fit_the_topic_and_spread_over_its_partitions(self):
        queue, pipeline = self.source_queue(None), Pipeline(self.connect())
        for _ in range(100):
            pipeline.publish("", queue, bytes(1_000))
        self.assertTrue(all(pipeline.flush()))
        self.assertEqual({record.partition() for record in self.records(100)}, {0, 1, 2, 3})

    def test_no_route_bypasses_the_acl_of_the_topic(self):
        exchange, user = self.delayed_exchange("fanout"), unique("user")
        queue, observer = self.source_queue(exchange), self.queue(exchange)
        self.api("PUT", f"users/{user}", {"password": user, "tags": ""})
        self.api("PUT", f"permissions/%2F/{user}", {"configure": ".*", "write": ".*", "read": ".*"})
        limited = lambda: self.channel(confirm=True, user=user, password=user)
        self.assert_closed("ACCESS_REFUSED", "", queue, limited())
        self.assert_closed("ACCESS_REFUSED", exchange, "", limited(), headers={"x-delay": 1})
        arguments = {"x-dead-letter-exchange": exchange, "x-message-ttl": 0}
        limited().queue_declare(expiring := unique("queue"), durable=True, arguments=arguments)
        limited().basic_publish("", expiring, b"held")
        self.get(observer)
        self.records(0)
        self.publish(exchange, "", "allowed", headers={"x-delay": 500})
        self.assertEqual(self.records(1)[0].value(), b"allowed")


class Failover(PublishTest, ClusterTest):
    def test_killed_leader_loses_duplicates_and_reorders_nothing(self):
        self.publish_through_failure(Node.kill)

    def test_paused_leader_loses_duplicates_and_reorders_nothing(self):
        self.publish_through_failure(Node.pause)

    def publish_through_failure(self, fail):
        queue = self.queue()
        admin = confluent_kafka.admin.AdminClient(self.broker.kafka_config())
        leader = self.broker.nodes[admin.list_topics(queue, TIMEOUT).topics[queue].partitions[0].leader - 1]
        pipeline = Pipeline(self.connect(next(node for node in self.broker.nodes if node is not leader)))
        for number in range(3_000):
            pipeline.publish("", queue, str(number))
            if number % 20 == 0:
                pipeline.wait(lambda: len(pipeline.results) > number - 200)
                pipeline.connection.process_data_events(0)
            if number == 1_500:
                fail(leader)
        self.assertTrue(all(pipeline.flush()))
        self.broker.start()
        self.channel(confirm=True).basic_publish("", queue, "3000")
        self.assertEqual([int(body) for body in self.consume(queue, 3_001)], list(range(3_001)))
