"""Verifies exactly-once processing while clients and nodes fail.

Copiers move numbered records from one topic to another and commit their offsets in the same transaction. Each
round kills a copier, or kills or pauses nodes. A read_committed consumer must see every record exactly once,
both during and after the run, and no transaction may remain open.
"""

import argparse
import pathlib
import random
import shutil
import subprocess
import sys
import tempfile
import time

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from testkit.environment import NODES
from testkit.ports import free_port
from testkit.servers import JAVA, Corelane, form_cluster, kafka_distribution, start_all

COPIERS, OUTPUT_PARTITIONS = 3, 4
# Records kept waiting for each copier, so that it is busy whenever a fault is injected.
BACKLOG = 300


class Reader:
    def __init__(self, settings):
        self.consumer = Consumer(
            settings
            | {
                "group.id": "reader",
                "enable.auto.commit": False,
                "isolation.level": "read_committed",
                "check.crcs": True,
            }
        )
        self.consumer.assign([TopicPartition("out", index, 0) for index in range(OUTPUT_PARTITIONS)])
        self.seen = [set() for _ in range(COPIERS)]

    def read(self):
        """Consumes the available records and returns the number seen so far from each copier."""
        for record in self.consumer.consume(10_000, 0.05):
            if not record.error():
                copier, number = map(int, record.value().split())
                assert number not in self.seen[copier], (
                    f"duplicate record {record.value()} at offset {record.offset()} of out-{record.partition()}"
                )
                self.seen[copier].add(number)
        return [len(numbers) for numbers in self.seen]


class Scenario:
    def __init__(self, arguments, work):
        settings = {"cores": 2, "storage.volatile": "true"}
        self.nodes = [Corelane(work, free_port(), settings=settings) for _ in range(arguments.nodes)]
        self.servers, self.work, self.has_java, self.copiers = form_cluster(self.nodes), work, arguments.java, {}
        self.settings = {"bootstrap.servers": self.servers, "reconnect.backoff.max.ms": 300, "log_level": 2}
        self.written, self.copier_failures = [0] * COPIERS, 0

    def start(self):
        start_all(self.nodes)
        admin = AdminClient(self.settings)
        for future in admin.create_topics([NewTopic("in", COPIERS), NewTopic("out", OUTPUT_PARTITIONS)]).values():
            future.result()
        self.producer, self.reader = (
            Producer(self.settings | {"enable.idempotence": True, "message.timeout.ms": 0}),
            Reader(self.settings),
        )
        for index in range(COPIERS):
            self.start_copier(index)

    def start_copier(self, index):
        command = [sys.executable, "copier.py", self.servers, str(index)]
        if self.has_java and index == 0:
            command = [*JAVA, "-cp", f"{kafka_distribution()}/*", "org.apache.kafka.tools.TransactionalMessageCopier"]
            command += f"--broker-list {self.servers} --input-topic in --input-partition 0 --output-topic out --consumer-group copier-0".split()
            command += "--transactional-id copier-0 --transaction-size 10 --enable-random-aborts".split()
        with open(self.work / f"copier-{index}.log", "ab") as log:
            self.copiers[index] = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log)

    def run_until(self, goal, is_done, backlog=BACKLOG):
        deadline = time.monotonic() + 120
        while not is_done(counts := self.reader.read()):
            assert time.monotonic() < deadline, f"timed out waiting until {goal}: copied {counts} of {self.written}"
            for node in self.nodes:
                node.check_alive()
            # Serve delivery reports, which would otherwise fill the producer's queue.
            self.producer.poll(0)
            for index, count in enumerate(counts):
                while self.written[index] < count + backlog:
                    self.producer.produce("in", f"{index} {self.written[index]}", str(self.written[index]), index)
                    self.written[index] += 1
                # Kafka's copier exits once it has copied the records that existed when it started.
                if (code := self.copiers[index].poll()) is not None:
                    self.copier_failures += code != 0
                    self.start_copier(index)

    def run_for(self, seconds):
        deadline = time.monotonic() + seconds
        self.run_until("the delay has elapsed", lambda _: time.monotonic() > deadline)

    def round(self):
        before = self.reader.read()
        self.run_until("all copiers make progress", lambda counts: all(now > then for now, then in zip(counts, before)))
        self.run_for(random.random() / 3)
        index, node, fault = (
            random.randrange(COPIERS),
            random.choice(self.nodes),
            random.choice(["copier", "kill", "kill", "all", "pause"]),
        )
        if fault in ("copier", "all"):
            self.copiers[index].kill()
            self.copiers[index].wait()
            self.start_copier(index)
        if fault == "pause":
            node.pause()
            self.run_for(random.random() * 3)
            node.resume()
        elif fault != "copier":
            victims = self.nodes if fault == "all" else [node]
            for victim in victims:
                victim.kill()
            self.run_for(random.random())
            for victim in victims:
                victim.wait_for_port()
                victim.spawn()

    def verify(self):
        for self.reader in (self.reader, Reader(self.settings)):
            self.run_until("all records are copied", lambda counts: counts == self.written, backlog=0)
        # These records become visible only after every earlier transaction has ended.
        for index in range(OUTPUT_PARTITIONS):
            self.producer.produce("out", f"0 {-1 - index}", partition=index)
        self.written[0] += OUTPUT_PARTITIONS
        self.run_until("no transaction is open", lambda counts: counts == self.written, backlog=0)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=NODES)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument(
        "--java",
        action="store_true",
        help="use Kafka's TransactionalMessageCopier (transaction protocol v2) as one copier",
    )
    arguments, work = parser.parse_args(), pathlib.Path(tempfile.mkdtemp(prefix="transactions-"))
    print(f"seed {arguments.seed}; on failure, logs are kept in {work}", flush=True)
    random.seed(arguments.seed)
    scenario = Scenario(arguments, work)
    try:
        scenario.start()
        for _ in range(arguments.rounds):
            scenario.round()
        scenario.verify()
    finally:
        for copier in scenario.copiers.values():
            copier.kill()
        for node in scenario.nodes:
            node.kill()
    assert not scenario.copier_failures, (
        f"every record arrived exactly once, but copiers failed {scenario.copier_failures} times"
    )
    print(
        f"{arguments.rounds} rounds on {arguments.nodes} nodes: each of {sum(scenario.written)} records arrived exactly once"
    )
    shutil.rmtree(work)


main()
