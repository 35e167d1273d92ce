"""The symptoms of MQTT sessions, forwards and disks, and who may see an entry."""

import contextlib
import copy
import os
import re
import socket
import ssl
import threading
import time
import unittest

import requests

from testkit import raw_mqtt
from testkit.certificates import authority
from testkit.disks import mounted_disk
from testkit.environment import TIMEOUT, unique
from testkit.offline_subscribers import JmsSubscription, MqttSession, StompSubscription
from testkit.polling import eventually
from testkit.raw_mqtt import PUBACK

from cases import AFTER_SECONDS, AttentionCase


class MqttCase(AttentionCase):
    def mqtt(self, client_id):
        stream = socket.create_connection(("127.0.0.1", self.cluster.next_node().mqtt_port), TIMEOUT)
        if self.cluster.secure:
            stream = ssl.create_default_context(cafile=authority()).wrap_socket(stream, server_hostname="127.0.0.1")
        self.addCleanup((client := raw_mqtt.RawClient(stream, 4)).close)
        self.assertEqual(client.connect(client_id, (self.cluster.user, self.cluster.password)), 0)
        return client

    def publish(self, publisher, topic, count):
        for _ in range(count):
            publisher.publish(topic, b"x", qos=1)
            publisher.expect(PUBACK)

    def repeat(self, step, interval):
        """Calls `step` in a thread until the test ends, and fails the test if it raises."""
        stop, errors = threading.Event(), []

        def run():
            try:
                while not stop.wait(interval):
                    step()
            except Exception as error:
                errors.append(error)

        (thread := threading.Thread(target=run)).start()
        self.addCleanup(lambda: (stop.set(), thread.join(), self.assertEqual(errors, [])))


def acknowledge(subscriber, message):
    subscriber.send(PUBACK, raw_mqtt.u16(message.packet_id))


class Mqtt(MqttCase):
    def test_subscriber_that_acknowledges_nothing_is_stuck_until_it_does(self):
        subscriber = self.mqtt(name := unique("device")).subscribe(topic := unique(), 1)
        self.publish(self.mqtt(unique()), topic, 2)
        messages = [subscriber.receive() for _ in range(2)]
        unread = self.mqtt(deaf := unique("deaf")).subscribe(deaf, 0)
        publisher = self.mqtt(unique())
        # This is more than the socket buffers hold.
        for _ in range(192):
            publisher.publish(deaf, bytes(64 << 10))
        self.assertIn("stopped reading", self.await_entry("stuck", deaf)["detail"])
        unread.close()
        entry = self.await_entry("stuck", name)
        self.assertEqual((entry["kind"], entry["protocol"], entry["count"]), ("mqtt-session", "mqtt", 2))
        self.assertIn(name, entry["client"])
        self.assertGreaterEqual(self.cluster.json("mqtt", "session", "describe", name)["lag_seconds"], 1)
        series = f'corelane_attention_seconds{{symptom="stuck",kind="mqtt-session",vhost="/",name="{name}"}}'
        for node in self.cluster.nodes:
            page = f"http://127.0.0.1:{node.admin_port}/metrics"
            found = lambda: re.search(re.escape(series) + r" (\S+)", requests.get(page, timeout=TIMEOUT).text)
            self.assertTrue(AFTER_SECONDS <= float(self.eventually(found, series)[1]) < 600)
        for message in messages:
            acknowledge(subscriber, message)
        self.await_no_entry(name)
        self.await_no_entry(deaf)

    def test_slow_subscriber_falls_behind_but_prompt_and_offline_ones_do_not(self):
        topic, publisher = unique(), self.mqtt(unique())
        slow, prompt = (self.mqtt(name).subscribe(topic, 1) for name in (f"{topic}-slow", f"{topic}-prompt"))
        self.addCleanup((offline := MqttSession(self.cluster, topic)).delete)

        def step():
            self.publish(publisher, topic, 4)
            acknowledge(slow, slow.receive())
            for _ in range(4):
                acknowledge(prompt, prompt.receive())

        self.repeat(step, 0.2)
        self.assertIn(f"{topic}-slow", self.await_entry("falling-behind", f"{topic}-slow")["client"])
        self.assertEqual(self.entries(f"{topic}-prompt") + self.entries(offline.arguments[0]), [])
        status = self.cluster.json("status", "--history")
        self.assertIn(offline.arguments[0], [backlog["name"] for backlog in status["backlogs"]])
        self.assertGreater(status["history"][-1]["messages"], 100)


