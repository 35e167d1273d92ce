"""Backups of a broker under load, restored and read."""

import os
import shutil
import subprocess
import tempfile
import time

from bed import BINARY, WORK, Case, Node, command, eventually
from confluent_kafka import Consumer, Producer, TopicPartition
from traffic import Repeated, await_ready, transactional, value, values

PARTITIONS = 4
SMALL = {"commit.log.bytes": 32 << 20, "log.segment.bytes": 1 << 20, "log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200}


def text(number):
    return f"{number:08}" * 128


class Backups(Case):
    def load(self, node):
        """Each step of each begins when the one before is acknowledged, by whatever shard."""
        for topic in ("chain", "whole", "short -c retention.bytes=2000000", "compact -c cleanup.policy=compact"):
            values(node, f"topic create {topic} -p {PARTITIONS}")
        server = {"bootstrap.servers": node.at("PLAINTEXT"), "log_level": 0}
        plain, bulk, within = Producer(server | {"linger.ms": 0}), Producer(server), transactional(node, "t")
        group = Consumer(server | {"group.id": "g"}).consumer_group_metadata()

        def link(number):
            plain.produce("chain", text(number), partition=number % PARTITIONS)
            assert plain.flush(60) == 0

        def transact(number):
            within.begin_transaction()
            for partition in range(PARTITIONS):
                within.produce("whole", text(number), partition=partition)
            within.send_offsets_to_transaction([TopicPartition("chain", 0, number + 1)], group, 60)
            within.commit_transaction(60)

        def churn(number):
            for topic in ("short", "compact", f"passing-{number}"):
                for key in range(8):
                    bulk.produce(topic, text(number) * 100, str(key))
            assert bulk.flush(60) == 0
            values(node, f"topic delete passing-{number}")

        return Repeated(self, link, 0.001), Repeated(self, transact), Repeated(self, churn, 0.05)

    def check(self, backup, links, transactions):
        node = Node(SMALL)
        self.addCleanup(node.end)
        self.assertEqual(command("backup", "restore", backup, "--data", node.broker.data)[0], 0)
        node.broker.spawn()
        await_ready([node])
        # As its next producer would: what was open is aborted.
        transactional(node, "t")
        found = sorted(node.do("consume", "chain", "--exit").split())
        self.assertTrue(len(found) >= links and found == [text(number) for number in range(len(found))], "no link without the one before")
        position = value(node, "group describe g")["partitions"][0]["position"]
        found = sorted(node.do("consume", "whole", "--exit", "--committed").split())
        self.assertTrue(position >= transactions and found == sorted([text(number) for number in range(position)] * PARTITIONS), "all or nothing")
        for topic in node.do("topic", "list").split():
            values(node, f"produce {topic} --key k", "more")
            self.assertIn("more", node.do("consume", topic, "--exit"))
        self.assertEqual((value(node, "status")["problems"], value(node, "user list")[0]["user"]), ([], "ann"))
        node.broker.stop()
        shutil.rmtree(backup)
        shutil.rmtree(node.broker.data)

    def test_a_backup_is_of_one_moment_and_has_all_that_was_acknowledged_before(self):
        node = self.started(SMALL | {"commit.log.dir": WORK / "rings"})
        loads, made = self.load(node), []
        for number in range(int(os.environ.get("BACKUPS", 3))):
            before = [each.done for each in loads]
            eventually(lambda: all(each.done > was for each, was in zip(loads, before)))
            made.append((WORK / f"backup-{number}", loads[0].done, loads[1].done))
            code, said = command("backup", "create", made[-1][0], "--data", node.broker.data)
            self.assertEqual(code, 0, said)
        for each in loads:
            each.end()
        print(*(line for line in node.said().splitlines() if "held still" in line), sep="\n")
        for each in made:
            self.check(*each)

    def test_nothing_is_written_over_and_no_broker_starts_on_what_is_damaged(self):
        node, backup = self.started(SMALL), WORK / "damaged"
        values(node, "produce t", "a")
        data = ["--data", node.broker.data]
        self.assertEqual([command("backup", *words)[0] for words in (["create", backup, *data], ["check", backup])], [0, 0])
        for verb in ("create", "restore"):
            self.assertIn("not empty", command("backup", verb, backup, *data)[1])
        with open(next(backup.glob("files/topics/t-0*/*.log")), "r+b") as segment:
            segment.write(b"x")
        for words in (["check", backup], ["restore", backup, "--data", "half"]):
            self.assertIn(".log is not as it was written", command("backup", *words)[1])
        code, said = command("--data", "half", "--listen", "127.0.0.1:0", "--set", "admin.listener=none", "--set", "storage.volatile=true")
        self.assertTrue(code != 0 and "format" in said, said)

    def test_what_no_start_would_take_is_not_called_a_backup(self):
        node = self.started(SMALL)
        values(node, "produce needle", "a")
        data = node.broker.data
        self.assertEqual(command("backup", "create", "sound", "--data", data)[0], 0)
        for files, damaged in (("metadata/*.log", lambda was: was.replace(b"needle", b"noodle")), ("topics/needle*/*.log", lambda was: was[:9])):
            path = next(data.glob(files))
            path.write_bytes(damaged(was := path.read_bytes()))
            code, said = command("backup", "create", "unsound", "--data", data)
            self.assertEqual((code, path.name in said, os.listdir(WORK / "unsound")), (1, True, []), said)
            path.write_bytes(was)

    def test_what_root_restores_into_new_folders_is_read_by_the_owner_of_the_one_above(self):
        node, home = self.started(SMALL), tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, home)
        os.chown(home, 9092, 9092)
        self.assertEqual(command("backup", "create", "deep", "--data", node.broker.data)[0], 0)
        subprocess.run([BINARY, "backup", "restore", WORK / "deep", "--data", f"{home}/new/newer/data"], check=True, capture_output=True, umask=0o077)
        found = subprocess.run(["find", "new/newer/data", "!", "-writable"], user=9092, group=9092, cwd=home, capture_output=True)
        self.assertEqual(found.stdout + found.stderr, b"")

    def test_damage_that_is_trimmed_away_hinders_no_backup(self):
        node = self.started(SMALL)
        values(node, "topic create t -p 1")
        values(node, "produce t", "\n".join(["x" * 100_000] * 40))
        node.broker.stop()
        node.broker.start()
        # The second time the kernel sends it.
        node.do("consume", "t", "--exit")
        os.truncate(min(node.broker.data.glob("topics/t-0*/*.log")), 50_000)
        with subprocess.Popen([BINARY, "consume", "t", "-s", node.at("PLAINTEXT")], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as reader:
            time.sleep(1)
            reader.kill()
        values(node, "topic trim t --before 25 --yes")
        code, said = command("backup", "create", "trimmed", "--data", node.broker.data)
        self.assertEqual(code, 0, said)
