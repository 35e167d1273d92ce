"""Tests the log of the session coordinators: large writes, snapshots, and failovers under connected clients."""

from testkit.cases import slow
from testkit.environment import TIMEOUT, WORK

from mqtt_harness import MqttTest, numbers

MIB = 1 << 20


def log_bytes():
    """Returns the disk space of the largest replica of the sessions topic."""
    try:
        replicas = WORK.rglob("__mqtt_sessions-*")
        return max(sum(file.stat().st_blocks * 512 for file in replica.iterdir()) for replica in replicas)
    except FileNotFoundError:
        return log_bytes()


@slow
class Snapshots(MqttTest):
    nodes = 1

    def test_largest_message_is_relayed_and_queued(self):
        payload = b"x" * (16 * MIB - 1024)
        subscriber = self.client().subscribe(f"$share/group/{self.topic}", 2)
        self.session().publish(self.topic, payload, 2)
        self.assertTrue(subscriber.receive().payload == payload)

    def test_backlogs_survive_the_trimming_of_their_log(self):
        sleepers, publisher = numbers(16), self.client()
        for client_id in sleepers:
            self.client(client_id, clean=False).subscribe(self.topic).disconnect()
        busy = self.client().subscribe(f"{self.topic}/bulk")
        for number in numbers(150):
            publisher.publish(self.topic, number).publish(f"{self.topic}/bulk", b"x" * MIB)
            busy.receive()
        self.eventually(lambda: log_bytes() < 80 * MIB, "the log to be trimmed", 3 * TIMEOUT)
        self.broker.nodes[0].kill()
        self.broker.start()
        for client_id in sleepers:
            self.assertEqual(self.client(client_id, clean=False).texts(150), numbers(150))


class Failover(MqttTest):
    nodes = 3

    def test_clients_of_other_nodes_stay_connected_and_see_no_duplicate(self):
        survivor, *others = self.broker.nodes
        subscribers = [self.client(node=survivor, will={"topic": self.topic}).subscribe(self.topic) for _ in range(12)]
        members = [self.client(node=survivor).subscribe(f"$share/group/{self.topic}") for _ in range(4)]
        publisher = self.client(node=survivor)
        for node in others:
            for number in numbers(200):
                publisher.paho.publish(self.topic, number, 1)
            publisher.response()
            node.kill()
            self.assertFalse(any(publisher.response()[1].is_failure for _ in range(199)))
            for subscriber in subscribers:
                subscriber.expect(*numbers(200))
            shared = [text for member in members for text in member.texts(member.messages.qsize())]
            self.assertCountEqual(shared, numbers(200))
            self.broker.start()
