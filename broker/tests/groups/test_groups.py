"""In every test: no partition has two owners, no member loses its own, and each record is read once."""

import itertools
import os
import pathlib
import socket
import subprocess
import tempfile
import time
import unittest

from comparing.brokers import Corelane
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

BINARY = os.environ.pop("CORELANE_BIN", pathlib.Path(os.environ["TARGET"]) / "release/corelane")
PORTS = itertools.count(22000 + os.getpid() % 20 * 50)
SETTINGS = (
    "cores=2",
    "storage.volatile=true",
    "offsets.topic.num.partitions=4",
    "group.initial.rebalance.delay.ms=0",
    "group.consumer.min.heartbeat.interval.ms=200",
    "group.consumer.heartbeat.interval.ms=200",
    "group.consumer.assignment.interval.ms=100",
)
NEWER = {"group.protocol": "consumer"}


def classic(assignor):
    return {"partition.assignment.strategy": assignor, "heartbeat.interval.ms": 200}


def free_port():
    for port in PORTS:
        try:
            socket.create_server(("127.0.0.1", port)).close()
            return port
        except OSError:
            continue


class Case(unittest.TestCase):
    deleted = ()

    def start(self, count, *settings):
        work = tempfile.TemporaryDirectory(prefix="groups-")
        self.addCleanup(work.cleanup)
        ports = [free_port() for _ in range(count)]
        servers = ",".join(f"127.0.0.1:{port}" for port in ports)
        options = [word for line in (*SETTINGS, *settings) for word in ("--set", line)] + ["--cluster", servers] * (count > 1)
        self.nodes = {port: Corelane(work.name, port, BINARY, options) for port in ports}
        for node in self.nodes.values():
            self.addCleanup(node.wipe)
            node.spawn()
        self.wait(node)
        self.client = {"bootstrap.servers": servers, "log_level": 0, "reconnect.backoff.max.ms": 200}
        self.admin, self.producer = AdminClient(self.client), Producer(self.client | {"enable.idempotence": True})
        self.members, self.owners, self.moves, self.faults, self.read, self.written = {}, {}, [], [], [], 0
        self.addCleanup(lambda: self.leave(*self.members))
        self.create("orders", 6)

    def wait(self, node):
        if len(self.nodes) == 1:
            return node.wait()
        return subprocess.run([BINARY, "cluster", "wait", "-s", node.listen], check=True, capture_output=True, timeout=90)

    def create(self, topic, partitions):
        self.admin.create_topics([NewTopic(topic, partitions)])[topic].result()

    def join(self, name, settings, topic="orders"):
        def assigned(_, partitions):
            for each in partitions:
                self.moves.append(name)
                if self.owners.setdefault((each.topic, each.partition), name) != name:
                    self.faults.append(f"{each} has two owners")

        def revoked(_, partitions):
            for each in partitions:
                del self.owners[each.topic, each.partition]

        def lost(_, partitions):
            self.faults.append(f"{name} has lost {partitions}")

        own = {"group.id": "shop", "client.id": name, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 100, "fetch.wait.max.ms": 50}
        self.members[name] = Consumer(self.client | own | settings)
        self.members[name].subscribe([topic], assigned, revoked, lost)

    def leave(self, *names):
        for name in names:
            self.members.pop(name).close()

    def described(self):
        """None while its coordinator moves. By a new client: one that knows a coordinator asks it for ever, also when it is dead."""
        admin = AdminClient(self.client)
        try:
            return admin.describe_consumer_groups(["shop"], request_timeout=5)["shop"].result()
        except KafkaException:
            return None

    def until(self, holds):
        end = time.monotonic() + 40
        while not holds():
            self.assertTrue(not self.faults and time.monotonic() < end, (self.faults, self.owners, len(self.read), self.written))
            for member in self.members.values():
                for record in member.consume(100, 0.01):
                    # Who reads a topic is told when it is deleted.
                    if record.topic() in self.deleted:
                        continue
                    (self.faults if record.error() else self.read).append(record.error() or int(record.value()))

    def settles(self, kind, *counts):
        """With so many partitions for each; then all of them are worked on."""
        has_counts = lambda: sorted(map(list(self.owners.values()).count, self.members)) == sorted(counts)
        self.until(lambda: has_counts() and (group := self.described()) and (group.type.name, group.state.name) == (kind, "STABLE"))
        for partition in list(range(6)) * 5:
            self.producer.produce("orders", str(self.written), partition=partition)
            self.written += 1
        self.until(lambda: len(self.read) >= self.written)
        self.assertEqual((sorted(self.read), self.faults), (list(range(self.written)), []))

    def refusal(self, settings):
        self.join("refused", settings)
        self.until(lambda: self.faults)
        self.leave("refused")
        faults, self.faults = self.faults, []
        return faults[0].str()


