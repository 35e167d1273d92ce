"""Takes backups of a broker under load, restores them and verifies their contents."""

import os
import shutil
import subprocess
import tempfile
import time

from confluent_kafka import Consumer, Producer, TopicPartition

from testkit.environment import BINARY, WORK
from testkit.security import BrokerTestCase, Node, eventually, run_cli

from helpers import BackgroundLoop, await_ready, cli_json, cli_json_lines, transactional

PARTITIONS = 4
SMALL = {
    "commit.log.bytes": 32 << 20,
    "log.segment.bytes": 1 << 20,
    "log.retention.check.interval.ms": 200,
    "log.cleaner.backoff.ms": 200,
}


def payload(number):
    return f"{number:08}" * 128


class Backups(BrokerTestCase):
    def start_load(self, node):
        """Starts three background workloads: a chain of writes, transactions, and topic churn.

        Each write of the chain is sent after the previous one is acknowledged, and goes to the next
        partition. A point-in-time backup therefore contains a prefix of the chain, whichever shards own the
        partitions.
        """
        for topic in ("chain", "whole", "short -c retention.bytes=2000000", "compact -c cleanup.policy=compact"):
            cli_json_lines(node, f"topic create {topic} -p {PARTITIONS}")
        server = {"bootstrap.servers": node.address("PLAINTEXT"), "log_level": 0}
        plain, bulk, txn_producer = Producer(server | {"linger.ms": 0}), Producer(server), transactional(node, "t")
        group = Consumer(server | {"group.id": "g"}).consumer_group_metadata()

        def link(number):
            plain.produce("chain", payload(number), partition=number % PARTITIONS)
            assert plain.flush(60) == 0

        def transact(number):
            txn_producer.begin_transaction()
            for partition in range(PARTITIONS):
                txn_producer.produce("whole", payload(number), partition=partition)
            txn_producer.send_offsets_to_transaction([TopicPartition("chain", 0, number + 1)], group, 60)
            txn_producer.commit_transaction(60)

        def churn(number):
            for topic in ("short", "compact", f"passing-{number}"):
                for key in range(8):
                    bulk.produce(topic, payload(number) * 100, str(key))
            assert bulk.flush(60) == 0
            cli_json_lines(node, f"topic delete passing-{number}")

        return BackgroundLoop(self, link, 0.001), BackgroundLoop(self, transact), BackgroundLoop(self, churn, 0.05)

    def restore_and_verify(self, backup, links, transactions):
        node = Node(SMALL)
        self.addCleanup(node.destroy)
        self.assertEqual(run_cli("backup", "restore", backup, "--data", node.broker.data)[0], 0)
        node.broker.spawn()
        await_ready([node])
        # Initializing the transactional ID aborts any transaction that was open at the time of the backup.
        transactional(node, "t")
        found = sorted(node.cli("consume", "chain", "--exit").split())
        self.assertTrue(
            len(found) >= links and found == [payload(number) for number in range(len(found))],
            "the chain has a gap or lacks acknowledged writes",
        )
        committed = cli_json(node, "group describe g")["partitions"][0]["position"]
        found = sorted(node.cli("consume", "whole", "--exit", "--committed").split())
        self.assertTrue(
            committed >= transactions
            and found == sorted([payload(number) for number in range(committed)] * PARTITIONS),
            "transactions were not restored atomically",
        )
        for topic in node.cli("topic", "list").split():
            cli_json_lines(node, f"produce {topic} --key k", "more")
            self.assertIn("more", node.cli("consume", topic, "--exit"))
        self.assertEqual((cli_json(node, "status")["problems"], cli_json(node, "user list")[0]["user"]), ([], "ann"))
        node.broker.stop()
        shutil.rmtree(backup)
        shutil.rmtree(node.broker.data)

    def test_backup_is_point_in_time_and_contains_all_acknowledged_writes(self):
        node = self.start_node(SMALL | {"commit.log.dir": WORK / "rings"})
        loads, backups = self.start_load(node), []
        for number in range(int(os.environ.get("BACKUPS", 3))):
            before = [item.done for item in loads]
            eventually(lambda: all(item.done > previous for item, previous in zip(loads, before)))
            backups.append((WORK / f"backup-{number}", loads[0].done, loads[1].done))
            code, output = run_cli("backup", "create", backups[-1][0], "--data", node.broker.data)
            self.assertEqual(code, 0, output)
        for item in loads:
            item.stop()
        print(*(line for line in node.log_text().splitlines() if "froze storage" in line), sep="\n")
        for item in backups:
            self.restore_and_verify(*item)

    def test_backup_never_overwrites_and_a_corrupt_restore_does_not_start(self):
        node, backup = self.start_node(SMALL), WORK / "damaged"
        cli_json_lines(node, "produce t", "a")
        data = ["--data", node.broker.data]
        self.assertEqual(
            [run_cli("backup", *args)[0] for args in (["create", backup, *data], ["check", backup])], [0, 0]
        )
        for verb in ("create", "restore"):
            self.assertIn("not empty", run_cli("backup", verb, backup, *data)[1])
        with open(next(backup.glob("files/topics/t-0*/*.log")), "r+b") as segment:
            segment.write(b"x")
        for args in (["check", backup], ["restore", backup, "--data", "half"]):
            self.assertIn(".log is corrupt", run_cli("backup", *args)[1])
        code, output = run_cli(
            "--data",
            "half",
            "--listen",
            "127.0.0.1:0",
            "--set",
            "admin.listener=none",
            "--set",
            "storage.volatile=true",
        )
        self.assertTrue(code != 0 and "format" in output, output)

    def test_many_small_files_are_restored(self):
        node, restored, keys = self.start_node(SMALL), WORK / "restored", [f"{key}" for key in range(300)]
        cli_json_lines(node, "topic create t -p 80")
        cli_json_lines(node, "produce t -K :", "\n".join(f"{key}:{key}" for key in keys))
        self.assertEqual(run_cli("backup", "create", "many", "--data", node.broker.data)[0], 0)
        self.assertEqual(run_cli("backup", "restore", "many", "--data", restored)[0], 0)
        node.broker.stop()
        shutil.rmtree(node.broker.data)
        restored.rename(node.broker.data)
        node.broker.start()
        self.assertCountEqual(node.cli("consume", "t", "--exit").split(), keys)

    def test_backup_of_a_corrupt_data_directory_fails(self):
        node = self.start_node(SMALL)
        cli_json_lines(node, "produce needle", "a")
        data = node.broker.data
        self.assertEqual(run_cli("backup", "create", "healthy", "--data", data)[0], 0)
        for files, corrupt in (
            ("metadata/*.log", lambda previous: previous.replace(b"needle", b"noodle")),
            ("topics/needle*/*.log", lambda previous: previous[:9]),
        ):
            path = next(data.glob(files))
            path.write_bytes(corrupt(previous := path.read_bytes()))
            code, output = run_cli("backup", "create", "corrupt", "--data", data)
            self.assertEqual((code, path.name in output, os.listdir(WORK / "corrupt")), (1, True, []), output)
            path.write_bytes(previous)

    def test_restore_as_root_gives_new_directories_the_parents_owner(self):
        node, home = self.start_node(SMALL), tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, home)
        os.chown(home, 9092, 9092)
        self.assertEqual(run_cli("backup", "create", "deep", "--data", node.broker.data)[0], 0)
        subprocess.run(
            [BINARY, "backup", "restore", WORK / "deep", "--data", f"{home}/new/newer/data"],
            check=True,
            capture_output=True,
            umask=0o077,
        )
        found = subprocess.run(
            ["find", "new/newer/data", "!", "-writable"], user=9092, group=9092, cwd=home, capture_output=True
        )
        self.assertEqual(found.stdout + found.stderr, b"")

    def test_backup_succeeds_after_a_corrupt_segment_is_trimmed(self):
        node = self.start_node(SMALL)
        cli_json_lines(node, "topic create t -p 1")
        cli_json_lines(node, "produce t", "\n".join(["x" * 100_000] * 40))
        node.broker.stop()
        node.broker.start()
        # Read the segment once, so that the next read uses the zero-copy path.
        node.cli("consume", "t", "--exit")
        os.truncate(min(node.broker.data.glob("topics/t-0*/*.log")), 50_000)
        with subprocess.Popen(
            [BINARY, "consume", "t", "-s", node.address("PLAINTEXT")],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        ) as reader:
            time.sleep(1)
            reader.kill()
        cli_json_lines(node, "topic trim t --before 25 --yes")
        code, output = run_cli("backup", "create", "trimmed", "--data", node.broker.data)
        self.assertEqual(code, 0, output)
