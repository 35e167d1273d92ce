"""Listeners, authentication and permissions."""

import base64
import hashlib
import os
import socket
import subprocess

import pika
import requests
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from pika.exceptions import (
    AMQPConnectionError,
    ChannelClosedByBroker,
    ConnectionClosedByBroker,
    ProbableAccessDeniedError,
    ProbableAuthenticationError,
)

from testkit.cases import Broker, BrokerTest, corelane_only
from testkit.certificates import trusted_certificate
from testkit.environment import BINARY, TIMEOUT

PASSWORD = "s3cret"
FAILED_LOGINS = 'corelane_connections_closed_total{reason="login"'


def rabbitmq_hash(password, algorithm="sha256"):
    salt = os.urandom(4)
    digest = hashlib.new(algorithm, salt + password.encode()).digest()
    return {
        "password_hash": base64.b64encode(salt + digest).decode(),
        "hashing_algorithm": f"rabbit_password_hashing_{algorithm}",
    }


class AccessTest(BrokerTest):
    """Each test has its own virtual host, and a user with all permissions in it."""

    def setUp(self):
        super().setUp()
        self.vhost, self.user = self.unique("vhost"), self.unique("user")
        self.login = {"vhost": self.vhost, "user": self.user, "password": PASSWORD}
        for path, body in (f"vhosts/{self.vhost}", {}), (f"users/{self.user}", {"password": PASSWORD, "tags": ""}):
            self.api("PUT", path, body)
            self.addCleanup(self.request, "DELETE", path)
        self.permit()

    def permit(self, configure=".*", write=".*", read=".*"):
        self.api("PUT", f"permissions/{self.vhost}/{self.user}", {"configure": configure, "write": write, "read": read})

    def assert_denied(self, access, resource, action, channel=None):
        with self.assertRaises(ChannelClosedByBroker) as caught:
            action(channel or self.channel(confirm=True, **self.login))
        text = f"ACCESS_REFUSED - {access} access to {resource} in vhost '{self.vhost}' refused for user '{self.user}'"
        self.assertEqual((caught.exception.reply_code, caught.exception.reply_text), (403, text))

    def assert_login_fails(self, **changes):
        with self.assertRaisesRegex(ProbableAuthenticationError, "403"):
            self.connect(**self.login | changes)

    def assert_closed(self, connection, text):
        with self.assertRaises(ConnectionClosedByBroker) as caught:
            connection.sleep(TIMEOUT)
        self.assertEqual(caught.exception.reply_text, f"CONNECTION_FORCED - {text}")

    def whoami_status(self, password=PASSWORD):
        return self.request("GET", "whoami", auth=(self.user, password)).status_code


