"""Consumer group rebalancing with librdkafka.

Every test also checks that no partition has two owners, that no member loses its partitions, and that each
record is read exactly once.
"""

import subprocess
import unittest

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from testkit.environment import BINARY, WORK
from testkit.polling import eventually
from testkit.ports import free_port
from testkit.servers import Corelane, form_cluster, parse_settings, start_all

SETTINGS = (
    "cores=2",
    "storage.volatile=true",
    "offsets.topic.num.partitions=4",
    "group.initial.rebalance.delay.ms=0",
    "group.consumer.min.heartbeat.interval.ms=200",
    "group.consumer.heartbeat.interval.ms=200",
    "group.consumer.assignment.interval.ms=100",
)
CONSUMER_PROTOCOL = {"group.protocol": "consumer"}


def classic(assignor):
    return {"partition.assignment.strategy": assignor, "heartbeat.interval.ms": 200}


class GroupTestCase(unittest.TestCase):
    deleted = ()

    def start(self, count, *settings):
        nodes = [
            Corelane(WORK, free_port(), settings=parse_settings(SETTINGS + settings), probe=False) for _ in range(count)
        ]
        self.nodes, servers = {node.port: node for node in nodes}, form_cluster(nodes)
        for node in nodes:
            self.addCleanup(node.wipe)
        self.start_nodes(*nodes)
        self.client = {"bootstrap.servers": servers, "log_level": 0, "reconnect.backoff.max.ms": 200}
        self.admin, self.producer = AdminClient(self.client), Producer(self.client | {"enable.idempotence": True})
        self.members, self.owners, self.moves, self.errors, self.read, self.written = {}, {}, [], [], [], 0
        self.addCleanup(lambda: self.leave(*self.members))
        self.create("orders", 6)

    def start_nodes(self, *nodes):
        start_all(nodes)
        if len(self.nodes) > 1:
            subprocess.run(
                [BINARY, "cluster", "wait", "-s", nodes[0].address], check=True, capture_output=True, timeout=90
            )

    def create(self, topic, partitions):
        self.admin.create_topics([NewTopic(topic, partitions)])[topic].result()

    def join(self, name, settings, topic="orders"):
        def assigned(_, partitions):
            for partition in partitions:
                self.moves.append(name)
                if self.owners.setdefault((partition.topic, partition.partition), name) != name:
                    self.errors.append(f"{partition} has two owners")

        def revoked(_, partitions):
            for partition in partitions:
                del self.owners[partition.topic, partition.partition]

        def lost(_, partitions):
            self.errors.append(f"{name} lost {partitions}")

        defaults = {
            "group.id": "shop",
            "client.id": name,
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 100,
            "fetch.wait.max.ms": 50,
        }
        self.members[name] = Consumer(self.client | defaults | settings)
        self.members[name].subscribe([topic], assigned, revoked, lost)

    def leave(self, *names):
        for name in names:
            self.members.pop(name).close()

    def describe_group(self):
        """Describes the group, or returns None while its coordinator is moving.

        Uses a new client each time, because librdkafka keeps retrying a cached coordinator even if it is
        down.
        """
        admin = AdminClient(self.client)
        try:
            return admin.describe_consumer_groups(["shop"], request_timeout=5)["shop"].result()
        except KafkaException:
            return None

    def poll_until(self, condition):
        def state():
            return self.errors, self.owners, len(self.read), self.written

        def consume(seconds):
            self.assertFalse(self.errors, state())
            for member in self.members.values():
                for record in member.consume(100, seconds):
                    # Consumers of a deleted topic receive an error for it, which is expected.
                    if record.topic() in self.deleted:
                        continue
                    (self.errors if record.error() else self.read).append(record.error() or int(record.value()))

        eventually(condition, state, timeout=40, interval=0.01, pause=consume)

    def assert_stable(self, group_type, *counts):
        """Waits until the members own `counts` partitions, then produces to all partitions and consumes them."""
        has_counts = lambda: sorted(map(list(self.owners.values()).count, self.members)) == sorted(counts)
        self.poll_until(
            lambda: (
                has_counts()
                and (group := self.describe_group())
                and (group.type.name, group.state.name) == (group_type, "STABLE")
            )
        )
        for partition in list(range(6)) * 5:
            self.producer.produce("orders", str(self.written), partition=partition)
            self.written += 1
        self.poll_until(lambda: len(self.read) >= self.written)
        self.assertEqual((sorted(self.read), self.errors), (list(range(self.written)), []))

    def join_error(self, settings):
        """Joins with `settings`, expects the join to fail and returns the error message."""
        self.join("rejected", settings)
        self.poll_until(lambda: self.errors)
        self.leave("rejected")
        errors, self.errors = self.errors, []
        return errors[0].str()


