"""Pulls, filters, long polls and offset lookups."""

import time

from testkit import remoting
from testkit.cases import corelane_only, slow
from testkit.environment import IS_REFERENCE, TIMEOUT, WORK
from testkit.remoting import OFFSET_MOVED, PULL_NOT_FOUND, PULL_RETRY, SUCCESS, SYSTEM_ERROR

from rocketmq_harness import RocketMqTest

# A waiting pull reads again every 5 seconds, so only a response within this time shows that it was woken.
WAKE_SECONDS = 4


class PullTest(RocketMqTest):
    def setUp(self):
        super().setUp()
        self.consumer, self.producer = self.client(), self.client()

    def fill(self, *messages):
        """Creates the topic with one batch of messages."""
        self.producer.send_batch(self.create_topic(), *messages).ok()
        self.eventually(lambda: self.look_up(remoting.MAX_OFFSET)["offset"] == len(messages))

    def create_with_cli(self, *options):
        self.broker.cli("topic", "create", self.topic, "--partitions", 1, *options)
        self.wait_for_route(self.topic)

    def pull(self, offset=0, **options):
        return self.consumer.pull(self.group, self.topic, offset, **options)

    def start_long_poll(self, offset=0, **options):
        opaque = self.pull(offset, wait_ms=30_000, wait=False, **options)
        self.assertRaises(TimeoutError, self.consumer.response, opaque, 0.1)
        return opaque

    def look_up(self, code, **fields):
        return self.consumer.call(code, topic=self.topic, queueId=0, **fields).ok()

    def assert_pulled(self, pulled, code, next_offset, bodies=()):
        self.assertEqual((pulled.code, pulled.bodies), (code, list(bodies)), pulled)
        self.assertEqual(pulled["nextBeginOffset"], next_offset)


class Pulls(PullTest):
    def test_pages_cover_a_batch_in_both_encodings(self):
        self.fill("a", "b", "c", "d", "e")
        for code, self.consumer.binary in (remoting.PULL, False), (remoting.LITE_PULL, True):
            for offset, bodies in (0, b"a b"), (2, b"c d"), (1, b"b c"), (4, b"e"), (3, b"d e"):
                pulled = self.pull(offset, maxMsgNums=2, code=code)
                self.assert_pulled(pulled, SUCCESS, min(offset + 2, 5), bodies.split())
                self.assertEqual((pulled["minOffset"], pulled["maxOffset"], pulled["suggestWhichBrokerId"]), (0, 5, 0))
        self.assert_pulled(self.pull(5), PULL_NOT_FOUND, 5)
        self.assert_pulled(self.pull(9), OFFSET_MOVED, 5)
        # Like RocketMQ 4.9, Corelane has no code for an invalid parameter.
        self.assert_code(self.pull(queue=1), 29 if IS_REFERENCE else SYSTEM_ERROR, "no queue 1")
        self.assert_code(self.consumer.pull(self.group, self.unique()), remoting.NO_TOPIC)

    def test_size_limit_admits_at_least_one_message(self):
        small, large = bytes(1000), bytes(1 << 20)
        self.fill(small, small, large, small)
        # RocketMQ ignores this field.
        if not IS_REFERENCE:
            self.assert_pulled(self.pull(maxMsgBytes=1500), SUCCESS, 1, [small])
        self.assert_pulled(self.pull(), SUCCESS, 2, [small, small])
        self.assert_pulled(self.pull(2), SUCCESS, 3, [large])

    @corelane_only
    def test_trimmed_messages_move_the_offset_except_in_a_view(self):
        self.fill(*((body, {"TAGS": tag}) for body, tag in zip("abcd", "xxyx")))
        self.broker.cli("topic", "create", view := self.unique(), "--view-of", self.topic, "--filter", "x")
        self.wait_for_route(view)
        self.assert_pulled(self.consumer.pull(self.group, view), SUCCESS, 4, [b"a", b"b", b"d"])
        # This leaves the rest of the batch in the leader's memory.
        self.assert_pulled(self.pull(maxMsgNums=1), SUCCESS, 1, [b"a"])
        self.broker.cli("topic", "trim", self.topic, "--before", 2, "--yes")
        self.assert_pulled(self.pull(1), OFFSET_MOVED, 2)
        self.assertEqual(self.look_up(remoting.MIN_OFFSET)["offset"], 2)
        self.assert_pulled(self.consumer.pull(self.group, view), SUCCESS, 4, [b"d"])

    @corelane_only
    def test_hidden_messages_are_passed_over(self):
        self.producer.send(self.create_topic(), "delayed", {"DELAY": 18}).ok()
        self.producer.send_half(self.topic, self.unique(), "undecided").ok()
        self.assert_pulled(self.pull(), PULL_RETRY, 2)
        self.producer.send(self.topic, "visible").ok()
        self.assert_pulled(self.pull(), SUCCESS, 3, [b"visible"])

    @corelane_only
    def test_acknowledged_message_is_found_with_every_durability(self):
        for durability in "async", "memory":
            self.topic = self.unique()
            self.create_with_cli("--config", f"durability={durability}")
            for body in b"a", b"b", b"c":
                offset = self.producer.send(self.topic, body).ok()["queueOffset"]
                self.assert_pulled(self.pull(offset), SUCCESS, offset + 1, [body])

    def test_offsets_are_found_by_time(self):
        self.create_topic()
        for body in "abc":
            self.producer.send(self.topic, body).ok()
            time.sleep(0.01)
        first, second, last = (each.store_ms for each in self.consumer.receive(self.group, self.topic, 3))
        for boundary, expected in (None, [0, 1, 2, 3]), ("UPPER", [0, 1, 1, 2]):
            times = first - 1, second, second + 1, last + 1
            found = [self.look_up(remoting.SEARCH_OFFSET, timestamp=each, boundaryType=boundary) for each in times]
            self.assertEqual([each["offset"] for each in found], expected, boundary)
        self.assertEqual(self.look_up(remoting.EARLIEST_TIME)["timestamp"], first)


