"""Kills three nodes and MinIO under load, and then reads a tiered topic from offset 0 with librdkafka and Java.

An idempotent and a transactional producer write throughout, and a consumer keeps rereading the topic. Every
acknowledged and committed record must be read once, at its offset and with its bytes, and no other record may be.
"""

import argparse
import concurrent.futures
import itertools
import logging
import os
import pathlib
import random
import shutil
import subprocess
import tempfile
import threading
import time
import zlib

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from testkit import minio, packages
from testkit.environment import BINARY, CACHE, log
from testkit.ports import free_port
from testkit.protocol import EARLIEST, EARLIEST_LOCAL, LATEST, ProtocolError
from testkit.servers import Corelane, form_cluster, start_all, wait_for_broker

TOPIC, PARTITIONS = "history", range(3)
KAFKA_STORAGE_ERROR = 56
TIMEOUT_SECONDS = 180
# Uploads, claims, local deletion and garbage collection all happen several times in each round.
SETTINGS = {
    "cores.pin": "false",
    "storage.volatile": "true",
    "commit.log.bytes": 8 << 20,
    "cluster.replace.lost.disk": "true",
    "transaction.state.log.num.partitions": 2,
    "offsets.topic.num.partitions": 2,
    "log.retention.check.interval.ms": 200,
    "remote.log.object.bytes": 256 << 10,
    "remote.log.manager.task.interval.ms": 100,
    "remote.log.claim.interval.ms": 300,
    "remote.log.delete.delay.ms": 2000,
    "remote.log.request.timeout.ms": 2000,
}
TOPIC_CONFIGS = [
    ("remote.storage.enable", "true"),
    ("local.retention.bytes", "1"),
    ("segment.bytes", "1048576"),
    ("min.insync.replicas", "2"),
]


class Node(Corelane):
    def is_ready(self):
        """Creates the tiered topic. An unreplicated probe topic would prevent a disk's replacement."""
        with self.client() as client:
            client.create_topic(TOPIC, len(PARTITIONS), TOPIC_CONFIGS, may_exist=True, replicas=3)
        return True


class Testbed:
    """The nodes and MinIO."""

    def __init__(self, args, work):
        self.minio = minio.Minio(work, free_port(), minio.find_or_install(CACHE))
        settings = SETTINGS | self.minio.broker_settings() | {"cores": args.cores}
        self.nodes = [Node(work, free_port(), settings=settings) for _ in range(3)]
        self.bootstrap = form_cluster(self.nodes)
        self.servers = [self.minio, *self.nodes]

    def kill_and_restart(self, servers, down_seconds):
        for server in servers:
            server.check_alive()
            server.kill()
        time.sleep(down_seconds)
        start_all(servers)

    def partitions(self):
        with self.nodes[0].client() as client:
            return client.partitions(TOPIC)

    def leader(self, partition):
        return self.nodes[self.partitions()[partition][0] - 1]

    def offsets(self, timestamp):
        def offset(partition):
            with self.leader(partition).client() as client:
                return client.offsets(TOPIC, [partition], timestamp)[0]

        return wait_for_broker(lambda: [offset(each) for each in PARTITIONS], "all partitions have leaders")

    def wait_for_local_start_above(self, offsets):
        def has_advanced():
            return all(start > offset for start, offset in zip(self.offsets(EARLIEST_LOCAL), offsets))

        wait_for_broker(has_advanced, f"the local logs start above {offsets}")

    def wait_for_full_isr(self):
        def is_full():
            return [len(isr) for _, _, isr in self.partitions()] == [3] * len(PARTITIONS)

        wait_for_broker(is_full, "all replicas are in sync")


def kill_leader(testbed):
    testbed.kill_and_restart([testbed.leader(random.choice(PARTITIONS))], random.uniform(0, 3))


def kill_minio(testbed):
    testbed.kill_and_restart([testbed.minio], random.uniform(0, 3))


def kill_everything(testbed):
    testbed.kill_and_restart(random.sample(testbed.servers, len(testbed.servers)), 0)


def kill_leader_while_minio_hangs(testbed):
    """Makes the requests of a dead leader take effect after another node has succeeded it."""
    testbed.minio.pause()
    time.sleep(1)
    kill_leader(testbed)
    testbed.minio.resume()


