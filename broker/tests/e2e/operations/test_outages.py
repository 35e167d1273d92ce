"""Outages that the random rounds of ../kafka/transactions/exactly_once.py hit rarely or never."""

import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from testkit.disks import small_disk
from testkit.security import BrokerTestCase, eventually

from helpers import await_ready, cli_json, cli_json_lines, leave_open, run, transactional


class Outages(BrokerTestCase):
    def test_transactional_offsets_are_sent_once_the_group_coordinator_returns(self):
        nodes = self.spawn_cluster(
            {
                "cores": 1,
                "min.insync.replicas": 1,
                "offsets.topic.replication.factor": 1,
                "offsets.topic.num.partitions": 1,
            },
            {},
        )
        await_ready(nodes)
        consumer = Consumer({"bootstrap.servers": nodes[0].address("PLAINTEXT"), "group.id": "g", "log_level": 0})
        self.addCleanup(consumer.close)
        consumer.committed([TopicPartition("t", 0)], 60)
        node_id = cli_json(nodes[0], "topic describe __consumer_offsets")["partitions"][0]["leader"]
        coordinator, other = nodes[node_id - 1], nodes[node_id % 3]
        # The producer uses the coordinator's node for nothing else, so it does not notice when the node
        # returns.
        admin = AdminClient({"bootstrap.servers": other.address("PLAINTEXT"), "log_level": 0})
        admin.create_topics([NewTopic("t", 1, replica_assignment=[[node_id % 3 + 1]])])["t"].result()
        offsets = ([TopicPartition("t", 0, 1)], consumer.consumer_group_metadata())
        # One producer has cached the coordinator, and the other has never looked it up.
        old = leave_open(transactional(other, "old"), "t", "a")
        old.send_offsets_to_transaction(*offsets)
        coordinator.broker.kill()
        producers = [old, leave_open(transactional(other, "new"), "t", "a")]
        # Use threads, because librdkafka ignores the timeout of this call (librdkafka issue 5456).
        senders = [
            threading.Thread(target=item.send_offsets_to_transaction, args=offsets, daemon=True) for item in producers
        ]
        for sender in senders:
            sender.start()
        # Wait until librdkafka has used up its three coordinator lookups.
        time.sleep(2)
        coordinator.broker.start()
        for sender, producer in zip(senders, producers):
            sender.join(30)
            self.assertFalse(sender.is_alive(), "the producer did not retry the coordinator lookup")
            producer.commit_transaction(60)
        self.assertEqual(consumer.committed([TopicPartition("t", 0)], 60)[0].offset, 1)

    def test_members_without_partitions_survive_a_coordinator_crash(self):
        first, _, third = nodes = self.spawn_cluster({"cores": 1, "min.insync.replicas": 1}, {})
        await_ready(nodes)
        admin = AdminClient({"bootstrap.servers": first.address("PLAINTEXT"), "log_level": 0})
        assignments = {"__consumer_offsets": [[3]], "__transaction_state": [[1]], "t": [[1]]}
        for future in admin.create_topics(
            [NewTopic(name, 1, replica_assignment=item) for name, item in assignments.items()]
        ).values():
            future.result()
        # kcat exits when all its connections are closed.
        members = [
            subprocess.Popen(
                ["kcat", "-q", "-b", first.address("PLAINTEXT"), "-G", "g", "t"], stderr=subprocess.DEVNULL
            )
            for _ in range(4)
        ]
        for member in members:
            self.addCleanup(member.kill)
        # The coordinator of the new topic may not be available yet.
        eventually(lambda: len(admin.describe_consumer_groups(["g"])["g"].result().members) == 4, tolerate=KafkaException)
        third.broker.kill()
        time.sleep(12)
        self.assertEqual([member.poll() for member in members], [None] * 4)

    def test_leader_epoch_increases_after_a_leaderless_period(self):
        first, second, third = nodes = self.spawn_cluster({"cores": 1, "min.insync.replicas": 1}, {})
        await_ready(nodes)
        admin = AdminClient({"bootstrap.servers": first.address("PLAINTEXT"), "log_level": 0})
        admin.create_topics([NewTopic("t", 1, replica_assignment=[[2, 3]])])["t"].result()

        def partition_state():
            return cli_json(first, "topic describe t")["partitions"][0]

        third.broker.kill()
        eventually(lambda: partition_state()["in_sync"] == [2])
        second.broker.kill()
        third.broker.start()
        eventually(lambda: partition_state()["leader"] is None)
        leaderless_epoch = partition_state()["epoch"]
        second.broker.start()
        eventually(lambda: partition_state()["leader"] == 2)
        self.assertGreater(partition_state()["epoch"], leaderless_epoch)

    def test_transactions_complete_when_one_of_three_disks_is_full(self):
        disk = small_disk(self)
        first, *_ = nodes = self.spawn_cluster({"cores": 1, "commit.log.bytes": 32 << 20}, {"log.dirs": disk / "data"})
        await_ready(nodes)
        settings = {"bootstrap.servers": first.address("PLAINTEXT"), "log_level": 0}
        admin, filler = AdminClient(settings), Producer(settings | {"retries": 0})
        assignments = {
            "__transaction_state": [[3, 1, 2]],
            "trimmed": [[3, 1, 2]],
            "wide": [[1, 2]] * 100,
            "filled": [[3]],
        }
        for future in admin.create_topics(
            [NewTopic(name, len(item), replica_assignment=item) for name, item in assignments.items()]
        ).values():
            future.result()
        cli_json_lines(first, "topic alter trimmed -c max.message.bytes=1000")
        cli_json_lines(first, "produce trimmed", "a")
        cli_json_lines(first, "topic trim trimmed --before end --yes")
        # The record is too large, so the partition joins the transaction without receiving data.
        leave_open(transactional(first, "empty"), "trimmed", "x" * 2000)
        wide = transactional(first, "wide")
        for is_last in [False] * 60 + [True]:
            wide.begin_transaction()
            for index in range(100):
                wide.produce("wide", "x", partition=index)
            (wide.flush if is_last else wide.commit_transaction)(60)
        run("fallocate", "-l", str(shutil.disk_usage(disk).free - (20 << 20)), disk / "filler")
        errors = []
        eventually(
            lambda: (
                filler.produce("filled", "x" * 500_000, on_delivery=lambda error, _: errors.append(error))
                or filler.flush(60)
                or any(errors)
            )
        )
        with self.subTest("the coordinator is due to write a snapshot"):
            wide.commit_transaction(30)
        with self.subTest("the leader receives only a transaction marker"):
            transactional(first, "empty")

    def test_two_nodes_can_be_decommissioned_concurrently(self):
        *_, third = nodes = self.spawn_cluster(
            {"cores": 1, "min.insync.replicas": 1, "default.replication.factor": 1}, {}
        )
        await_ready(nodes)
        cli_json_lines(third, "topic create t -p 30")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node_id: third.cli("cluster", "remove", node_id), (1, 2)))
        for node in nodes[:2]:
            node.broker.wipe()
        self.assertEqual({item["leader"] for item in cli_json(third, "topic describe t")["partitions"]}, {3})