class FullSession(MqttCase):
    settings = {"mqtt.session.queued.messages.max": 20}

    def test_offline_session_near_its_limit_is_listed(self):
        session = MqttSession(self.cluster, topic := unique())
        self.publish(self.mqtt(unique()), topic, 19)
        self.assertEqual(self.await_entry("nearly-full", session.arguments[0])["count"], 19)


class FullNamespace(AttentionCase):
    def namespace(self, storage):
        self.cluster.cli("namespace", "create", name := unique("tenant"), "--storage", storage)
        if self.cluster.secure:
            self.cluster.cli("user", "grant", self.cluster.user, "--namespace", name, "--role", "admin")
        return name

    def test_offline_subscriptions_near_their_limit_are_listed(self):
        protocols = {}
        for kind, protocol in (StompSubscription, "stomp"), (JmsSubscription, "amqp"):
            subscription = kind(self.cluster, topic := unique(), vhost := self.namespace("20MB"))
            self.addCleanup(subscription.delete)
            channel = self.channel(confirm=True, vhost=vhost)
            # A backlog may take half of the quota.
            for _ in range(90):
                channel.basic_publish("amq.topic", topic, os.urandom(100_000))
            protocols[subscription.queue] = protocol, vhost
        for queue, expected in protocols.items():
            entry = self.await_entry("nearly-full", queue)
            self.assertEqual((entry["protocol"], entry["vhost"]), expected)
            self.assertGreaterEqual(entry["count"], 1)

    def test_rule_that_cannot_publish_is_stuck(self):
        vhost = self.namespace("100kB")
        self.cluster.cli("topic", "create", topic := f"{vhost}.commands", "-p", 1)
        MqttSession(self.cluster, "all", vhost)
        self.cluster.cli("produce", topic, stdin=f"{'x' * 1000}\n" * 200)
        series = f'corelane_namespace_storage_bytes{{tenant="{vhost}"'
        self.eventually(lambda: all(node.metric(series) > 100_000 for node in self.cluster.nodes))
        options = "--from-beginning", "--vhost", vhost
        self.cluster.cli("mqtt", "rule", "from-kafka", rule := unique(), topic, "all", *options)
        entry = self.await_entry("stuck", rule)
        self.assertEqual((entry["kind"], entry["vhost"]), ("mqtt-rule", vhost))


