"""Logins, topic permissions, and changes to both while clients are connected."""

import socket
import ssl

import pika

from testkit.cases import corelane_only, quote
from testkit.certificates import authority, trusted_certificate
from testkit.environment import TIMEOUT, WORK, unique
from testkit.raw_mqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, RawClient, u16

from mqtt_harness import MqttTest

NOT_AUTHORIZED, ADMINISTRATIVE_ACTION = 0x87, 0x98


class AccessTest(MqttTest):
    """Gives each test a virtual host, with `self.user`, who logs in with `self.device`."""

    def setUp(self):
        super().setUp()
        self.vhost, self.user = unique("vhost"), unique("user")
        self.api("PUT", f"vhosts/{self.vhost}")
        self.add_user(self.user)
        self.device = (f"{self.vhost}:{self.user}", "secret")
        self.login = (f"{self.vhost}:{self.broker.user}", self.broker.password)

    def add_user(self, name, password="secret"):
        self.api("PUT", f"users/{name}", {"password": password, "tags": ""})
        self.api("PUT", f"permissions/{self.vhost}/{name}", {"configure": ".*", "write": ".*", "read": ".*"})

    def restrict(self, write=(), read=(), user=None):
        self.api("PUT", f"mqtt-permissions/{self.vhost}/{user or self.user}", {"write": write, "read": read})


@corelane_only
class TopicPermissions(AccessTest):
    def test_denied_publish_is_reported_in_order_and_not_delivered(self):
        self.restrict(write=["{username}/{client_id}/#"])
        watcher, device = self.client().subscribe("#"), self.raw("a", login=self.device)
        for packet_id, owner in enumerate("aba", 1):
            device.publish(f"{self.user}/{owner}/state", owner.encode(), 1, packet_id)
        self.assertEqual([device.expect(PUBACK)[1:3] for _ in range(3)], [b"\1", b"\2\x87", b"\3"])
        device.publish("other", b"b")
        device.ping()
        watcher.expect("a", "a")

    def test_repetition_of_an_accepted_qos_2_message_is_not_denied(self):
        watcher, device = self.client().subscribe("#"), self.raw_session(login=self.device)
        device.publish("old", b"first", 2, 7)
        device.expect(PUBREC)
        self.restrict(write=["new"])
        device = self.raw_session(login=self.device)
        for name, payload in (("old", b"first"), ("new", b"second")):
            device.publish(name, payload, 2, 7, dup=name == "old")
            self.assertEqual(device.expect(PUBREC), u16(7))
            device.send(PUBREL, u16(7))
            device.expect(PUBCOMP)
        watcher.expect("first", "second")

    def test_mqtt_3_client_that_may_not_write_to_the_exchange_is_closed(self):
        self.api("PUT", f"permissions/{self.vhost}/{self.user}", {"configure": "", "write": "", "read": ""})
        self.level = 4
        device = self.raw(login=self.device)
        device.publish("other", b"", 1)
        self.assert_closed(device)

    def test_wide_subscription_receives_only_readable_topics(self):
        self.restrict(read=["open/#"])
        admin = self.client().publish("closed", "no", retain=True).publish("open", "retained", retain=True)
        device = self.client(login=self.device, ReceiveMaximum=1).subscribe("#", 2)
        device.expect("retained")
        admin.publish("closed", "no", 2).publish("open/door", "live")
        device.expect("live")
        reasons = [device.try_subscribe(name) for name in ("closed", "$share/g/#", "$share/g/open/+")]
        self.assertEqual(reasons, [NOT_AUTHORIZED, NOT_AUTHORIZED, 1])

    def test_new_restriction_applies_to_queued_messages(self):
        self.session(login=self.device).subscribe("#").disconnect()
        self.client().publish("closed", "no").publish("open", "yes")
        self.restrict(read=["open"])
        self.session(login=self.device).expect("yes")

    def test_own_entry_replaces_the_one_for_other_users(self):
        device = self.client(login=self.device).publish("b", "")
        self.restrict(write=["a"], user="*")
        self.restrict(write=["b"])
        self.assertEqual([device.try_publish(name, "") for name in "ab"], [NOT_AUTHORIZED, 0])
        self.api("DELETE", f"mqtt-permissions/{self.vhost}/{self.user}")
        self.assertEqual([device.try_publish(name, "") for name in "ab"], [0, NOT_AUTHORIZED])

    def test_will_needs_permission_at_connect_and_at_close(self):
        watcher, device = self.client().subscribe("#"), self.raw(login=self.device, will_topic="will")
        self.restrict()
        self.assertEqual(self.unconnected().connect("a", self.device, will_topic="will"), NOT_AUTHORIZED)
        device.close()
        watcher.expect_silence(0.5)

    def test_amqp_cannot_bypass_them(self):
        self.restrict(write=["v1.0/+"], read=["v1.0/+"])
        connection = self.connect(vhost=self.vhost, user=self.user, password="secret")
        channel, copied = connection.channel(), pika.BasicProperties(headers={"CC": ["other"]})
        channel.confirm_delivery()
        channel.queue_declare("own", exclusive=True)
        channel.queue_bind("own", "amq.topic", "v1/0.*")
        channel.basic_publish("amq.topic", "v1/0.a", b"", mandatory=True)
        for attempt in (
            lambda: channel.basic_publish("amq.topic", "other", b""),
            lambda: channel.basic_publish("amq.topic", "v1/0.a", b"", copied),
            lambda: channel.queue_bind("own", "amq.topic", "v1/0.#"),
            lambda: channel.exchange_bind("amq.fanout", "amq.topic", "#"),
            lambda: channel.exchange_bind("amq.topic", "amq.fanout", "v1/0.a"),
            lambda: channel.exchange_declare("side", arguments={"alternate-exchange": "amq.topic"}),
            lambda: channel.queue_declare("side", durable=True, arguments={"x-dead-letter-exchange": "amq.topic"}),
        ):
            channel = connection.channel()
            channel.confirm_delivery()
            self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "access to topic", attempt)

    def test_ineffective_permissions_are_rejected(self):
        for user, name, status in ((self.user, "a/%c", 400), (self.broker.user, "a", 400), ("nobody", "a", 404)):
            response = self.request("PUT", f"mqtt-permissions/{self.vhost}/{user}", {"write": [name], "read": []})
            self.assertEqual(response.status_code, status, response.text)

    def test_deleted_user_is_disconnected_and_loses_its_entry(self):
        self.restrict()
        device = self.raw(login=self.device)
        self.api("DELETE", f"users/{self.user}")
        self.assert_closed(device, NOT_AUTHORIZED)
        self.assertEqual(self.api("GET", f"mqtt-permissions/{self.vhost}"), [])

    def test_administrator_can_list_and_close_a_connection(self):
        device = self.raw("a", login=self.device)
        (listed,) = self.api("GET", f"vhosts/{self.vhost}/connections")
        self.assertEqual((listed["protocol"][:4], listed["client_properties"]["client_id"]), ("MQTT", "a"))
        self.api("DELETE", f"connections/{quote(listed['name'])}")
        self.assert_closed(device, ADMINISTRATIVE_ACTION)


