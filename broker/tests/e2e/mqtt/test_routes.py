"""Tests that every node routes to a subscription from its SUBACK on."""

import pika

from testkit.cases import slow
from testkit.polling import eventually
from testkit.servers import start_all

from mqtt_harness import MqttTest

PERSISTENT = pika.BasicProperties(delivery_mode=2)
# The cluster would otherwise add replicas to the sessions topic, and elect one of them.
UNREPLICATED = {"cores": 1, "share.coordinator.state.topic.replication.factor": 1}


class Routes(MqttTest):
    nodes, settings = 3, {"cores": 2}

    def test_each_shard_of_the_cluster_gets_a_partition(self):
        self.client()
        self.assertEqual(len(self.broker.json("topic", "describe", "__mqtt_sessions")["partitions"]), 6)

    def test_new_filter_receives_the_next_publish_of_every_node(self):
        publishers = [self.client(node=node) for node in self.broker.nodes]
        for topic_filter in ("a/b/c", "+/+/c", "a/#", "$share/group/a/+/#"):
            subscriber = self.client()
            for number, publisher in enumerate(publishers):
                subscriber.subscribe(topic_filter)
                publisher.publish("a/b/c", number)
                self.assertEqual(subscriber.texts(1), [str(number)])
                subscriber.unsubscribe(topic_filter)


class ConfiguredPartitions(MqttTest):
    nodes, settings = 1, {"mqtt.session.partitions": 64}

    def test_offline_sessions_keep_their_routes_across_a_restart(self):
        devices = [f"device{number}" for number in range(8)]
        for device in devices:
            self.client(device, clean=False).subscribe(f"+/{device}").disconnect()
        self.assertEqual(len(self.broker.json("topic", "describe", "__mqtt_sessions")["partitions"]), 64)
        self.broker.nodes[0].kill()
        self.broker.start()
        publisher = self.client()
        for device in devices:
            publisher.publish(f"commands/{device}", device)
            self.assertEqual(self.client(device, clean=False).texts(1), [device])


@slow
class RestartDuringOutage(MqttTest):
    nodes, settings = 5, UNREPLICATED

    def test_node_copies_the_routes_of_a_partition_without_a_leader(self):
        self.broker.cli("topic", "create", "__mqtt_sessions", "-p", 1, "-r", 1)
        # The summary cannot tell these topics apart.
        self.session().subscribe("deep/" * 8 + "commands").disconnect()
        others = list(self.broker.nodes)
        others.pop(self.broker.json("topic", "describe", "__mqtt_sessions")["partitions"][0]["leader"] - 1).kill()
        others[0].kill()
        others[0].start()
        # Wait for the copy. An earlier publish would go to the partition, and wait for it.
        eventually(lambda: others[0].metric('corelane_memory_used_bytes{shard="0",kind="mqtt_routes"}') > 0)
        self.channel(others[0], confirm=True).basic_publish("amq.topic", "deep." * 8 + "unrelated", b"")
        self.channel(others[0]).basic_publish("amq.topic", "deep." * 8 + "commands", b"reboot", PERSISTENT)
        self.broker.start()
        self.session().expect("reboot")


@slow
class FullRestartDuringOutage(MqttTest):
    nodes, settings = 3, UNREPLICATED

    def test_partition_without_a_leader_delays_only_its_own_topics(self):
        self.broker.cli("topic", "create", "__mqtt_sessions", "-p", 1, "-r", 1)
        leader = self.broker.json("topic", "describe", "__mqtt_sessions")["partitions"][0]["leader"]
        session = self.session()
        for device in range(70):
            session.subscribe(f"devices/{device}/commands")
        session.subscribe("$share/group/jobs").subscribe("alerts/#").disconnect()
        others = list(self.broker.nodes)
        for node in [others.pop(leader - 1), *others]:
            node.kill()
        start_all(others)
        for node in others:
            for key in ("devices.7.state", "devices.70.commands"):
                self.channel(node, confirm=True).basic_publish("amq.topic", key, b"", PERSISTENT)
        keys, channel = ["devices.0.commands", "devices.69.commands", "jobs", "alerts"], self.channel(others[0])
        for key in keys:
            channel.basic_publish("amq.topic", key, key, PERSISTENT)
        self.assertIsNone(self.broker.json("topic", "describe", "__mqtt_sessions")["partitions"][0]["leader"])
        self.broker.start()
        self.assertCountEqual(self.session().texts(len(keys)), keys)