class Passwords(AccessTest):
    def test_wrong_credentials_are_rejected(self):
        self.connect(**self.login)
        for changes in {"password": "other"}, {"password": ""}, {"user": self.unique()}:
            self.assert_login_fails(**changes)

    def test_old_password_stops_working_at_once(self):
        self.api("PUT", f"users/{self.user}", {"password": PASSWORD, "tags": "management"})
        # Enough connections for most shards to cache the password.
        self.assertEqual({self.whoami_status() for _ in range(8)}, {200})
        connection = self.connect(**self.login)
        self.api("PUT", f"users/{self.user}", {"password": "new", "tags": "management"})
        self.assertEqual({self.whoami_status() for _ in range(8)}, {401})
        self.assertEqual(self.whoami_status("new"), 200)
        connection.channel().queue_declare("still-connected", exclusive=True)

    def test_imported_hash_replaces_the_password(self):
        for algorithm in "sha256", "sha512":
            self.api("PUT", f"users/{self.user}", {"tags": "", **rabbitmq_hash(algorithm, algorithm)})
            self.connect(**self.login | {"password": algorithm})
            self.assert_login_fails()

    def test_management_api_needs_a_tag(self):
        self.assertEqual(self.whoami_status(), 401)

    def test_deleting_a_user_closes_its_connections(self):
        connection = self.connect(**self.login)
        self.api("DELETE", f"users/{self.user}")
        self.assert_closed(connection, f"user '{self.user}' is deleted")
        self.assert_login_fails()

    @corelane_only
    def test_users_are_shared_with_kafka(self):
        self.api("PUT", f"users/{self.user}", {"tags": "", **rabbitmq_hash("imported")})
        self.broker.cli("user", "create", self.user, "--password-file", "/dev/stdin", stdin="rotated")
        node = self.broker.nodes[0]
        self.eventually(lambda: self.api("GET", f"users/{self.user}", node=node)["password_hash"] == "")
        connection = self.connect(node, **self.login | {"password": "rotated"})
        self.assert_login_fails(node=node, password="imported")
        self.broker.cli("user", "delete", self.user)
        self.assert_closed(connection, f"user '{self.user}' is deleted")

    @corelane_only
    def test_logins_and_failures_are_counted_once(self):
        node = self.broker.nodes[0]
        counts = lambda: [node.metric("corelane_logins_total"), node.metric(FAILED_LOGINS)]
        logins, failures = counts()
        self.assert_login_fails(node=node, password="other")
        self.connect(node, **self.login)
        self.eventually(lambda: counts() == [logins + 1, failures + 1])

    def test_update_secret_succeeds_and_does_not_change_the_password(self):
        connection = self.connect(**self.login)
        connection.update_secret("other", "a credentials provider has refreshed it")
        connection.channel().queue_declare("", exclusive=True)
        self.assert_login_fails(password="other")