class SecuredNode(AccessTest):
    nodes, secure, settings = 1, True, {"listener.name.mqtts.ssl.client.auth": "requested"}

    def test_denied_mqtt_3_publish_is_acknowledged_dropped_counted_and_audited(self):
        self.restrict(write=["own"])
        self.level, node = 4, self.broker.nodes[0]
        watcher, device = self.client().subscribe("#"), self.raw(login=self.device)
        for packet_id, (name, qos) in enumerate([("own", 1), ("other", 1), ("other", 2), ("own", 1)], 1):
            device.publish(name, name.encode(), qos, packet_id)
        for packet_id, response in enumerate([PUBACK, PUBACK, PUBREC, PUBACK], 1):
            self.assertEqual(device.expect(response), u16(packet_id))
        device.send(PUBREL, u16(3))
        device.expect(PUBCOMP)
        watcher.expect("own", "own")
        self.eventually(lambda: node.metric('corelane_discarded_messages_total{reason="denied"') == 2)
        self.eventually(lambda: f'operation=Write resource=MqttTopic name="{self.vhost}:other"' in node.log_text())

    def test_setting_disconnects_instead_except_for_the_state_of_a_bridge(self):
        self.restrict()
        self.broker.cli("config", "set", "mqtt.disconnect.on.denied.publish=true")
        self.addCleanup(self.broker.cli, "config", "set", "mqtt.disconnect.on.denied.publish=false")
        self.level, state = 4, "$SYS/broker/connection/a/state"
        watcher, device = self.client().subscribe(state), self.raw("a", login=self.device, will_topic=state)
        device.publish(state, b"1", 1)
        device.expect(PUBACK)
        device.publish("other", b"", 1)
        self.assert_closed(device)
        watcher.expect_silence()

    def test_empty_password_is_no_login(self):
        self.add_user("passwordless", password="")
        for name in ("", f"{self.vhost}:", f"{self.vhost}:passwordless", self.device[0]):
            self.assertEqual(self.unconnected().connect("a", (name, "")), NOT_AUTHORIZED, name)

    def test_user_name_may_contain_colons(self):
        self.add_user("00:1b:44")
        self.raw(login=(f"{self.vhost}:00:1b:44", "secret"))

    def test_certificate_identifies_the_user_whatever_name_is_sent(self):
        self.add_user("CN=sensor", password="")
        context = ssl.create_default_context(cafile=authority())
        context.load_cert_chain(trusted_certificate("sensor"))
        stream = socket.create_connection(("127.0.0.1", self.broker.nodes[0].mqtt_port), TIMEOUT)
        with context.wrap_socket(stream, server_hostname="127.0.0.1") as stream:
            self.assertEqual(RawClient(stream, 5).connect("a", (self.login[0], "")), 0)
            self.assertEqual(self.api("GET", f"vhosts/{self.vhost}/connections")[0]["user"], "CN=sensor")

    def test_deny_on_all_topics_stops_an_open_connection(self):
        device = self.client(login=self.device).subscribe("a")
        self.broker.cli("acl", "deny", self.user, "all", "--cluster", "--topic", "*")
        self.eventually(lambda: device.try_publish("b", "") == NOT_AUTHORIZED)
        self.client().publish("a", "secret").publish("a", "secret", qos=0)
        device.expect_silence()

    def test_topic_permissions_survive_both_exports_and_a_restart(self):
        self.restrict(write=["a"])
        path, file = f"mqtt-permissions/{self.vhost}", WORK / unique("definitions")
        entries, document = self.api("GET", path), self.api("GET", "definitions")
        self.broker.cli("backup", "export", file)
        for restore in (
            lambda: self.api("POST", "definitions", document),
            lambda: self.broker.cli("backup", "import", file),
        ):
            self.api("DELETE", f"{path}/{self.user}")
            restore()
            self.assertEqual(self.api("GET", path), entries)
        self.broker.nodes[0].restart()
        self.assertEqual(self.client(login=self.device).publish("a", "").try_publish("b", ""), NOT_AUTHORIZED)