class OneNode(GroupTestCase):
    def test_rebalances_move_minimal_partitions_even_across_a_broker_kill(self):
        self.start(1)
        self.join("a", CONSUMER_PROTOCOL)
        self.join("b", CONSUMER_PROTOCOL)
        self.assert_stable("CONSUMER", 3, 3)
        self.moves.clear()
        for node in self.nodes.values():
            node.kill()
            node.start()
        self.join("c", CONSUMER_PROTOCOL)
        self.assert_stable("CONSUMER", 2, 2, 2)
        self.leave("a")
        self.assert_stable("CONSUMER", 3, 3)
        self.assertEqual(sorted(self.moves), ["b", "c", "c", "c"])

    def test_static_member_rejoins_without_a_rebalance(self):
        self.start(1)
        static = CONSUMER_PROTOCOL | {"group.instance.id": "i"}
        self.join("a", CONSUMER_PROTOCOL)
        self.join("b", static)
        self.assert_stable("CONSUMER", 3, 3)
        self.moves.clear()
        self.assertIn("instance", self.join_error(static))
        self.leave("b")
        self.join("b", static)
        self.assert_stable("CONSUMER", 3, 3)
        self.assertEqual(self.moves, ["b"] * 3)

    def test_regex_subscription_tracks_authorized_topics(self):
        self.start(1, "authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true")
        self.create("orders-of-others", 1)
        only_ann = [
            "acl",
            "allow",
            "ann",
            "read",
            "--topic",
            "orders-of-others",
            "--force",
            "-s",
            self.client["bootstrap.servers"],
        ]
        subprocess.run([BINARY, *only_ann], check=True, capture_output=True)
        # Avoid nested repetitions: librdkafka also compiles the regex, and would exhaust the machine's
        # memory.
        self.join("rejected", CONSUMER_PROTOCOL, "^" + "a" * 9_000)
        self.poll_until(lambda: any("expression is invalid" in node.log.read_text() for node in self.nodes.values()))
        self.leave("rejected")
        self.join("a", CONSUMER_PROTOCOL, "^ord.*s")
        self.assert_stable("CONSUMER", 6)
        self.create("orders-not", 1)
        self.create("ordinals", 2_000)
        self.admin.create_partitions([NewPartitions("orders", 8)])["orders"].result()
        self.assert_stable("CONSUMER", 2_008)
        self.deleted = ["ordinals"]
        self.admin.delete_topics(self.deleted)["ordinals"].result()
        self.assert_stable("CONSUMER", 8)

    def test_transactional_commit_with_an_old_epoch_is_accepted_only_for_retained_partitions(self):
        self.start(1)
        self.join("a", CONSUMER_PROTOCOL | {"enable.auto.commit": False})
        self.poll_until(lambda: len(self.owners) == 6)
        old_metadata = self.members["a"].consumer_group_metadata()
        self.join("b", CONSUMER_PROTOCOL)
        self.assert_stable("CONSUMER", 3, 3)
        offsets_by_member = {name: [TopicPartition(*partition, 4)] for partition, name in self.owners.items()}
        producer = Producer(self.client | {"transactional.id": "t"})
        producer.init_transactions(30)
        producer.begin_transaction()
        producer.send_offsets_to_transaction(offsets_by_member["a"], old_metadata, 30)
        producer.commit_transaction(30)
        self.assertEqual(self.members["a"].committed(offsets_by_member["a"], 30)[0].offset, 4)
        producer.begin_transaction()
        with self.assertRaisesRegex(KafkaException, "ILLEGAL_GENERATION"):
            producer.send_offsets_to_transaction(offsets_by_member["b"], old_metadata, 30)

    def upgrade_and_downgrade(self, assignor):
        self.start(1)
        self.join("a", classic(assignor))
        self.assert_stable("CLASSIC", 6)
        self.join("b", CONSUMER_PROTOCOL)
        self.assert_stable("CONSUMER", 3, 3)
        self.join("c", classic(assignor))
        self.assert_stable("CONSUMER", 2, 2, 2)
        self.leave("b")
        self.assert_stable("CLASSIC", 3, 3)

    def test_group_with_eager_members_changes_protocol(self):
        self.upgrade_and_downgrade("range")

    def test_group_with_cooperative_members_changes_protocol(self):
        self.upgrade_and_downgrade("cooperative-sticky")


class ThreeNodes(GroupTestCase):
    def test_mixed_group_outlives_its_coordinators(self):
        self.start(3)
        self.join("a", CONSUMER_PROTOCOL)
        self.join("b", classic("cooperative-sticky"))
        self.assert_stable("CONSUMER", 3, 3)
        for _ in range(2):
            node = self.nodes[self.describe_group().coordinator.port]
            self.moves.clear()
            node.kill()
            self.join("c", CONSUMER_PROTOCOL)
            self.assert_stable("CONSUMER", 2, 2, 2)
            self.assertEqual(self.moves, ["c", "c"])
            self.leave("c")
            self.start_nodes(node)
            self.assert_stable("CONSUMER", 3, 3)
