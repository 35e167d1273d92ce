"""Publishers without confirms, which wait for as long as their messages cannot be stored."""

import os
import unittest
from concurrent.futures import ThreadPoolExecutor

import pika

from testkit.cases import Broker, ClusterTest, close_quietly, corelane_only, slow
from testkit.cluster import leader_of
from testkit.disks import leave_free, small_disk
from testkit.environment import TIMEOUT
from testkit.polling import eventually

RESERVE_BYTES, USABLE_BYTES = 16 << 20, 8 << 20
PADDING = os.urandom(100_000)
# The time after which a message of a publisher with confirms is nacked.
PUBLISH_TIMEOUT_SECONDS = 30
FLOODING_PUBLISHERS = 30


def receive_until_end(channel, queue):
    """Returns the numbers at the start of all messages before the one that says "end"."""
    numbers = []
    for _, _, body in channel.consume(queue, auto_ack=True, inactivity_timeout=TIMEOUT):
        if body in (b"end", None):
            return numbers
        numbers.append(int(body[:4]))
    raise AssertionError("the broker canceled the consumer")


@slow
@corelane_only
@unittest.skipUnless(os.geteuid() == 0, "mounts a file system")
class FullDisk(unittest.TestCase):
    def test_messages_under_way_wait_until_the_disk_has_space(self):
        disk = small_disk(self)
        broker = Broker(1, {"cores": 1, "commit.log.bytes": 16 << 20, "free.bytes.min": RESERVE_BYTES}, secure=False)
        self.addCleanup(broker.destroy)
        broker.nodes[0].settings["log.dirs"] = disk / "data"
        connection = pika.BlockingConnection(broker.start().parameters(blocked_connection_timeout=TIMEOUT))
        self.addCleanup(close_quietly, connection)
        (channel := connection.channel()).queue_declare("jobs", durable=True)
        leave_free(disk, RESERVE_BYTES + USABLE_BYTES)
        bodies = [*(b"%04d" % number + PADDING for number in range(300)), b"end"]
        with ThreadPoolExecutor(1) as pool:
            publishing = pool.submit(list, (channel.basic_publish("", "jobs", body) for body in bodies))
            try:
                eventually(lambda: broker.request("GET", "nodes").json()[0]["disk_free_alarm"], "the disk alarm")
            finally:
                (disk / "ballast").unlink()
            publishing.result()
        self.assertEqual(receive_until_end(channel, "jobs"), list(range(300)))


class UnavailableQueue(ClusterTest):
    settings = {"cores": 1, "memory.bytes": "1GiB"}

    def flood(self, gateway, pool):
        """Sends more to the queue than the gateway has memory for, and returns the futures of the publishers."""
        send = lambda channel: [channel.basic_publish("", "flooded", PADDING * 9) for _ in range(2)]
        futures = [pool.submit(send, self.channel(gateway)) for _ in range(FLOODING_PUBLISHERS)]
        used = 'corelane_memory_used_bytes{shard="0",kind="messaging_unconfirmed"'
        eventually(lambda: gateway.metric(used) > gateway.metric(used.replace("used", "limit")) / 4, "a backlog")
        return futures

    def test_waiting_publishers_do_not_block_other_queues(self):
        self.broker.cli("topic", "create", "flooded-records", "-p", 1, "-r", 1)
        host = leader_of(self.broker, "flooded-records")
        gateway = next(node for node in self.broker.nodes if node is not host)
        (channel := self.channel(gateway, confirm=True)).queue_declare("healthy", durable=True)
        channel.queue_declare("flooded", durable=True, arguments={"x-source": "flooded-records"})
        host.stop()
        with ThreadPoolExecutor(FLOODING_PUBLISHERS + 1) as pool:
            try:
                self.flood(gateway, pool)
                channel.connection.sleep(1)
                pool.submit(channel.basic_publish, "", "healthy", b"passes").result(TIMEOUT)
            finally:
                self.broker.start()

    def test_messages_wait_beyond_the_publish_timeout(self):
        self.broker.cli("topic", "create", "records", "-p", 1, "-r", 1)
        host = leader_of(self.broker, "records")
        channel = self.channel(next(node for node in self.broker.nodes if node is not host))
        channel.queue_declare("jobs", durable=True, arguments={"x-source": "records"})
        host.stop()
        for number in range(10):
            channel.basic_publish("", "jobs", b"%04d" % number)
            channel.connection.sleep(0.02)
        channel.connection.sleep(PUBLISH_TIMEOUT_SECONDS + 2)
        self.broker.start()
        channel.basic_publish("", "jobs", b"end")
        self.assertEqual(receive_until_end(channel, "jobs"), list(range(10)))
