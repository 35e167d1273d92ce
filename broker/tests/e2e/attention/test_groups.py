"""The lag and the symptoms of consumer groups and functions, and dead-letter topics."""

import contextlib
import functools
import itertools
import subprocess
import threading
import time

from confluent_kafka import Consumer, Producer, TopicPartition

from testkit.cases import slow
from testkit.cluster import coordinator_of
from testkit.environment import BINARY, TIMEOUT, unique
from testkit.remoting import Client

from cases import AFTER_SECONDS, AttentionCase

# Longer than the broker needs to report a consumer that has stopped fetching.
QUIET_SECONDS = AFTER_SECONDS + 12


class GroupCase(AttentionCase):
    def setUp(self):
        super().setUp()
        self.topic, self.group = self.create_topic(partitions=2), unique("group")

    def create_topic(self, name=None, partitions=1):
        self.cluster.cli("topic", "create", name := name or unique("topic"), "--partitions", partitions)
        return name

    def produce(self, count, topic=None, partitions=(0, 1), producer=None, **record):
        producer = producer or Producer(self.cluster.kafka_config())
        for partition in partitions * count:
            producer.produce(topic or self.topic, b"order", partition=partition, **record)
        self.assertEqual(producer.flush(TIMEOUT), 0)

    def new_consumer(self, group=None, topic=None, settings=None):
        group = group or self.group
        defaults = {"group.id": group, "client.id": f"{group}-app", "auto.offset.reset": "earliest"}
        defaults |= {"enable.auto.commit": False}
        consumer = Consumer(self.cluster.kafka_config() | defaults | (settings or {}))
        consumer.subscribe([topic or self.topic])
        return consumer

    def consumer(self, *args, **options):
        self.addCleanup((consumer := self.new_consumer(*args, **options)).close)
        return consumer

    def repeat(self, step):
        """Calls `step` in a thread until the test ends or the returned function is called."""
        stopped = threading.Event()

        def run():
            while not stopped.is_set():
                step()

        (thread := threading.Thread(target=run)).start()
        self.addCleanup(stop := lambda: (stopped.set(), thread.join()))
        return stop

    def keep_polling(self, consumer, commit=False):
        def step():
            if (message := consumer.poll(0.1)) and not message.error() and commit:
                consumer.commit(message)

        return self.repeat(step)

    def receive(self, consumer):
        return self.eventually(lambda: (message := consumer.poll(0.1)) and not message.error() and message)

    def describe(self, group=None):
        return self.cluster.json("group", "describe", group or self.group)

    def rocketmq_client(self):
        cluster = self.cluster
        user = cluster.user if cluster.secure else None
        client = Client(cluster.next_node().rocketmq_port, cluster.secure, user, cluster.password)
        self.addCleanup(client.close)
        return client


