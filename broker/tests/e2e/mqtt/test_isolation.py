"""Tests that the failure of a coordinator or of a gateway harms only the clients that depend on it."""

from confluent_kafka.admin import AdminClient, NewTopic
from pika import BasicProperties

from testkit.cases import slow
from testkit.raw_mqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, u16

from mqtt_harness import MqttTest

SESSIONS = "__mqtt_sessions"
# Three client IDs of one letter for each of three partitions. Their hash is part of the disk format.
CLIENT_IDS = ["fgn", "ach", "bde"]
SERVER_BUSY = 0x89


def place_coordinators(broker):
    """Gives each node a coordinator without followers, and returns the client IDs of each by node ID."""
    broker.cli("topic", "create", SESSIONS, "-p", 3, "-r", 1)
    broker.cli("topic", "create", "__mqtt_retained", "-p", 1, "-r", 3)
    partitions = broker.json("topic", "describe", SESSIONS)["partitions"]
    return {partition["leader"]: CLIENT_IDS[index] for index, partition in enumerate(partitions)}


class LeaderlessCoordinator(MqttTest):
    nodes, settings = 3, {"share.coordinator.state.topic.replication.factor": 1}

    def test_it_delays_only_the_publishes_that_its_sessions_subscribe_to(self):
        gateway, other, failing = self.broker.nodes
        by_node = place_coordinators(self.broker)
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


@slow
class SharedSubscriptionsDuringOutage(MqttTest):
    nodes, settings = 3, LeaderlessCoordinator.settings

    def test_groups_do_not_depend_on_a_coordinator_without_members(self):
        gateway, other, failing = self.broker.nodes
        by_node = place_coordinators(self.broker)
        # Some of these names hash to each partition.
        topics = [f"jobs{number}" for number in range(8)]
        leaver = self.client(by_node[1][0], clean=False, node=gateway)
        for topic in topics[:-1]:
            leaver.subscribe(f"$share/g/{topic}", 2)
        leaver.disconnect()
        self.client(by_node[3][0]).subscribe("unrelated").disconnect()
        failing.kill()

        writer, channel = self.client(by_node[1][1], clean=False, node=gateway), self.channel(other, confirm=True)
        for topic in topics[:-1]:
            writer.publish(topic, topic, 2)
        worker = self.client(by_node[2][0], node=other)
        for topic in topics:
            worker.subscribe(f"$share/g/{topic}", 2)
        # A clean start returns the backlog to the groups.
        self.client(by_node[1][0], node=gateway)
        self.assertCountEqual(worker.texts(len(topics) - 1), topics[:-1])
        for topic in topics:
            writer.publish(topic, "1", 1).publish(topic, "2", 2)
            channel.basic_publish("amq.topic", topic, b"3")
            self.assertCountEqual(worker.texts(3), "123")

        self.broker.start()
        self.client(by_node[3][0], clean=False, node=failing).publish(topics[-1], "late", 2)
        worker.expect("late")
        worker.expect_silence()


@slow
class ChangingAssigner(MqttTest):
    nodes, settings = 3, LeaderlessCoordinator.settings

    def test_amqp_messages_reach_a_member_in_order(self):
        # The first partition with a member is the assigner.
        new, old, gateway = (self.broker.nodes[node - 1] for node in place_coordinators(self.broker))
        self.client(CLIENT_IDS[1][0], clean=False, node=gateway).subscribe("$share/old/jobs").disconnect()
        worker = self.client(CLIENT_IDS[2][0], node=gateway).subscribe("$share/workers/jobs")
        channel, persistent = self.channel(gateway), BasicProperties(delivery_mode=2)
        channel.basic_publish("amq.topic", "jobs", b"1", persistent)
        worker.expect("1")
        old.stop()
        channel.basic_publish("amq.topic", "jobs", b"2", persistent)
        worker.expect_silence()
        joiner = self.client(CLIENT_IDS[0][0], node=gateway).subscribe("$share/new/jobs")
        channel.basic_publish("amq.topic", "jobs", b"3", persistent)
        self.broker.start()
        worker.expect("2", "3")

        # A former assigner without members is not needed.
        joiner.unsubscribe("$share/new/jobs")
        joiner.subscribe("unrelated").disconnect()
        new.stop()
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", "jobs", b"4", persistent)
        worker.expect("4")