class Permissions(AccessTest):
    def test_vhost_must_exist_and_be_permitted(self):
        with self.assertRaisesRegex(ProbableAccessDeniedError, "NOT_ALLOWED - vhost missing not found"):
            self.connect(vhost="missing")
        with self.assertRaisesRegex(ProbableAccessDeniedError, f"NOT_ALLOWED - access to vhost .*{self.user}"):
            self.connect(**self.login | {"vhost": "/"})

    def test_each_operation_needs_its_permission(self):
        channel = self.channel(**self.login)
        for name in "mine", "other":
            channel.queue_declare(name, durable=True)
            channel.exchange_declare(name)
        self.permit("^mine$", "^mine$", "^mine$")
        queue, exchange = "queue 'other'", "exchange 'other'"
        for access, resource, action in [
            ("configure", queue, lambda channel: channel.queue_declare("other", durable=True)),
            ("configure", queue, lambda channel: channel.queue_delete("other")),
            ("configure", exchange, lambda channel: channel.exchange_declare("other")),
            ("configure", exchange, lambda channel: channel.exchange_delete("other")),
            ("write", exchange, lambda channel: channel.basic_publish("other", "", b"")),
            ("write", "exchange 'amq.default'", lambda channel: channel.basic_publish("", "mine", b"")),
            ("write", queue, lambda channel: channel.queue_bind("other", "mine")),
            ("write", queue, lambda channel: channel.queue_unbind("other", "mine")),
            ("write", exchange, lambda channel: channel.exchange_bind("other", "mine")),
            ("read", exchange, lambda channel: channel.queue_bind("mine", "other")),
            ("read", exchange, lambda channel: channel.exchange_bind("mine", "other")),
            ("read", queue, lambda channel: channel.basic_get("other")),
            ("read", queue, lambda channel: channel.basic_consume("other", print)),
            ("read", queue, lambda channel: channel.queue_purge("other")),
        ]:
            with self.subTest(access=access, line=action.__code__.co_firstlineno):
                self.assert_denied(access, resource, action)
        channel = self.channel(confirm=True, **self.login)
        channel.queue_bind("mine", "mine", "key")
        channel.basic_publish("mine", "key", b"allowed")
        self.assertEqual(channel.basic_get("mine")[2], b"allowed")

    def test_forwarding_needs_write_permission_on_the_target(self):
        self.permit(write="^mine")
        dead_letters, alternate = {"x-dead-letter-exchange": "other"}, {"alternate-exchange": "other"}
        for action in (
            lambda channel: channel.queue_declare("mine", durable=True, arguments=dead_letters),
            lambda channel: channel.queue_declare("mine", exclusive=True, arguments=dead_letters),
            lambda channel: channel.exchange_declare("mine", arguments=alternate),
        ):
            self.assert_denied("write", "exchange 'other'", action)

    def test_empty_pattern_allows_nothing(self):
        self.permit("", "", "")
        self.assert_denied("configure", "queue 'q'", lambda channel: channel.queue_declare("q", durable=True))

    @corelane_only
    def test_change_applies_to_an_open_channel(self):
        channel = self.channel(confirm=True, **self.login)
        publish = lambda channel: channel.basic_publish("amq.direct", "", b"")
        publish(channel)
        self.permit(write="^other$")
        self.assert_denied("write", "exchange 'amq.direct'", publish, channel)

    @corelane_only
    def test_revoking_read_closes_the_channel_of_a_consumer_and_keeps_its_messages(self):
        channel, consuming, deliveries = self.channel(confirm=True, **self.login), self.channel(**self.login), []
        channel.queue_declare("jobs", durable=True)
        consuming.basic_consume("jobs", lambda *delivery: deliveries.append(delivery), auto_ack=True)
        self.permit(read="^$")
        channel.basic_publish("", "jobs", b"secret")
        with self.assertRaisesRegex(ChannelClosedByBroker, "403"):
            consuming.connection.sleep(TIMEOUT)
        self.assertEqual(deliveries, [])
        self.permit()
        self.assertEqual(self.eventually(lambda: channel.basic_get("jobs")[2]), b"secret")

    @corelane_only
    def test_clearing_permissions_closes_connections(self):
        connection = self.connect(**self.login)
        self.api("DELETE", f"permissions/{self.vhost}/{self.user}")
        self.assert_closed(connection, f"access to vhost '{self.vhost}' refused for user '{self.user}'")

    def test_deleting_a_vhost_closes_its_connections(self):
        connection = self.connect(**self.login)
        self.api("DELETE", f"vhosts/{self.vhost}")
        self.assert_closed(connection, f"vhost '{self.vhost}' is down")

    @corelane_only
    def test_source_does_not_expose_a_queue_of_another_vhost(self):
        private = self.unique()
        self.channel().queue_declare(private, durable=True)
        with self.assertRaisesRegex(ChannelClosedByBroker, private):
            self.channel(**self.login).queue_declare("copy", durable=True, arguments={"x-source": private})