class Kafka(GroupCase):
    def test_consumer_that_stops_polling_is_stuck_with_all_its_partitions(self):
        self.produce(10)
        consumers = {}
        for protocol in ("classic", "consumer"):
            consumer = self.consumer(group := unique(protocol), settings={"group.protocol": protocol})
            consumer.commit(message := self.receive(consumer), asynchronous=False)
            consumers[group] = consumer, message.partition()
        for group, (consumer, committed) in consumers.items():
            entry = self.await_entry("stuck", group)
            self.assertEqual((entry["kind"], entry["protocol"]), ("group", "kafka"))
            self.assertRegex(entry["client"], rf"^{group}-app \(.*127\.0\.0\.1\)$")
            self.assertRegex(entry["detail"], f"^partition [01] of {self.topic} stays at offset [01]$")
            self.eventually(lambda: [entry["count"] for entry in self.entries(group)] == [19])
            description = self.cluster.json("group", "describe", group, "--history")
            lags = {row["partition"]: row["lag"] for row in description["partitions"]}
            self.assertEqual(lags, {committed: 9, 1 - committed: 10})
            self.assertGreaterEqual(description["lag_seconds"], AFTER_SECONDS)
            self.assertAlmostEqual(description["committed_at_ms"] / 1000, time.time(), delta=300)
            self.assertIn("history", description)
            series = f'corelane_group_lag_records{{group="{group}"'
            self.assertEqual(sum(node.metric(series) for node in self.cluster.nodes), 19)
        flow = self.cluster.json("flow", "--topic", self.topic)
        self.assertEqual([node["backlog"] for node in flow["nodes"] if node["kind"] == "group"], [19, 19])
        for group, (consumer, _) in consumers.items():
            self.keep_polling(consumer, commit=True)
            self.await_no_entry(group)

    def test_prefetched_records_count_once_the_group_commits(self):
        self.produce(10)
        message = self.receive(consumer := self.consumer())
        self.eventually(lambda: self.describe()["lag"] == 0)
        # The periodic pass must see the prefetch too.
        time.sleep(AFTER_SECONDS)
        consumer.commit(message, asynchronous=False)
        self.eventually(lambda: self.describe()["lag"] == 19)

    def test_consumer_that_works_off_one_partition_after_the_other_is_not_stuck(self):
        self.produce(1000)
        consumer = self.consumer()
        consumer.commit(self.receive(consumer), asynchronous=False)
        self.repeat(lambda: (consumer.commit(self.receive(consumer)), time.sleep(0.1)))
        time.sleep(QUIET_SECONDS)
        self.assertIn(1000, [row["lag"] for row in self.describe()["partitions"]])
        self.assertEqual(self.entries(self.group), [])

    def test_consumer_that_only_heartbeats_after_its_first_batch_is_stuck(self):
        self.produce(10, partitions=(0,))
        # With a full queue, librdkafka stops fetching, as the Java consumer does between polls.
        self.receive(self.consumer(settings={"queued.min.messages": 1}))
        self.assertEqual(self.await_entry("stuck", self.group)["count"], 10)

    def test_standalone_consumer_that_repeats_its_commit_is_stuck(self):
        self.produce(5)
        self.addCleanup((consumer := Consumer(self.cluster.kafka_config() | {"group.id": self.group})).close)
        self.repeat(lambda: (consumer.commit(offsets=[TopicPartition(self.topic, 0, 2)]), time.sleep(0.5)))
        entry = self.await_entry("stuck", self.group)
        self.assertEqual(entry["detail"], f"partition 0 of {self.topic} stays at offset 2")

    def test_reset_is_not_taken_for_a_consumer(self):
        self.produce(5)
        self.cluster.cli("group", "reset", self.group, "--force", "--topic", self.topic, "--to", 1, "--yes")
        backlogs = self.eventually(
            lambda: [it for it in self.cluster.json("status")["backlogs"] if self.group in str(it)]
        )
        self.assertEqual([(it["messages"], it["consumers"]) for it in backlogs], [(8, 0)])

    def test_healthy_consumers_have_no_entry_or_an_unknown_one(self):
        self.produce(10, timestamp=1_000 * int(time.time() - 86_400))
        latest, reader, committed = unique("latest"), unique("reader"), unique("committed")
        self.keep_polling(self.consumer(latest, settings={"auto.offset.reset": "latest", "enable.auto.commit": True}))
        self.keep_polling(self.consumer(reader))
        # These look exactly like librdkafka consumers whose applications hang.
        self.cluster.cli("group", "reset", seeker := unique("seeker"), "--force", "--topic", self.topic, "--to", 1, "--yes")
        at_end = lambda consumer, assigned: consumer.assign([TopicPartition(it.topic, it.partition, 10) for it in assigned])
        (seeking := self.consumer(seeker)).subscribe([self.topic], on_assign=at_end)
        self.keep_polling(seeking)

        # Partition 0 ends with an aborted record and two markers, and partition 1 with an open transaction.
        topic = self.create_topic(partitions=2)
        settings = {"transactional.id": unique("id"), "transaction.timeout.ms": 300_000}
        producer = Producer(self.cluster.kafka_config() | settings)
        producer.init_transactions(TIMEOUT)
        ends = {(0, 1): producer.commit_transaction, (0,): producer.abort_transaction, (1,): None}
        for partitions, end in ends.items():
            producer.begin_transaction()
            self.produce(1, topic, partitions, producer)
            if end:
                end(TIMEOUT)
        self.addCleanup(producer.abort_transaction, TIMEOUT)
        self.keep_polling(self.consumer(committed, topic), commit=True)

        listener = self.rocketmq_client()
        heartbeat = lambda: listener.heartbeat(self.group, {self.topic: "*"}, messageModel="BROADCASTING")
        self.repeat(lambda: (heartbeat(), time.sleep(1)))
        for group, lags in {latest: [0, 0], reader: [0, 0], committed: [0, 1]}.items():
            is_settled = lambda: [row["lag"] for row in self.describe(group)["partitions"]] == lags
            self.eventually(is_settled, f"the lags {lags} of {group}", tolerate=AssertionError)
        for group in (latest, committed):
            self.await_no_entry(group)
        deadline = time.monotonic() + QUIET_SECONDS
        while time.monotonic() < deadline:
            entries = self.cluster.json("status")["attention"]
            self.assertEqual([it for it in entries if it["name"] in (latest, committed, self.group)], [])
            time.sleep(1)
        for group, count, detail in (reader, 20, "has never committed"), (seeker, 18, "has moved to 10"):
            self.assertIn(detail, self.await_entry("unknown", group)["detail"])
            self.assertEqual([(it["symptom"], it["count"]) for it in self.entries(group)], [("unknown", count)])

    def test_member_that_keeps_leaving_is_named(self):
        # The members subscribe to an empty topic, and learn of a rebalance at their next heartbeat.
        groups = {unique("classic"): {"heartbeat.interval.ms": 100}, unique("consumer"): {"group.protocol": "consumer"}}

        def join_and_leave(group):
            consumer = self.new_consumer(group, settings=groups[group] | {"client.id": "flapping"})
            with contextlib.closing(consumer):
                self.eventually(lambda: consumer.poll(0.1) or consumer.memberid())
                time.sleep(0.5)

        for group, settings in groups.items():
            self.keep_polling(self.consumer(group, settings=settings))
        stops = {group: self.repeat(functools.partial(join_and_leave, group)) for group in groups}
        for group, stop in stops.items():
            entry = self.await_entry("rebalancing", group)
            self.assertEqual(entry["client"], "flapping (127.0.0.1)")
            self.assertIn("keeps leaving and joining", entry["detail"])
            stop()
        for group in groups:
            self.await_no_entry(group)

    def test_rebalance_that_waits_for_a_member_names_it(self):
        self.produce(1)
        self.receive(busy := self.consumer(settings={"client.id": "busy"}))
        self.keep_polling(self.consumer())
        entry = self.await_entry("rebalancing", self.group)
        self.assertEqual(entry["client"], "busy (127.0.0.1)")
        self.assertIn("waits for this member", entry["detail"])
        self.keep_polling(busy)
        # These consumers never commit, which is listed as unknown.
        self.eventually(lambda: all(it["symptom"] == "unknown" for it in self.entries(self.group)))

    def test_records_in_a_dead_letter_topic_are_reported_until_a_group_consumes_them(self):
        self.produce(3, topic := self.create_topic(f"{self.topic}.DLT"), (0,))
        entry = self.await_entry("dead-letters", topic)
        self.assertEqual((entry["kind"], entry["count"]), ("topic", 3))
        self.assertEqual(self.cluster.cli(*entry["command"].split()[1:]), "order\n" * 3)
        # The records soon stop counting as new.
        self.cluster.cli("config", "set", "attention.after.ms=1000")
        self.addCleanup(self.cluster.cli, "config", "set", f"attention.after.ms={AFTER_SECONDS * 1000}")
        self.cluster.cli("consume", topic, "--group", self.group, "--from", "beginning", "-n", 1)
        self.eventually(lambda: [it["count"] for it in self.entries(topic)] == [2])
        self.cluster.cli("consume", topic, "--group", self.group, "-n", 2)
        self.await_no_entry(topic)


