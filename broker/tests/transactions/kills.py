"""Copiers move numbered records from one topic to another, with their positions in the same transaction. In each round a copier or a
node is killed or paused. A reader of what is committed, meanwhile and afterwards, must get each record once; and nothing may stay open."""

import argparse
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time

from comparing.brokers import Corelane
from comparing.peers import packages
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

TARGET = pathlib.Path(os.environ["TARGET"])
BINARY = os.environ.pop("CORELANE_BIN", TARGET / "release/corelane")
COPIERS, OUT = 3, 4
# Records that wait for each copier, so that it is at work whenever something happens.
AHEAD = 300


class Reader:
    def __init__(self, settings):
        self.consumer = Consumer(settings | {"group.id": "reader", "enable.auto.commit": False, "isolation.level": "read_committed", "check.crcs": True})
        self.consumer.assign([TopicPartition("out", index, 0) for index in range(OUT)])
        self.seen = [set() for _ in range(COPIERS)]

    def read(self):
        for each in self.consumer.consume(10_000, 0.05):
            if not each.error():
                copier, number = map(int, each.value().split())
                assert number not in self.seen[copier], f"{each.value()} comes again, at {each.offset()} of out-{each.partition()}"
                self.seen[copier].add(number)
        return [len(each) for each in self.seen]


class World:
    def __init__(self, arguments, work):
        ports = [arguments.port + 10 * index for index in range(arguments.nodes)]
        self.servers, self.work, self.has_java = ",".join(f"127.0.0.1:{port}" for port in ports), work, arguments.java
        options = ["--cores", "2", "--set", "storage.volatile=true", *(["--cluster", self.servers] if len(ports) > 1 else [])]
        self.nodes, self.copiers = [Corelane(work, port, BINARY, options) for port in ports], {}
        self.settings = {"bootstrap.servers": self.servers, "reconnect.backoff.max.ms": 300, "log_level": 2}
        self.written, self.gave_up = [0] * COPIERS, 0

    def start(self):
        for step in (Corelane.spawn, Corelane.wait):
            for node in self.nodes:
                step(node)
        admin = AdminClient(self.settings)
        for made in admin.create_topics([NewTopic("in", COPIERS), NewTopic("out", OUT)]).values():
            made.result()
        self.producer, self.reader = Producer(self.settings | {"enable.idempotence": True, "message.timeout.ms": 0}), Reader(self.settings)
        for index in range(COPIERS):
            self.start_copier(index)

    def start_copier(self, index):
        command = [sys.executable, "copier.py", self.servers, str(index)]
        if self.has_java and index == 0:
            jars = packages.maven(TARGET / "programs/copier", ["org.apache.kafka:kafka-tools:4.3.1"])
            command = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{jars}/*", "org.apache.kafka.tools.TransactionalMessageCopier"]
            command += f"--broker-list {self.servers} --input-topic in --input-partition 0 --output-topic out --consumer-group copier-0".split()
            command += "--transactional-id copier-0 --transaction-size 10 --enable-random-aborts".split()
        with open(self.work / f"copier-{index}.log", "ab") as log:
            self.copiers[index] = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log)

    def work_until(self, what, is_done, ahead=AHEAD):
        end = time.monotonic() + 120
        while not is_done(counts := self.reader.read()):
            assert time.monotonic() < end, f"{what}: {counts} of {self.written} are copied"
            assert all(node.process is None or node.process.poll() is None for node in self.nodes), "a node has ended"
            # Else reports of deliveries fill its queue.
            self.producer.poll(0)
            for index, count in enumerate(counts):
                while self.written[index] < count + ahead:
                    self.producer.produce("in", f"{index} {self.written[index]}", str(self.written[index]), index)
                    self.written[index] += 1
                # Kafka's ends when it has what there was at its start.
                if (code := self.copiers[index].poll()) is not None:
                    self.gave_up += code != 0
                    self.start_copier(index)

    def work_for(self, seconds):
        end = time.monotonic() + seconds
        self.work_until("time passes", lambda _: time.monotonic() > end)

    def round(self):
        before = self.reader.read()
        self.work_until("all copiers go on", lambda counts: all(now > then for now, then in zip(counts, before)))
        self.work_for(random.random() / 3)
        index, node, trouble = random.randrange(COPIERS), random.choice(self.nodes), random.choice(["copier", "kill", "kill", "all", "pause"])
        if trouble in ("copier", "all"):
            self.copiers[index].kill()
            self.copiers[index].wait()
            self.start_copier(index)
        if trouble == "pause":
            node.process.send_signal(signal.SIGSTOP)
            self.work_for(random.random() * 3)
            node.process.send_signal(signal.SIGCONT)
        elif trouble != "copier":
            victims = self.nodes if trouble == "all" else [node]
            for each in victims:
                each.kill9()
            self.work_for(random.random())
            for each in victims:
                each.wait_for_port()
                each.spawn()

    def judge(self):
        for self.reader in (self.reader, Reader(self.settings)):
            self.work_until("all is copied", lambda counts: counts == self.written, ahead=0)
        # Only behind all that was ever open.
        for index in range(OUT):
            self.producer.produce("out", f"0 {-1 - index}", partition=index)
        self.written[0] += OUT
        self.work_until("nothing is open", lambda counts: counts == self.written, ahead=0)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--port", type=int, default=19892)
    parser.add_argument("--java", action="store_true", help="one copier is Kafka's own, which speaks the second protocol")
    arguments, work = parser.parse_args(), pathlib.Path(tempfile.mkdtemp(prefix="transactions-"))
    print(f"seed {arguments.seed}; logs stay in {work} if this fails", flush=True)
    random.seed(arguments.seed)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    world = World(arguments, work)
    try:
        world.start()
        for _ in range(arguments.rounds):
            world.round()
        world.judge()
    finally:
        for copier in world.copiers.values():
            copier.kill()
        for node in world.nodes:
            node.kill9()
    assert not world.gave_up, f"all came once, but copiers gave up {world.gave_up} times"
    print(f"{arguments.rounds} rounds on {arguments.nodes} nodes: each of {sum(world.written)} records came once")
    shutil.rmtree(work)


main()