class Secured(AccessTest):
    """A broker with TLS, an authorizer and optional client certificates, administered by its bootstrap user."""

    secure = True
    settings = {
        "listener.name.amqps.ssl.client.auth": "requested",
        "ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/",
    }

    def test_guest_is_rejected_and_the_log_says_why(self):
        node = self.broker.nodes[0]
        self.assert_login_fails(node=node, user="guest", password="guest")
        self.assertEqual(self.request("GET", "whoami", auth=("guest", "guest")).status_code, 401)
        self.eventually(lambda: "guest is disabled because a listener uses SASL" in node.log_since_start())

    def test_external_logs_in_as_the_subject_of_the_certificate(self):
        external = {"vhost": self.vhost, "credentials": pika.credentials.ExternalCredentials()}
        self.permit(configure="^mine$")
        channel = self.channel(client_certificate=trusted_certificate(self.user), **external)
        channel.queue_declare("mine", durable=True)
        self.assert_denied("configure", "queue 'q'", lambda channel: channel.queue_declare("q"), channel)
        with self.assertRaises(ProbableAccessDeniedError):
            self.connect(client_certificate=trusted_certificate("unknown"), **external)
        with self.assertRaises(AMQPConnectionError):
            self.connect(**external)

    def test_password_user_does_not_gain_the_rights_of_its_certificate(self):
        self.permit(configure="")
        channel = self.channel(client_certificate=trusted_certificate(self.broker.user), **self.login)
        self.assert_denied("configure", "queue 'q'", lambda channel: channel.queue_declare("q"), channel)

    def test_tls_listeners_reject_plaintext(self):
        node = self.broker.nodes[0]
        with self.assertRaises(AMQPConnectionError):
            self.connect(node, ssl_options=None)
        with self.assertRaises(requests.ConnectionError):
            requests.get(f"http://127.0.0.1:{node.management_port}/api/whoami", timeout=TIMEOUT)

    def test_kafka_producer_needs_the_tag_impersonator_for_another_user_id(self):
        source, plain = self.unique("topic"), self.unique("topic")
        self.channel(**self.login).queue_declare("jobs", durable=True)
        own = self.broker.json("queue", "describe", "jobs", "--vhost", self.vhost)["topic"]
        for topic in source, plain:
            self.broker.cli("topic", "create", topic)
        for topic in source, plain, own:
            self.broker.cli("acl", "allow", self.user, "read,write", "--topic", topic)
        self.channel(**self.login).queue_declare("view", durable=True, arguments={"x-source": source})
        login = {"sasl.username": self.user, "sasl.password": PASSWORD, "compression.type": "lz4"}
        producer = Producer(self.broker.kafka_config() | login)

        def produce(topic, user_id):
            errors, headers = [], {"amqp": b"".join(pika.BasicProperties(user_id=user_id).encode())}
            producer.produce(topic, bytes(1000), headers=headers, on_delivery=lambda error, _: errors.append(error))
            self.assertEqual(producer.flush(TIMEOUT), 0)
            return errors[0] and errors[0].name()

        self.assertEqual(produce(own, "admin"), "POLICY_VIOLATION")
        self.assertEqual([produce(own, self.user), produce(own, None)], [None] * 2)
        # A redrive copies the records of other users to such topics.
        self.assertEqual([produce(source, "admin"), produce(plain, "admin")], [None] * 2)
        self.api("PUT", f"users/{self.user}", {"password": PASSWORD, "tags": "impersonator"})
        self.eventually(lambda: produce(own, "admin") is None)

    def test_source_needs_kafka_acls(self):
        topic = self.unique("topic")
        self.broker.cli("topic", "create", topic)
        resource = "queue 'view'"
        declare = lambda channel: channel.queue_declare("view", durable=True, arguments={"x-source": topic})
        with self.assertRaisesRegex(ChannelClosedByBroker, "403.*no Kafka ACL to read"):
            declare(self.channel(**self.login))
        acl = [self.user, "read", "--topic", topic]
        self.broker.cli("acl", "allow", *acl)
        channel = self.channel(**self.login)
        declare(channel)
        deliveries = channel.consume("view", auto_ack=True, inactivity_timeout=TIMEOUT)
        producer = Producer(self.broker.kafka_config())
        producer.produce(topic, b"from Kafka")
        self.assertEqual(producer.flush(TIMEOUT), 0)
        self.assertEqual(next(deliveries)[2], b"from Kafka")
        self.assert_denied("write", resource, lambda channel: channel.basic_publish("", "view", b""))
        self.broker.cli("acl", "delete", *acl)
        with self.assertRaisesRegex(ChannelClosedByBroker, "403"):
            next(deliveries)
        self.assert_denied("read", resource, lambda channel: channel.basic_get("view"))