def erase_leader(testbed):
    node = testbed.leader(random.choice(PARTITIONS))
    node.wipe()
    start_all([node])


FAULTS = [kill_leader, kill_minio, kill_everything, kill_leader_while_minio_hangs, erase_leader]


class Clients:
    """The librdkafka clients. They describe a record as (partition, offset, key, checksum of the value)."""

    def __init__(self, bootstrap):
        self.config = {"bootstrap.servers": bootstrap, "reconnect.backoff.max.ms": 300, "logger": logging.getLogger()}
        self.stopping, self.committed, self.aborted = threading.Event(), [], 0

    def send(self, producer, name, reports):
        for number, partition in enumerate([*PARTITIONS] * 3):
            value = os.urandom(1500).hex()
            producer.produce(TOPIC, value, f"{name}-{number}", partition, lambda *report: reports.append(report))
        producer.poll(0)
        time.sleep(0.03)

    def record_committed(self, reports):
        for error, message in reports:
            assert error is None, error
            self.committed.append(describe(message))
        reports.clear()

    def produce(self):
        producer, reports = Producer({**self.config, "enable.idempotence": True}), []
        for number in itertools.takewhile(lambda _: not self.stopping.is_set(), itertools.count()):
            self.send(producer, f"plain-{number}", reports)
            self.record_committed(reports)
        assert producer.flush(TIMEOUT_SECONDS) == 0, "some records were never acknowledged"
        self.record_committed(reports)

    def produce_transactions(self):
        settings = {"transactional.id": "writer", "transaction.timeout.ms": 300_000, "compression.type": "zstd"}
        producer = Producer({**self.config, **settings})
        producer.init_transactions(TIMEOUT_SECONDS)
        for number in itertools.takewhile(lambda _: not self.stopping.is_set(), itertools.count()):
            reports = []
            producer.begin_transaction()
            try:
                for part in range(4):
                    self.send(producer, f"transaction-{number}-{part}", reports)
                producer.flush(TIMEOUT_SECONDS)
                if number % 3:
                    producer.commit_transaction(TIMEOUT_SECONDS)
                    self.record_committed(reports)
                    continue
            except KafkaException as error:
                if not error.args[0].txn_requires_abort() and error.args[0].code() != KafkaError._STATE:
                    raise
            producer.abort_transaction(TIMEOUT_SECONDS)
            self.aborted += len(reports)

    def dump(self):
        """Reads every partition from offset 0 to its end, and returns the records of each."""
        settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
        consumer = Consumer({**self.config, **settings, "auto.offset.reset": "error", "check.crcs": True})
        consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in PARTITIONS])
        logs, unfinished, progress = [[] for _ in PARTITIONS], set(PARTITIONS), time.monotonic()
        while unfinished:
            assert time.monotonic() - progress < TIMEOUT_SECONDS, f"stuck after {[log[-1:] for log in logs]}"
            for message in consumer.consume(1000, 0.1):
                if message.error():
                    assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                    unfinished.discard(message.partition())
                elif message.partition() in unfinished:
                    logs[message.partition()].append(describe(message))
                    progress = time.monotonic()
        consumer.close()
        return logs

    def reread(self):
        """Dumps the topic repeatedly. Returns the partition, length and hash of every log that it has read."""
        seen = []
        while not self.stopping.wait(3):
            seen += [(partition, len(log), hash(tuple(log))) for partition, log in enumerate(self.dump())]
        return seen


def describe(message):
    return message.partition(), message.offset(), message.key().decode(), zlib.crc32(message.value())