@corelane_only
class GrantsAndDisabling(AccessTest):
    def test_grant_alone_opens_its_topics(self):
        self.broker.cli("user", "grant", self.user, "read,write", "--mqtt-topic={client_id}/#", "--vhost", self.vhost)
        self.api("DELETE", f"permissions/{self.vhost}/{self.user}")
        device = self.session(login=self.device).subscribe("#")
        self.assertEqual(device.try_publish("other", "denied"), NOT_AUTHORIZED)
        self.client().publish("other", "hidden")
        device.publish(f"{self.client_id}/a", "mine").expect("mine")

    def test_disabled_user_keeps_its_backlog_and_loses_its_will(self):
        node = self.broker.nodes[0]
        watcher = self.client().subscribe("will")
        device = self.raw_session(node=node, login=self.device, will_topic="will", ReceiveMaximum=1)
        device.subscribe("a", 1)
        device.subscribe("$share/workers/b", 1)
        self.client().publish_all("a", ["1", "2", "3"])
        device.receive()
        self.broker.cli("user", "disable", self.user)
        self.assert_closed(device, NOT_AUTHORIZED)
        self.assertEqual(self.unconnected(node=node).connect(unique(), self.device), NOT_AUTHORIZED)
        self.eventually(lambda: any(f'name="{self.vhost}"' in node.log_text() for node in self.broker.nodes))
        watcher.expect_silence()
        self.client().publish("a", "4").publish("b", "5")
        self.broker.cli("user", "enable", self.user)
        self.eventually(lambda: self.unconnected(node=node).connect(unique(), self.device) == 0)
        self.session(node=node, login=self.device).expect("1", "2", "3", "4", "5")

    def test_deleted_sessions_and_retained_messages_are_audited(self):
        self.session().publish("a", "1", retain=True).disconnect()
        self.broker.cli("mqtt", "session", "delete", self.client_id, "--vhost", self.vhost, "--yes")
        self.broker.cli("mqtt", "retained", "clear", "#", "--vhost", self.vhost, "--yes")
        for event in f'MqttClientId name="{self.vhost}:{self.client_id}"', f'MqttTopic name="{self.vhost}:#"':
            self.eventually(lambda event=event: any(event in node.log_text() for node in self.broker.nodes), event)