class OneNode(Case):
    def test_only_what_must_move_does_also_over_a_kill(self):
        self.start(1)
        self.join("a", NEWER)
        self.join("b", NEWER)
        self.settles("CONSUMER", 3, 3)
        self.moves.clear()
        for node in self.nodes.values():
            node.kill9()
            node.start()
        self.join("c", NEWER)
        self.settles("CONSUMER", 2, 2, 2)
        self.leave("a")
        self.settles("CONSUMER", 3, 3)
        self.assertEqual(sorted(self.moves), ["b", "c", "c", "c"])

    def test_a_static_member_comes_back_and_nobody_notices(self):
        self.start(1)
        static = NEWER | {"group.instance.id": "i"}
        self.join("a", NEWER)
        self.join("b", static)
        self.settles("CONSUMER", 3, 3)
        self.moves.clear()
        self.assertIn("instance", self.refusal(static))
        self.leave("b")
        self.join("b", static)
        self.settles("CONSUMER", 3, 3)
        self.assertEqual(self.moves, ["b"] * 3)

    def test_an_expression_follows_the_topics_that_one_may_know_of(self):
        self.start(1, "authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true")
        self.create("orders-of-others", 1)
        only_ann = ["acl", "allow", "ann", "read", "--topic", "orders-of-others", "-s", self.client["bootstrap.servers"]]
        subprocess.run([BINARY, *only_ann], check=True, capture_output=True)
        # No nested repetitions: librdkafka compiles the expression too, and would take all memory of the machine.
        self.join("refused", NEWER, "^" + "a" * 9_000)
        self.until(lambda: any("expression is not valid" in node.log.read_text() for node in self.nodes.values()))
        self.leave("refused")
        self.join("a", NEWER, "^ord.*s")
        self.settles("CONSUMER", 6)
        self.create("orders-not", 1)
        self.create("ordinals", 2_000)
        self.admin.create_partitions([NewPartitions("orders", 8)])["orders"].result()
        self.settles("CONSUMER", 2_008)
        self.deleted = ["ordinals"]
        self.admin.delete_topics(self.deleted)["ordinals"].result()
        self.settles("CONSUMER", 8)

    def test_a_transaction_commits_by_an_old_epoch_only_what_the_member_has_kept(self):
        self.start(1)
        self.join("a", NEWER | {"enable.auto.commit": False})
        self.until(lambda: len(self.owners) == 6)
        then = self.members["a"].consumer_group_metadata()
        self.join("b", NEWER)
        self.settles("CONSUMER", 3, 3)
        one_of = {name: [TopicPartition(*partition, 4)] for partition, name in self.owners.items()}
        producer = Producer(self.client | {"transactional.id": "t"})
        producer.init_transactions(30)
        producer.begin_transaction()
        producer.send_offsets_to_transaction(one_of["a"], then, 30)
        producer.commit_transaction(30)
        self.assertEqual(self.members["a"].committed(one_of["a"], 30)[0].offset, 4)
        producer.begin_transaction()
        with self.assertRaisesRegex(KafkaException, "ILLEGAL_GENERATION"):
            producer.send_offsets_to_transaction(one_of["b"], then, 30)

    def there_and_back(self, assignor):
        self.start(1)
        self.join("a", classic(assignor))
        self.settles("CLASSIC", 6)
        self.join("b", NEWER)
        self.settles("CONSUMER", 3, 3)
        self.join("c", classic(assignor))
        self.settles("CONSUMER", 2, 2, 2)
        self.leave("b")
        self.settles("CLASSIC", 3, 3)

    def test_a_group_of_eager_members_changes_its_protocol(self):
        self.there_and_back("range")

    def test_a_group_of_cooperative_members_changes_its_protocol(self):
        self.there_and_back("cooperative-sticky")


class ThreeNodes(Case):
    def test_a_mixed_group_outlives_its_coordinators(self):
        self.start(3)
        self.join("a", NEWER)
        self.join("b", classic("cooperative-sticky"))
        self.settles("CONSUMER", 3, 3)
        for _ in range(2):
            node = self.nodes[self.described().coordinator.port]
            self.moves.clear()
            node.kill9()
            self.join("c", NEWER)
            self.settles("CONSUMER", 2, 2, 2)
            self.assertEqual(self.moves, ["c", "c"])
            self.leave("c")
            node.wait_for_port()
            node.spawn()
            self.wait(node)
            self.settles("CONSUMER", 3, 3)

    def test_a_cluster_that_may_have_older_nodes_refuses(self):
        self.start(3, "cluster.version.max=4")
        self.assertIn("version", self.refusal(NEWER))