def in_background(function):
    """Runs `function` on a thread that does not keep a failed test from exiting, and returns its future."""
    future = concurrent.futures.Future()

    def run():
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def dump_with_java(bootstrap):
    jars = packages.kafka_jars("kafka-clients")
    java = ["java", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{jars}/*"]
    output = subprocess.check_output([*java, "Dump.java", bootstrap, TOPIC], text=True, timeout=TIMEOUT_SECONDS)
    logs = [[] for _ in PARTITIONS]
    for partition, offset, key, crc in map(str.split, output.splitlines()):
        logs[int(partition)].append((int(partition), int(offset), key, int(crc)))
    return logs


def assert_same(client, logs, expected):
    for read, written in itertools.zip_longest(itertools.chain(*logs), itertools.chain(*expected)):
        assert read == written, f"{client} read {read} instead of {written}"
    log(f"{client} read all {sum(map(len, logs))} committed records from offset 0")


def assert_offset_zero_needs_minio(testbed):
    """Restarts the nodes without MinIO, which shows that the old records have no other copy."""

    def is_storage_error():
        try:
            with testbed.leader(0).client() as client:
                assert not client.batches(TOPIC, 0, 1 << 20), "offset 0 is readable without MinIO"
        except ProtocolError as error:
            assert error.code != KafkaError.OFFSET_OUT_OF_RANGE, "a consumer would skip the tiered records"
            return error.code == KAFKA_STORAGE_ERROR
        return False

    testbed.minio.kill()
    testbed.kill_and_restart(testbed.nodes, 0)
    wait_for_broker(is_storage_error, "a fetch fails with KAFKA_STORAGE_ERROR")
    assert not any(testbed.offsets(EARLIEST)), "the log start offset has moved"
    start_all([testbed.minio])


def run(testbed, rounds):
    start_all(testbed.servers)
    testbed.wait_for_full_isr()
    clients = Clients(testbed.bootstrap)
    tasks = [in_background(task) for task in (clients.produce, clients.produce_transactions, clients.reread)]
    for number, fault in zip(range(1, rounds + 1), itertools.cycle(random.sample(FAULTS, len(FAULTS)))):
        testbed.wait_for_local_start_above(testbed.offsets(EARLIEST_LOCAL))
        time.sleep(random.random())
        log(f"round {number}: {fault.__name__}, with local logs from {testbed.offsets(EARLIEST_LOCAL)}")
        fault(testbed)
        testbed.wait_for_full_isr()
        for task in filter(concurrent.futures.Future.done, tasks):
            task.result()
    # Everything that was written during the faults must come from the bucket.
    testbed.wait_for_local_start_above(testbed.offsets(LATEST))
    clients.stopping.set()
    _, _, rereads = [task.result() for task in tasks]
    expected = [sorted(record for record in clients.committed if record[0] == each) for each in PARTITIONS]
    assert clients.aborted and any(length for _, length, _ in rereads), "the clients did too little"
    for partition, length, digest in rereads:
        assert hash(tuple(expected[partition][:length])) == digest, f"a reread of partition {partition} differs"
    log(f"{len(rereads)} rereads during the faults were correct; {clients.aborted} records were aborted")

    assert_offset_zero_needs_minio(testbed)
    log(f"the local logs are from {testbed.offsets(EARLIEST_LOCAL)} to {testbed.offsets(LATEST)}")
    assert_same("librdkafka", clients.dump(), expected)
    testbed.kill_and_restart(testbed.nodes, 0)
    assert_same("Java", dump_with_java(testbed.bootstrap), expected)
    testbed.wait_for_full_isr()
    subprocess.run([BINARY, "remote", "check", "-s", testbed.bootstrap], check=True, timeout=TIMEOUT_SECONDS)
    settings = subprocess.check_output([BINARY, "config", "get", "--all", "-s", testbed.bootstrap], text=True)
    for text in [settings, *(node.log_text() for node in testbed.nodes)]:
        assert minio.SECRET_KEY not in text and minio.ACCESS_KEY not in text, "a credential was revealed"
        assert "panicked" not in text, "a node has panicked"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=len(FAULTS), help="number of faults (%(default)s)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="seed for the choice of faults")
    parser.add_argument("--cores", type=int, default=1, help="cores of each node (%(default)s)")
    args = parser.parse_args()
    random.seed(args.seed)
    work = pathlib.Path(tempfile.mkdtemp(prefix="corelane-minio-"))
    logging.basicConfig(filename=work / "clients.log")
    log(f"seed {args.seed}; after a failure, the data and logs stay in {work}")
    testbed = Testbed(args, work)
    try:
        run(testbed, args.rounds)
    except Exception:
        for node in testbed.nodes:
            print(f"--- {node.log_tail()}")
        raise
    finally:
        for server in testbed.servers:
            server.kill()
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
