"""Outages that the rounds of transactions/kills.py meet once in hundreds, or never."""

import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from bed import Case, eventually
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from traffic import await_ready, leave_open, run, small_disk, transactional, value, values


class Outages(Case):
    def test_positions_are_sent_when_their_group_has_a_coordinator_again(self):
        nodes = self.three({"cores": 1, "min.insync.replicas": 1, "offsets.topic.replication.factor": 1, "offsets.topic.num.partitions": 1}, {})
        await_ready(nodes)
        consumer = Consumer({"bootstrap.servers": nodes[0].at("PLAINTEXT"), "group.id": "g", "log_level": 0})
        self.addCleanup(consumer.close)
        consumer.committed([TopicPartition("t", 0)], 60)
        number = value(nodes[0], "topic describe __consumer_offsets")["partitions"][0]["leader"]
        coordinator, other = nodes[number - 1], nodes[number % 3]
        # The producer needs that node for nothing else, and so does not see it come back.
        admin = AdminClient({"bootstrap.servers": other.at("PLAINTEXT"), "log_level": 0})
        admin.create_topics([NewTopic("t", 1, replica_assignment=[[number % 3 + 1]])])["t"].result()
        positions = ([TopicPartition("t", 0, 1)], consumer.consumer_group_metadata())
        # One remembers the coordinator, the other has never known it.
        old = leave_open(transactional(other, "old"), "t", "a")
        old.send_offsets_to_transaction(*positions)
        coordinator.broker.kill9()
        producers = [old, leave_open(transactional(other, "new"), "t", "a")]
        # It heeds no time-out there (its issue 5456).
        senders = [threading.Thread(target=each.send_offsets_to_transaction, args=positions, daemon=True) for each in producers]
        for sender in senders:
            sender.start()
        # Longer than its three questions take.
        time.sleep(2)
        coordinator.broker.start()
        for sender, producer in zip(senders, producers):
            sender.join(30)
            self.assertFalse(sender.is_alive(), "it does not ask again")
            producer.commit_transaction(60)
        self.assertEqual(consumer.committed([TopicPartition("t", 0)], 60)[0].offset, 1)

    def test_members_without_partitions_outlive_their_coordinator(self):
        first, _, third = nodes = self.three({"cores": 1, "min.insync.replicas": 1}, {})
        await_ready(nodes)
        admin = AdminClient({"bootstrap.servers": first.at("PLAINTEXT"), "log_level": 0})
        places = {"__consumer_offsets": [[3]], "__transaction_state": [[1]], "t": [[1]]}
        for made in admin.create_topics([NewTopic(name, 1, replica_assignment=each) for name, each in places.items()]).values():
            made.result()
        # It ends when all its connections are closed.
        members = [subprocess.Popen(["kcat", "-q", "-b", first.at("PLAINTEXT"), "-G", "g", "t"], stderr=subprocess.DEVNULL) for _ in range(4)]
        for member in members:
            self.addCleanup(member.kill)
        eventually(lambda: len(admin.describe_consumer_groups(["g"])["g"].result().members) == 4)
        third.broker.kill9()
        time.sleep(12)
        self.assertEqual([member.poll() for member in members], [None] * 4)

    def test_a_leader_comes_with_a_higher_epoch_than_was_told_without_one(self):
        first, second, third = nodes = self.three({"cores": 1, "min.insync.replicas": 1}, {})
        await_ready(nodes)
        admin = AdminClient({"bootstrap.servers": first.at("PLAINTEXT"), "log_level": 0})
        admin.create_topics([NewTopic("t", 1, replica_assignment=[[2, 3]])])["t"].result()

        def told():
            return value(first, "topic describe t")["partitions"][0]

        third.broker.kill9()
        eventually(lambda: told()["in_sync"] == [2])
        second.broker.kill9()
        third.broker.start()
        eventually(lambda: told()["leader"] is None)
        without = told()["epoch"]
        second.broker.start()
        eventually(lambda: told()["leader"] == 2)
        self.assertGreater(told()["epoch"], without)

    def test_transactions_end_when_one_disk_of_three_fills(self):
        disk = small_disk(self)
        first, *_ = nodes = self.three({"cores": 1, "commit.log.bytes": 32 << 20}, {"log.dirs": disk / "data"})
        await_ready(nodes)
        settings = {"bootstrap.servers": first.at("PLAINTEXT"), "log_level": 0}
        admin, filler = AdminClient(settings), Producer(settings | {"retries": 0})
        places = {"__transaction_state": [[3, 1, 2]], "trimmed": [[3, 1, 2]], "wide": [[1, 2]] * 100, "filled": [[3]]}
        for made in admin.create_topics([NewTopic(name, len(each), replica_assignment=each) for name, each in places.items()]).values():
            made.result()
        values(first, "topic alter trimmed -c max.message.bytes=1000")
        values(first, "produce trimmed", "a")
        values(first, "topic trim trimmed --before end --yes")
        # Its partition is added, and gets no record.
        leave_open(transactional(first, "empty"), "trimmed", "x" * 2000)
        wide = transactional(first, "wide")
        for is_last in [False] * 60 + [True]:
            wide.begin_transaction()
            for index in range(100):
                wide.produce("wide", "x", partition=index)
            (wide.flush if is_last else wide.commit_transaction)(60)
        run("fallocate", "-l", str(shutil.disk_usage(disk).free - (20 << 20)), disk / "filler")
        refused = []
        eventually(lambda: filler.produce("filled", "x" * 500_000, on_delivery=lambda error, _: refused.append(error)) or filler.flush(60) or any(refused))
        with self.subTest("a snapshot has become due"):
            wide.commit_transaction(30)
        with self.subTest("a marker is all that comes to the leader"):
            transactional(first, "empty")

    def test_two_nodes_are_removed_at_once(self):
        *_, third = nodes = self.three({"cores": 1, "min.insync.replicas": 1, "default.replication.factor": 1}, {})
        await_ready(nodes)
        values(third, "topic create t -p 30")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda number: third.do("cluster", "remove", number), (1, 2)))
        for node in nodes[:2]:
            node.broker.wipe()
        self.assertEqual({each["leader"] for each in value(third, "topic describe t")["partitions"]}, {3})
