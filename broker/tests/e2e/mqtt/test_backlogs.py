"""Backlogs that exceed the broker's memory, the limits of a session, and retained messages for many subscribers."""

from testkit.cases import corelane_only

from mqtt_harness import MqttTest, numbers


@corelane_only
class Backlogs(MqttTest):
    settings = {"memory.bytes": 1 << 30}

    def metric(self, name):
        return sum(node.metric(f"corelane_mqtt_{name}") for node in self.broker.nodes)

    def fill(self):
        """Publishes until some of the backlog is only on disk, and returns the payloads."""
        publisher, payloads, before = self.client(), [], self.metric("paged_messages")
        while self.metric("paged_messages") <= before:
            self.assertLess(len(payloads), 2_000, "nothing was paged")
            payloads += [str(len(payloads) + number).ljust(50_000) for number in range(50)]
            publisher.publish_all(self.topic, payloads[-50:], qos=2)
        return payloads

    def test_paged_backlog_survives_a_crash(self):
        self.session().subscribe(self.topic, 2).disconnect()
        payloads = self.fill()
        self.broker.nodes[0].kill()
        self.broker.start()
        self.assertTrue(self.session().texts(len(payloads)) == payloads)

    def test_deleted_member_leaves_its_paged_backlog_to_the_group(self):
        self.session().subscribe(f"$share/workers/{self.topic}").disconnect()
        payloads = self.fill()
        successor = self.client().subscribe(f"$share/workers/{self.topic}")
        self.broker.cli("mqtt", "session", "delete", self.client_id, "--yes")
        self.assertEqual(set(successor.texts(len(payloads))), set(payloads))

    def test_limit_of_a_session_is_set_shown_and_counted(self):
        self.session().subscribe(self.topic).disconnect()
        publisher = self.client()
        publisher.publish_all(self.topic, numbers(5))
        self.broker.cli("config", "set", "mqtt.session.queued.messages.max=5")
        self.addCleanup(self.broker.cli, "config", "unset", "mqtt.session.queued.messages.max")
        self.eventually(lambda: self.metric("nearly_full_sessions") == 1)
        other = self.client().subscribe(self.topic)
        publisher.publish(self.topic, "late")
        other.expect("late")
        row = self.broker.json("mqtt", "session", "describe", self.client_id)
        self.assertEqual((row["queued"], row["queued_limit"], row["percent_full"]), (5, 5, 100))
        self.eventually(lambda: "backlog_limit" in self.broker.cli("discards"))
        self.session().expect(*numbers(5))

    def test_limit_of_zero_means_no_limit_as_in_mosquitto(self):
        for setting in ("mqtt.session.queued.messages.max", "mqtt.session.queued.bytes.max"):
            self.broker.cli("config", "set", f"{setting}=0")
            self.addCleanup(self.broker.cli, "config", "unset", setting)
        self.session().subscribe(self.topic).disconnect()
        self.client().publish_all(self.topic, numbers(3))
        row = self.broker.json("mqtt", "session", "describe", self.client_id)
        self.assertEqual((row["queued"], row["queued_limit"], row["percent_full"]), (3, None, None))
        self.session().expect(*numbers(3))

    def test_burst_of_broadcasts_keeps_its_order_while_other_commands_pass_it(self):
        names, publisher = [f"{self.client_id}-{number}" for number in range(400)], self.raw()
        for name in names:
            self.raw(name, clean=False).subscribe(self.topic, 1).close()
        for number in range(600):
            publisher.publish(self.topic, b"%d" % number, 1, number + 1)
        self.client(names[0], clean=False).expect(*numbers(600))
        for name in names:
            self.raw(name).close()

    def test_devices_share_one_copy_of_a_retained_image(self):
        image, spilled = b"x" * 500_000, self.metric("spilled_bytes_total")
        self.client().publish(self.topic, image, retain=True)
        devices = [self.raw() for _ in range(60)]
        for device in devices:
            device.subscribe(self.topic, 1)
        self.eventually(lambda: self.metric("queued_messages") >= len(devices))
        held = self.metric("session_bytes") + self.metric("spilled_bytes_total") - spilled
        self.assertLess(held, 20 * len(image))
        self.assertTrue(all(device.receive().payload == image for device in devices))