class Filters(PullTest):
    def setUp(self):
        super().setUp()
        first, second = {"TAGS": "paid", "amount": 5, "tag": "own"}, {"TAGS": "on hold", "amount": 50, "limit": 50}
        self.fill(("a", first), ("b", second | {"KEYS": "k"}), ("c", {"TAGS": "NULL"}), "d")

    def selected(self, expression, **options):
        return b"".join(self.pull(expression=expression, **options).ok().bodies).decode()

    def test_tags_are_literals(self):
        for expression, bodies in ("*", "abcd"), ("paid", "a"), ("paid || on hold", "ab"), ("NULL||other", "c"):
            self.assertEqual(self.selected(expression), bodies, expression)
        self.assert_pulled(self.pull(expression="PAID"), PULL_RETRY, 4)

    def test_sql_compares_properties(self):
        for expression, bodies in {
            "TAGS is not null and TAGS in ('paid', 'NULL')": "ac",
            "amount between 6 and 50L": "b",
            "amount IS NOT NULL AND amount = limit": "b",
            "amount <> 5": "b",
            "amount IS NULL": "cd",
            "tag = 'own' OR KEYS = 'k'": "ab",
            "TAGS STARTSWITH 'on'": "b",
        }.items():
            self.assertEqual(self.selected(expression, expressionType="SQL92"), bodies, expression)

    def test_invalid_sql_is_rejected(self):
        # RocketMQ ignores an invalid filter in a pull.
        if not IS_REFERENCE:
            self.assert_code(self.pull(expression="a >", expressionType="SQL92"), remoting.INVALID_FILTER, "position 4")
        for expression, code in ("a > 1", SUCCESS), ("a >", remoting.INVALID_FILTER):
            data = remoting.subscription(self.topic, expression, "SQL92")
            body = dict(clientId=self.consumer.id, group=self.group, subscriptionData=data)
            self.assert_code(self.consumer.call(remoting.CHECK_FILTER, body), code)

    def test_sql_pull_needs_the_current_heartbeat(self):
        options = dict(expression=None, expressionType="SQL92")
        self.assert_code(self.pull(subVersion=1, **options), remoting.NO_SUBSCRIPTION)
        self.consumer.heartbeat(self.group, {self.topic: "amount > 10"}, expression_type="SQL92").ok()
        self.assertEqual(self.selected(subVersion=1, **options), "b")
        self.assert_code(self.pull(subVersion=2, **options), remoting.NO_SUBSCRIPTION + 1)

    @corelane_only
    def test_java_tag_pull_is_unfiltered_until_its_heartbeat(self):
        self.assertEqual(self.selected(None, subVersion=1), "abcd")
        self.consumer.heartbeat(self.group, {self.topic: "paid"}).ok()
        self.assertEqual((self.selected(None, subVersion=1), self.selected(None, subVersion=2)), ("a", "abcd"))

    def test_go_pull_takes_the_filter_from_another_connection(self):
        # The Go client says TAG in every pull, and cannot evaluate SQL92 itself.
        self.consumer.language, other = "GO", self.client()
        other.heartbeat(self.group, {self.unique(): "*"}).ok()
        self.assert_code(self.pull(expression=None), remoting.NO_SUBSCRIPTION)
        other.heartbeat(self.group, {self.topic: "amount > 10"}, expression_type="SQL92").ok()
        self.assertEqual(self.eventually(lambda: self.pull(expression=None).bodies), [b"b"])


