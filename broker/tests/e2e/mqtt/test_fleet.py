"""Logins with certificates and tokens, memory shares, and the end of abandoned sessions."""

import itertools
import socket
import ssl
import time

from testkit.certificates import authority, jwks, signed_token, trusted_certificate
from testkit.environment import TIMEOUT, WORK, unique
from testkit.raw_mqtt import PUBACK, RawClient

from mqtt_harness import MqttTest

INVALID_CLIENT_ID, NOT_AUTHORIZED, QUOTA_EXCEEDED, MAXIMUM_CONNECT_TIME = 0x85, 0x87, 0x97, 0xA0
KEYS = WORK / "fleet-keys.json"
OAUTH = {"sasl.oauthbearer.jwks.endpoint.url": f"file://{KEYS}", "sasl.oauthbearer.expected.audience": "fleet"}
CERTIFICATES = {"ssl.client.auth": "requested", "ssl.principal.mapping.rules": "RULE:^CN=(.*)/$1/"}
EXPIRY = "mqtt.session.expiry.max.seconds"


def token_login(name, seconds=600, audience="fleet", **claims):
    return "jwt", signed_token("key", {"sub": name, "aud": audience, "exp": time.time() + seconds, **claims})


class FleetTest(MqttTest):
    @classmethod
    def configure(cls, nodes):
        KEYS.write_text(jwks("key"))

    def create_user(self, name):
        """Returns the login of a user with all permissions in the default virtual host."""
        self.api("PUT", f"users/{name}", {"password": "secret", "tags": ""})
        self.api("PUT", f"permissions/%2F/{name}", {"configure": "", "write": ".*", "read": ".*"})
        return name, "secret"

    def with_certificate(self, name):
        context = ssl.create_default_context(cafile=authority())
        context.load_cert_chain(trusted_certificate(name))
        stream = socket.create_connection(("127.0.0.1", self.broker.next_node().mqtt_port), TIMEOUT)
        client = RawClient(context.wrap_socket(stream, server_hostname="127.0.0.1"), 5)
        self.addCleanup(client.close)
        return client


class Devices(FleetTest):
    secure = True
    settings = OAUTH | CERTIFICATES | {"mqtt.jwt.enable": "true", "mqtt.device.user": "devices"}

    def setUp(self):
        super().setUp()
        self.create_user("devices")
        self.api("PUT", "mqtt-permissions/%2F/devices", {"write": ["up/{client_id}"], "read": ["down/{client_id}"]})
        self.up, self.down = f"up/{self.client_id}", f"down/{self.client_id}"

    def test_certificate_confines_a_device_whatever_client_id_it_sends(self):
        watcher, device = self.client().subscribe("up/#"), self.with_certificate(self.client_id)
        victim = self.raw("victim", login=token_login("victim"))
        self.assertEqual(device.connect("victim", None), 0)
        device.publish("up/victim", b"forged", 1)
        self.assertEqual(device.expect(PUBACK)[2], NOT_AUTHORIZED)
        device.publish(self.up, b"own", 1)
        watcher.expect("own")
        victim.ping()

    def test_expired_token_closes_the_connection_and_a_new_one_resumes_the_session(self):
        backend = self.client().subscribe(self.up)
        self.session(login=token_login(self.client_id)).subscribe("down/#").disconnect()
        device = self.raw_session(login=token_login(self.client_id, seconds=3), will_topic=self.up)
        self.assert_closed(device, MAXIMUM_CONNECT_TIME)
        backend.expect("gone")
        backend.publish("down/other", "hidden").publish(self.down, "queued")
        self.session(login=token_login(self.client_id)).expect("queued")

    def test_large_token_logs_in_over_websocket(self):
        device = self.client(login=token_login(self.client_id, groups="g" * 47_000), websocket=True).subscribe(self.down)
        self.client().publish(self.down, "news")
        device.expect("news")

    def test_invalid_tokens_and_the_names_of_users_are_refused(self):
        forged = token_login("a")[1].rpartition(".")[0] + "." + token_login("b")[1].rpartition(".")[2]
        tokens = [token_login("a", seconds=-60), token_login("a", audience="other"), token_login("admin")]
        for login in (None, ("DVES_USER", "DVES_PASS"), ("jwt", forged), token_login("\0a"), *tokens):
            self.assertEqual(self.unconnected().connect("a", login), NOT_AUTHORIZED, login)
        self.assertEqual(self.with_certificate("admin").connect("a", None), NOT_AUTHORIZED)

    def test_device_can_be_disabled_by_its_name(self):
        device = self.raw(login=token_login(self.client_id), will_topic=self.up)
        other, backend = self.raw(login=token_login(self.topic)), self.client().subscribe(self.up)
        self.broker.cli("user", "disable", self.client_id)
        self.assert_closed(device, NOT_AUTHORIZED)
        self.eventually(lambda: self.unconnected().connect("a", token_login(self.client_id)) == NOT_AUTHORIZED)
        self.eventually(lambda: self.with_certificate(self.client_id).connect("a", None) == NOT_AUTHORIZED)
        other.ping()
        backend.expect_silence()

    def test_user_with_its_name_disconnects_a_device(self):
        device = self.raw(login=token_login(self.client_id))
        self.create_user(self.client_id)
        self.assert_closed(device, NOT_AUTHORIZED)