@slow
class CoordinatorTimeout(MqttTest):
    nodes, settings = 3, LeaderlessCoordinator.settings

    def resume(self, client_id, level, node):
        client = self.unconnected(level, node)
        self.assertEqual(client.connect(client_id, self.login, clean=False), 0)
        return client

    def expect_all(self, client, kind, packet_ids):
        for packet_id in packet_ids:
            self.assertIn(client.expect(kind), (u16(packet_id), u16(packet_id) + b"\0"))

    def resend(self, client_id, level, node):
        """Finishes the messages 1 to 3, and sends 4 and 5 with packet identifiers that this has freed."""
        client = self.resume(client_id, level, node)
        for number in (2, 3):
            client.publish(f"t/{client_id}", b"%d" % number, 2, number, dup=True)
        self.expect_all(client, PUBREC, (2, 3))
        for number in (1, 2, 3):
            client.send(PUBREL, u16(number))
        self.expect_all(client, PUBCOMP, (1, 2, 3))
        client.publish(f"t/{client_id}", b"4", 1, 1)
        client.publish(f"t/{client_id}", b"5", 2, 2)
        return client

    def test_resent_qos_2_messages_arrive_once_and_in_order(self):
        gateway, other, failing = self.broker.nodes
        by_node = place_coordinators(self.broker)
        # The publishers of node 1 time out at a barrier, and those of node 3 at their own coordinator.
        at_barrier, at_coordinator = (list(zip(by_node[node], (4, 5))) for node in (1, 3))
        healthy = self.resume(by_node[2][0], 5, other).subscribe("t/#", 2)
        cut_off = self.resume(by_node[3][2], 5, gateway).subscribe("t/#", 2)
        publishers = {name: self.resume(name, level, gateway) for name, level in at_barrier + at_coordinator}
        for name, client in publishers.items():
            client.publish(f"t/{name}", b"1", 2, 1)
            self.expect_all(client, PUBREC, [1])
        released, *unconfirmed = (cut_off.receive() for _ in publishers)
        cut_off.send(PUBREC, u16(released.packet_id))
        cut_off.expect(PUBREL)

        failing.pause()
        for name, client in publishers.items():
            for number in (2, 3):
                client.publish(f"t/{name}", b"%d" % number, 2, number)
        for client in (*publishers.values(), cut_off):
            client.stream.settimeout(90)
            self.assert_closed(client, SERVER_BUSY)
        resumed = [self.resend(*publisher, other) for publisher in at_barrier]
        self.broker.start()
        resumed += [self.resend(*publisher, other) for publisher in at_coordinator]
        for client in resumed:
            self.expect_all(client, PUBACK, [1])
            self.expect_all(client, PUBREC, [2])

        cut_off = self.resume(by_node[3][2], 5, other)
        self.expect_all(cut_off, PUBREL, [released.packet_id])
        for delivery in unconfirmed:
            self.assertEqual(cut_off.receive(), delivery._replace(dup=True))
        late = [released, *unconfirmed, *(cut_off.receive() for _ in range(16))]
        live = [healthy.receive() for _ in range(20)]
        for name in publishers:
            for messages in (late, live):
                payloads = [message.payload for message in messages if message.topic == f"t/{name}"]
                self.assertEqual(b"".join(payloads), b"12345", name)
        cut_off.expect_silence()
        healthy.expect_silence()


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
            # After the stop, publishes wait for seconds. One that is still waiting ends with its connection.
            self.eventually(lambda sent=number: gateway.metric("corelane_mqtt_to_kafka_messages_total") == sent)
            client.expect_silence(0.1)
        self.session(node=gateway).publish("free/5", "5")
        self.broker.start()
        for client in (first, other, other):
            self.assertLess(client.expect(PUBACK)[2:3], b"\x80")
        # Only the messages of one client have an order.
        stored = self.broker.cli("consume", "blocked", "--from", "beginning", "--exit").split()
        self.assertIn("".join(stored), ("124", "214", "241"))
        self.eventually(lambda: gateway.metric("corelane_mqtt_fenced_queue_messages_total") == 1)