class LongPolls(PullTest):
    def test_every_waiting_pull_is_woken(self):
        self.create_topic(queues=4)
        consumers = [self.client() for _ in range(3)]
        for offset in range(10):
            options = dict(offset=offset, wait_ms=30_000, wait=False)
            pulls = [
                (each, queue, each.pull(self.group, self.topic, queue=queue, **options))
                for each in consumers
                for queue in range(4)
            ]
            for queue in range(4):
                self.producer.send(self.topic, f"{queue}/{offset}", queue=queue).ok()
            for consumer, queue, opaque in pulls:
                # RocketMQ misses a message that arrives while the pull is being suspended.
                pulled = consumer.response(opaque, TIMEOUT if IS_REFERENCE else WAKE_SECONDS)
                self.assert_pulled(pulled, SUCCESS, offset + 1, [f"{queue}/{offset}".encode()])

    def test_only_a_matching_message_ends_the_wait(self):
        self.create_topic()
        opaque = self.start_long_poll(expression="paid")
        self.assert_pulled(self.pull(), PULL_NOT_FOUND, 0)
        self.producer.send(self.topic, "a", {"TAGS": "other"}).ok()
        self.assertRaises(TimeoutError, self.consumer.response, opaque, 0.1)
        self.producer.send(self.topic, "b", {"TAGS": "paid"}).ok()
        self.assert_pulled(self.consumer.response(opaque, WAKE_SECONDS), SUCCESS, 2, [b"b"])
        self.assert_pulled(self.pull(2, wait_ms=50), PULL_NOT_FOUND, 2)

    @corelane_only
    def test_deleting_the_topic_ends_the_wait(self):
        self.create_topic()
        opaque = self.start_long_poll()
        self.broker.cli("topic", "delete", self.topic, "--yes")
        self.assert_code(self.consumer.response(opaque, WAKE_SECONDS), remoting.NO_TOPIC)


@corelane_only
class Bounds(PullTest):
    def test_scan_without_a_match_ends_early_and_loses_nothing(self):
        self.create_topic()
        for _ in range(4):
            self.producer.send_batch(self.topic, *[bytes(60_000)] * 10).ok()
        self.producer.send(self.topic, "match", {"TAGS": "rare"}).ok()
        self.assert_code(pulled := self.pull(expression="rare", wait_ms=30_000), PULL_RETRY)
        self.assertIn(pulled["nextBeginOffset"], range(1, 40))
        self.assertEqual([each.offset for each in self.consumer.receive(self.group, self.topic, expression="rare")], [40])

    @slow
    def test_pages_of_a_batch_read_it_once(self):
        self.fill(*[bytes(1000)] * 200)
        self.broker.cli("topic", "create", view := self.unique(), "--view-of", self.topic, "--filter", "*")
        self.wait_for_route(view)
        before = self.metric("corelane_filtered_read_scanned_bytes_total")
        self.assertEqual(len(self.consumer.receive(self.group, view, 200, maxMsgNums=2)), 200)
        scanned = lambda: self.metric("corelane_filtered_read_scanned_bytes_total") - before
        self.eventually(lambda: scanned() > 200_000)
        self.assertLess(scanned(), 1_000_000)

    @slow
    def test_quota_delays_only_its_client(self):
        self.fill(bytes(200_000), "next")
        self.broker.cli("quota", "set", "--client-id", self.consumer.id, "--consume", "1KB/s")
        self.consumer.heartbeat(self.group, {self.topic: "*"}).ok()
        self.eventually(lambda: len(self.pull().ok().messages) == 1)
        opaque = self.pull(1, wait=False)
        self.assertEqual(self.producer.pull(self.group, self.topic, 1).bodies, [b"next"])
        self.assert_code(self.consumer.response(opaque), SYSTEM_ERROR, "consumer_byte_rate")

    def metric(self, name):
        return sum(node.metric(name) for node in self.broker.nodes)


@slow
class TieredStorage(PullTest):
    settings = {"remote.log.storage.system.enable": "true", "remote.log.storage.url": f"file://{WORK}/pull-bucket"}
    settings |= {"remote.log.claim.interval.ms": 100, "remote.log.manager.task.interval.ms": 100}

    @classmethod
    def configure(cls, nodes):
        (WORK / "pull-bucket").mkdir()

    def test_pull_waits_for_the_download(self):
        self.create_with_cli("--config", "remote.storage.enable=true", "--config", "local.retention.ms=1")
        bodies = [b"%d" % number * 10_000 for number in range(100)]
        for body in bodies:
            self.producer.send(self.topic, body).ok()
        local_starts = lambda: [each["local_start"] for each in self.broker.json("remote", "status")["partitions"]]
        self.eventually(lambda: local_starts() == [100], interval=0.5)
        self.assert_pulled(self.pull(maxMsgNums=1), SUCCESS, 1, bodies[:1])
        self.assertEqual([each.body for each in self.consumer.receive(self.group, self.topic, 100)], bodies)


class Failover(PullTest):
    nodes = 3

    def test_waiting_pull_follows_the_leader(self):
        self.fill("first")
        for offset, fault in enumerate(["stop", "kill", "pause"], 1):
            [partition] = self.broker.start().json("topic", "describe", self.topic)["partitions"]
            leader = self.broker.nodes[partition["leader"] - 1]
            self.consumer, self.producer = (self.client(node) for node in self.broker.nodes if node is not leader)
            opaque = self.start_long_poll(offset)
            getattr(leader, fault)()
            # The nodes learn of the election separately, and a send to a paused leader fails with a retriable error.
            for client in self.consumer, self.producer:
                self.eventually(lambda: client.pull(self.group, self.topic, offset=offset - 1).code == SUCCESS, "a new leader")
            self.producer.send(self.topic, fault).ok()
            self.assert_pulled(self.consumer.response(opaque, WAKE_SECONDS), SUCCESS, offset + 1, [fault.encode()])