class RocketMq(GroupCase):
    def test_push_consumer_that_never_commits_is_stuck_and_dead_letters_are_reported(self):
        self.produce(4)
        member, client = self.rocketmq_client(), self.rocketmq_client()
        member.heartbeat(self.group, {self.topic: "*"}).ok()
        self.eventually(lambda: member.members(self.group))
        message = member.receive(self.group, self.topic, 4)[0]
        member.pull(self.group, self.topic, 4, queue=1)
        self.repeat(lambda: (member.heartbeat(self.group, {self.topic: "*"}), time.sleep(1)))
        entry = self.await_entry("stuck", self.group)
        self.assertEqual(entry["protocol"], "rocketmq")
        self.assertIn(member.id, entry["client"])
        self.assertEqual(self.describe()["lag"], 4)

        client.send_back(self.group, message, level=-1).ok()
        self.assertEqual(self.await_entry("dead-letters", f"{self.group}.DLQ")["protocol"], "rocketmq")
        client.commit(self.group, self.topic, 4).ok()
        self.await_no_entry(self.group)

    def test_member_that_keeps_leaving_is_named(self):
        steady, flapping = self.rocketmq_client(), self.rocketmq_client()

        def join_and_leave():
            for member in steady, flapping:
                member.heartbeat(self.group, {self.topic: "*"})
            time.sleep(0.5)
            flapping.unregister(self.group)
            time.sleep(0.5)

        stop = self.repeat(join_and_leave)
        entry = self.await_entry("rebalancing", self.group)
        self.assertEqual(entry["protocol"], "rocketmq")
        self.assertIn(flapping.id, entry["client"])
        stop()
        self.await_no_entry(self.group)