class Access(AttentionCase):
    secure = True

    def user_with(self, *grant):
        user = copy.copy(self.cluster)
        user.user = unique("user")
        self.cluster.cli("user", "create", user.user, "--password-file", self.cluster.password_file)
        self.cluster.cli("user", "grant", user.user, *grant)
        return user

    def test_user_sees_only_the_entries_and_backlogs_of_its_own_queue(self):
        channel, (own, other) = self.channel(confirm=True), (unique(), unique())
        for queue in (own, other):
            channel.queue_declare(queue, durable=True)
            channel.basic_publish("", queue, b"x")
        user = self.user_with("read", "--queue", own)
        for queue in (own, other):
            self.await_entry("no-consumers", queue)
        status = user.json("status", "--history")
        self.assertEqual([item["name"] for item in status["attention"] + status["backlogs"]], [own, own])
        self.assertIsNone(status["history"])

    def test_user_sees_the_backlog_of_a_group_only_with_all_of_its_topics(self):
        own, other, group, share_group = unique("own"), unique("other"), unique("group"), unique("share")
        for topic in (own, other):
            self.cluster.cli("topic", "create", topic, "--partitions", 1)
            self.cluster.cli("produce", topic, stdin="a\nb\n")
            self.cluster.cli("consume", topic, "--group", group, "--from", "beginning", "-n", 1)
        self.cluster.cli("queue", "create", share_group, "--topic", other, "--from", "beginning")
        user = self.user_with("read", "--topic", own, "--group", group, "--group", share_group)
        visible = lambda viewer: {item["name"] for item in viewer.json("status")["backlogs"]} & {group, share_group}
        eventually(lambda: len(visible(self.cluster)) == 2, "both backlogs", 60, 0.5)
        self.assertEqual(visible(user), set())
        self.cluster.cli("user", "grant", user.user, "read", "--topic", other)
        eventually(lambda: len(visible(user)) == 2, "both backlogs", 60, 0.5)

    def test_forwards_whose_owner_is_disabled_are_listed(self):
        self.cluster.cli("topic", "create", topic := unique())
        self.cluster.cli("topic", "create", dead := f"dlq.{topic}", "-c", "errors.deadletterqueue.group.enable=true")
        owner = self.user_with("read,write", "--all")
        self.cluster.cli("user", "grant", owner.user, "read,write", "--topic", topic, "--topic", dead)
        self.cluster.cli("mqtt", "rule", "to-kafka", topic, "sensors/#", topic, "--owner", owner.user)
        self.cluster.cli("topic", "create", view := unique(), "--view-of", topic, "--filter", "tag = 'a'")
        self.cluster.cli("queue", "create", group := unique(), "--topic", topic, "--dead-letter-topic", dead)
        arguments = {"x-dead-letter-exchange": "amq.fanout"}
        self.channel().queue_declare(queue := unique(), durable=True, arguments=arguments)
        names = f"rule:/:{topic}", f"view:{view}", f"group:{group}", f"queue:/:{queue}"
        self.cluster.cli("forward", "transfer", *names[1:], "--to", owner.user)
        self.cluster.cli("user", "disable", owner.user)
        entries = [self.await_entry("forward-paused", name) for name in names]
        self.cluster.cli("user", "enable", owner.user)
        for name in names:
            self.await_no_entry(name)
        for entry in entries:
            self.assertIn("the user is disabled", entry["detail"])
            self.assertEqual(entry["client"], f"user {owner.user}")


@unittest.skipIf(os.geteuid() != 0, "needs root for a loop device")
class Disk(MqttCase):
    nodes = 1

    @classmethod
    def configure(cls, nodes):
        mounts = contextlib.ExitStack()
        cls.addClassCleanup(mounts.close)
        cls.directory = mounts.enter_context(mounted_disk(600)) / "data"
        nodes[0].settings["log.dirs"] = cls.directory

    def test_disk_is_listed_only_if_retention_will_not_keep_it_from_filling(self):
        name, topics = f"1:{self.directory}", ["limited"]
        limits = ["-c", "retention.bytes=100000000", "-c", "segment.bytes=2000000"]
        self.cluster.cli("topic", "create", "limited", "-p", 1, *limits)
        self.cluster.cli("topic", "create", "unlimited", "-p", 1)
        self.repeat(lambda: self.cluster.cli("produce", topics[-1], stdin=f"{os.urandom(250_000).hex()}\n"), 0.3)
        # The commit log grows by 16 MiB on first use, which is half of the growth in the forecast's first window.
        deadline = time.monotonic() + 20 * AFTER_SECONDS
        while time.monotonic() < deadline:
            self.assertEqual(self.entries(name), [])
            time.sleep(1)
        topics.append("unlimited")
        self.assertTrue(30 < self.await_entry("disk-filling", name)["count"] < 1300)