@corelane_only
class Startup(BrokerTest):
    """Each test starts a broker with settings of its own."""

    @classmethod
    def setUpClass(cls):
        pass

    def setUp(self):
        pass

    def create(self, settings=None, nodes=1):
        self.broker = Broker(nodes, settings, secure=False)
        self.addCleanup(self.broker.destroy)
        return self.broker.nodes[-1]

    def assert_guest_is_rejected(self, node, reason):
        with self.assertRaises(ProbableAuthenticationError):
            self.connect(node)
        self.eventually(lambda: reason in node.log_since_start(), reason)

    def test_real_guest_replaces_the_development_user(self):
        node = self.create().start()
        self.assertEqual(node.log_since_start().count("guest/guest is an AMQP administrator"), 1)
        connection = self.connect()
        self.broker.cli("user", "create", "guest")
        with self.assertRaises(ConnectionClosedByBroker):
            connection.sleep(TIMEOUT)
        self.assert_guest_is_rejected(node, "invalid password for user guest")

    def test_exposed_broker_has_no_guest_and_super_users_administer_it(self):
        node = self.create({"super.users": "User:root", "unrestricted.access": "all"})
        node.settings["listeners"] = node.settings["listeners"].replace("127.0.0.1", "")
        node.settings["advertised.listeners"] = f"PLAINTEXT://{node.address}"
        node.start()
        self.assert_guest_is_rejected(node, "guest is disabled because a listener is not bound to loopback")
        self.assertEqual(node.log_since_start().count("can read, change and delete everything"), 1)
        for name in "root", "other":
            self.broker.cli("user", "create", name, "--password-file", "/dev/stdin", stdin=PASSWORD)
        self.assertEqual(self.request("GET", "users", auth=("other", PASSWORD)).status_code, 401)
        self.api("GET", "users", auth=("root", PASSWORD))
        self.connect(user="root", password=PASSWORD)

    def test_imported_guest_is_accepted_only_from_loopback(self):
        node = self.create().start()
        self.api("PUT", "users/guest", {"tags": "administrator", **rabbitmq_hash("guest")})
        node.settings["listeners"] = node.settings["listeners"].replace("MANAGEMENT://127.0.0.1", "MANAGEMENT://")
        node.settings["unrestricted.access"] = "loopback"
        node.restart()
        self.api("GET", "whoami")
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            if probe.connect_ex(("192.0.2.1", 9)):
                self.skipTest("this machine has only loopback addresses")
            node.management_url = f"http://{probe.getsockname()[0]}:{node.management_port}"
        self.assertEqual(self.request("GET", "whoami", proxies={"http": ""}).status_code, 401)

    def test_kafka_clients_see_only_kafka_listeners(self):
        self.create(nodes=3)
        first, second, third = self.broker.nodes
        first.settings["listeners"] = ",".join(reversed(first.settings["listeners"].split(",")))
        second.settings["listeners"] = f"PLAINTEXT://{second.address}"
        self.broker.start()
        brokers = AdminClient(self.broker.kafka_config()).list_topics(timeout=TIMEOUT).brokers.values()
        self.assertEqual({broker.port for broker in brokers}, {node.port for node in self.broker.nodes})
        # Some of these queues are hosted by the node that has no AMQP listener.
        publisher, consumer = self.channel(first, confirm=True), self.channel(third)
        for queue in "abc":
            publisher.queue_declare(queue, durable=True)
            publisher.basic_publish("", queue, b"stored")
            self.assertEqual(consumer.basic_get(queue)[2], b"stored")

    def test_enable_adds_listeners_without_shard_ports(self):
        data = self.create().data
        command = [BINARY, "--check", "--data", data, "--enable", "amqp", "--listen", "127.0.0.7:5669", "--cores", "2"]
        # The ports of the shards would otherwise conflict with the admin port.
        command += [
            "--set",
            "listen=direct",
            "--set",
            "admin.listener=127.0.0.7:5673",
            "--set",
            "storage.volatile=true",
        ]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn(
            "127.0.0.7:5672 for AMQP; the broker would listen on 127.0.0.7:15672 for MANAGEMENT", result.stdout
        )