class Trends(GroupCase):
    def test_groups_whose_consumers_have_left_have_no_consumers(self):
        self.produce(5)
        with contextlib.closing(self.new_consumer()) as consumer:
            consumer.commit(self.receive(consumer), asynchronous=False)
            # The partition without a commit counts only if the monitor has seen the consumer fetch it.
            self.await_entry("stuck", self.group)
        member = self.rocketmq_client()
        member.heartbeat(pushed := unique("push"), {self.topic: "*"}).ok()
        for queue in range(2):
            member.commit(pushed, self.topic, 1, queue).ok()
        member.unregister(pushed).ok()
        popped = unique("pop")
        [message] = self.eventually(lambda: member.pop(popped, self.topic, maxMsgNums=1).popped)
        member.ack(popped, message).ok()

        for group, protocol, count in (self.group, "kafka", 9), (pushed, "rocketmq", 8), (popped, "rocketmq", 9):
            entry = self.await_entry("no-consumers", group)
            self.assertEqual((entry["protocol"], entry["count"]), (protocol, count), entry)

    def test_slow_consumers_fall_behind(self):
        topic, producer = self.create_topic(), Producer(self.cluster.kafka_config())
        self.repeat(lambda: (self.produce(10, topic, (0,), producer), time.sleep(0.2)))
        consumer, offsets = self.consumer(topic=topic), itertools.count()
        pushed, popped = unique("push"), unique("pop")
        member, popping = self.rocketmq_client(), self.rocketmq_client()

        def consume_one_of_each():
            if (message := consumer.poll(0)) and not message.error():
                consumer.commit(message)
            member.heartbeat(pushed, {topic: "*"})
            member.receive(pushed, topic, offset=(offset := next(offsets)))
            member.commit(pushed, topic, offset + 1)
            for message in popping.pop(popped, topic, maxMsgNums=1).popped:
                popping.ack(popped, message)
            time.sleep(0.3)

        self.repeat(consume_one_of_each)
        self.assertIn(f"{self.group}-app", self.await_entry("falling-behind", self.group)["client"])
        self.assertIn(member.id, self.await_entry("falling-behind", pushed)["client"])
        self.assertEqual(self.await_entry("falling-behind", popped)["protocol"], "rocketmq")


class Functions(GroupCase):
    def start_function(self, *options):
        options = ["--from", self.topic, "--to", self.create_topic(), "--retries", 0, *options]
        login = ["-s", self.cluster.address, *self.cluster.login_options()]
        command = [BINARY, "function", "run", self.group, *options, *login, "--", "false"]
        runner = subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(lambda: (runner.kill(), runner.wait()))

    def test_failed_function_is_stuck(self):
        self.produce(2, partitions=(0,))
        self.start_function()
        entry = self.await_entry("stuck", f"{self.group}.corelane-function")
        self.assertEqual(entry["command"], f"corelane function describe {self.group}")
        self.assertIn("failed at offset 0 in partition 0", entry["detail"])

    def test_dead_letters_of_a_function_are_reported(self):
        self.start_function("--dead-letter", rejects := self.create_topic())
        self.repeat(lambda: (self.produce(1), time.sleep(1)))
        self.await_entry("dead-letters", rejects)


@slow
class Failover(GroupCase):
    nodes = 3

    def test_new_coordinator_reports_only_the_stuck_group(self):
        self.produce(10)
        (consumer := self.consumer()).commit(self.receive(consumer), asynchronous=False)
        self.keep_polling(self.consumer(healthy := unique("healthy")), commit=True)
        self.await_entry("stuck", self.group)
        killed_ms = time.time() * 1000
        coordinator_of(self.cluster, self.group).kill()
        is_reported = lambda: [it for it in self.entries(self.group) if it["since_ms"] > killed_ms]
        self.eventually(is_reported, "an entry of the new coordinator", 90, 0.5, tolerate=AssertionError)
        self.assertEqual(self.entries(healthy), [])