class WithoutDeviceUser(FleetTest):
    secure = True
    settings = OAUTH | CERTIFICATES | {"mqtt.client.id.policy": "identity"}

    def test_kafka_tokens_and_unknown_certificates_gain_no_access(self):
        self.assertEqual(self.unconnected().connect("admin", token_login("admin")), NOT_AUTHORIZED)
        self.assertEqual(self.with_certificate("unknown").connect("unknown", None), NOT_AUTHORIZED)

    def test_client_id_must_be_the_user_name(self):
        self.assertEqual(self.unconnected().connect("other", self.login), INVALID_CLIENT_ID)
        self.assertIn("MqttClientId", "".join(node.log_text() for node in self.broker.nodes))
        self.assertEqual(self.client("").connack.AssignedClientIdentifier, "admin")
        self.assertEqual(self.with_certificate("admin").connect("admin", None), 0)


class Anonymous(MqttTest):
    secure = False

    def test_unknown_names_are_guests_until_there_are_users(self):
        def reasons():
            return [self.unconnected().connect(unique(), (name, "DVES_PASS")) for name in ("DVES_USER", "ann")]

        self.assertEqual(reasons(), [0, 0])
        self.api("PUT", "users/bob", {"password": "secret", "tags": ""})
        self.assertEqual(reasons(), [0, NOT_AUTHORIZED])
        self.api("PUT", "users/DVES_USER", {"password": "secret", "tags": ""})
        self.assertEqual(reasons(), [NOT_AUTHORIZED] * 2)


class Leftovers(FleetTest):
    settings = {"memory.bytes": 512 << 20, "cores": 1}

    def abandon_session(self, **options):
        self.session(**options).subscribe(self.topic).disconnect()
        self.client().publish(self.topic, "unread")

    def crash_and_restart(self):
        for node in self.broker.nodes:
            node.kill()
        self.broker.start()

    def await_discard(self, reason):
        self.eventually(lambda: [row for row in self.broker.json("discards") if row["reason"] == reason])
        self.assertNotIn(self.client_id, self.broker.cli("mqtt", "session", "list"))

    def test_expiry_limit_ends_existing_sessions_and_is_announced(self):
        self.abandon_session(level=4)
        online = self.client(clean=False).subscribe("online")
        self.assertFalse(hasattr(online.connack, "SessionExpiryInterval"))
        self.broker.cli("config", "set", f"{EXPIRY}=1")
        self.addCleanup(self.broker.cli, "config", "unset", EXPIRY)
        self.await_discard("expired")
        self.assertEqual(self.client(clean=False).connack.SessionExpiryInterval, 1)
        online.publish("online", "kept").expect("kept")

    def test_session_ends_with_its_user_and_outlives_a_suspension(self):
        suspended = self.create_user("suspended")
        self.session(login=suspended).subscribe(self.topic).disconnect()
        self.abandon_session(login=self.create_user("gone"))
        self.broker.cli("user", "disable", "suspended")
        self.api("DELETE", "users/gone")
        self.assertFalse(self.session(login=self.create_user("gone")).session_present)
        self.eventually(lambda: [row for row in self.broker.json("discards") if row["reason"] == "deleted"])
        self.broker.cli("user", "enable", "suspended")
        self.session(login=suspended).expect("unread")

    def test_session_of_a_recreated_user_outlives_a_new_password_and_a_restart_but_no_deletion(self):
        self.create_user("again")
        self.api("DELETE", "users/again")
        self.abandon_session(login=self.create_user("again"))
        self.api("PUT", "users/again", {"password": "changed", "tags": ""})
        self.crash_and_restart()
        self.session(login=("again", "changed")).expect("unread")
        self.api("DELETE", "users/again")
        self.crash_and_restart()
        self.assertFalse(self.session(login=self.create_user("again")).session_present)

    def test_retained_share_leaves_room_for_others_also_after_a_restart(self):
        fleet, other, payload = self.create_user("fleet"), self.create_user("other"), bytes(64 << 10)
        numbers, stored = itertools.count(), 0
        # Each device takes half of what its user has left.
        for _ in range(12):
            client = self.client(login=fleet)
            while client.try_publish(f"r/{next(numbers)}", payload, retain=True) < 0x80:
                stored += 1
        limit = self.broker.nodes[0].metric('corelane_memory_limit_bytes{shard="0",kind="mqtt_retained"')
        self.assertAlmostEqual(stored * len(payload) / limit, 0.765, delta=0.015)
        self.crash_and_restart()
        self.assertEqual(self.client(login=fleet).try_publish("r/more", payload, retain=True), QUOTA_EXCEEDED)
        self.client(login=other).publish("r/other", payload, retain=True)
        self.client(login=fleet).publish("r/0", payload, retain=True)
