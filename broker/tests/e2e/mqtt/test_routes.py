"""Tests that every node routes to a subscription from its SUBACK on."""

from mqtt_harness import MqttTest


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
