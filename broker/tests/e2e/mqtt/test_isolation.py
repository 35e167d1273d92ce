"""Tests that the failure of a coordinator or of a gateway harms only the clients that depend on it."""

from confluent_kafka.admin import AdminClient, NewTopic

from testkit.cases import slow

from mqtt_harness import MqttTest
from raw_mqtt import PUBACK, PUBREC

SESSIONS = "__mqtt_sessions"
# Three client IDs of one letter for each of three partitions. Their hash is part of the disk format.
CLIENT_IDS = ["fgn", "ach", "bde"]


class LeaderlessCoordinator(MqttTest):
    nodes, settings = 3, {"share.coordinator.state.topic.replication.factor": 1}

    def test_it_delays_only_the_publishes_that_its_sessions_subscribe_to(self):
        gateway, other, failing = self.broker.nodes
        self.broker.cli("topic", "create", SESSIONS, "-p", 3, "-r", 1)
        self.broker.cli("topic", "create", "__mqtt_retained", "-p", 1, "-r", 3)
        partitions = self.broker.json("topic", "describe", SESSIONS)["partitions"]
        by_node = {partition["leader"]: CLIENT_IDS[index] for index, partition in enumerate(partitions)}
        victim, (reader_id, writer_id, waiter_id) = by_node[3][0], by_node[1]
        self.client(victim, clean=False).subscribe("delayed").disconnect()
        failing.kill()

        # A will and a QoS 2 message now wait in the outbox of a healthy coordinator.
        self.client(writer_id, node=gateway, will={"topic": "delayed"}).vanish()
        writer = self.client(writer_id, clean=False, node=gateway)
        waiter = self.raw(waiter_id, clean=False, node=gateway)
        waiter.publish("delayed", b"relayed", 2, 1)
        waiter.publish("delayed", b"direct", 1, 2)

        reader = self.client(reader_id, node=other).subscribe("live", 2)
        writer.publish("live", "1", 1).publish("live", "2", 2)
        self.channel(other, confirm=True).basic_publish("amq.topic", "live", b"3")
        reader.expect("1", "2", "3")
        self.assertEqual(self.broker.json("mqtt", "session", "describe", reader_id)["subscriptions"], 1)
        waiter.expect_silence()
        self.eventually(lambda: gateway.metric("corelane_mqtt_stalled_lanes") == 1)

        self.broker.start()
        for acknowledgement in (PUBREC, PUBACK):
            self.assertLess(waiter.expect(acknowledgement)[2:3], b"\x80")
        self.client(victim, clean=False).expect("gone", "relayed", "direct")


class ReplacedConnection(MqttTest):
    nodes = 3

    def test_paused_gateway_does_not_overtake_the_successor(self):
        *others, gateway = self.broker.nodes
        watcher = self.client(node=others[0]).subscribe("door")
        channel = self.channel(others[0])
        channel.queue_declare("history", durable=True)
        channel.queue_bind("history", "amq.topic", "door")
        door = self.raw_session(node=gateway)
        door.publish("door", b"unknown", 1, retain=True)
        door.expect(PUBACK)
        # The gateway cannot finish the first message, and holds the second one behind it.
        for node in others:
            node.pause()
        for packet_id in (1, 2):
            door.publish("door", b"open", 1, packet_id, retain=True)
            door.expect_silence(0.2)
        gateway.pause()
        for node in others:
            node.resume()
        self.session(node=others[0]).publish("door", "closed", retain=True)
        self.broker.start()
        self.client(node=gateway).publish("barrier", "", retain=True).publish("door", "end")
        watcher.expect("unknown", "closed", "end")
        self.client().subscribe("door").expect("closed")
        history = list(iter(lambda: channel.basic_get("history", auto_ack=True)[2], None))
        self.assertEqual(history[-2:], [b"closed", b"end"])


@slow
class SharedBatch(MqttTest):
    nodes, settings = 3, {"cores": 1}

    def test_replaced_connection_fails_no_other_publisher_of_its_batch(self):
        gateway, _, follower = self.broker.nodes
        admin = AdminClient(self.broker.kafka_config() | {"log_level": 0})
        for name, replicas in (("blocked", [1, 3]), ("free", [1, 2])):
            topic = NewTopic(name, 1, replica_assignment=[replicas], config={"min.insync.replicas": "2"})
            admin.create_topics([topic])[name].result()
            self.broker.cli("mqtt", "rule", "to-kafka", name, f"{name}/#", name)
        first, replaced, other = self.raw(node=gateway), self.raw_session(node=gateway), self.raw(node=gateway)
        follower.stop()
        # The first message stays in flight, so the others share a batch.
        for number, client in enumerate((first, other, replaced, other), 1):
            client.publish(f"blocked/{number}", b"%d" % number, 1, number)
            client.expect_silence(0.1)
        self.session(node=gateway).publish("free/5", "5")
        self.broker.start()
        for client in (first, other, other):
            self.assertLess(client.expect(PUBACK)[2:3], b"\x80")
        self.assertEqual(self.broker.cli("consume", "blocked", "--from", "beginning", "--exit").split(), list("124"))
        self.eventually(lambda: gateway.metric("corelane_mqtt_fenced_queue_messages_total") == 1)
