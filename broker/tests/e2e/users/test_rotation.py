"""Rotates a password on three nodes with TLS, while a producer and the clients of every protocol keep logging in."""

import contextlib
import functools
import socket
import ssl
import threading
import types
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pika
from confluent_kafka import KafkaError, Message, Producer

from testkit import amqp10, raw_mqtt, raw_stomp
from testkit.cases import ClusterTest
from testkit.certificates import authority
from testkit.cluster import AMQP_PROTOCOLS, Node
from testkit.environment import TIMEOUT, unique
from testkit.polling import eventually
from testkit.sasl_client import RawClient

OLD, NEW, THIRD = "old-password", "new-password", "third-password"


def kafka_client(node: Node) -> RawClient:
    return RawClient(types.SimpleNamespace(ports={"SASL_SSL": node.port}))


def with_tls(stream: socket.socket) -> ssl.SSLSocket:
    return ssl.create_default_context(cafile=authority()).wrap_socket(stream, server_hostname="127.0.0.1")


class Rotation(ClusterTest):
    secure, protocols = True, (*AMQP_PROTOCOLS, "MQTT", "STOMP")
    settings = {
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        "connection.failed.authentication.delay.ms": 0,
    }

    def setUp(self) -> None:
        super().setUp()
        self.user = unique("user")
        self.broker.cli("user", "create", self.user, "--password-file", "/dev/stdin", stdin=OLD)
        self.broker.cli("user", "grant", self.user, "read,write,manage", "--all")
        self.broker.cli("user", "grant", self.user, "--tag", "management")
        self.await_valid(OLD)

    def set_password(self, password: str, *options: str) -> None:
        self.broker.cli("user", "password", self.user, "--password-file", "/dev/stdin", *options, stdin=password)

    def logins(self, password: str) -> dict[str, bool]:
        """Logs in with each protocol on each node, and returns which logins have succeeded."""
        user = self.user

        def kafka(login: Callable[[RawClient], tuple[int, str]]) -> Callable[[Node], bool]:
            def attempt(node: Node) -> bool:
                with (client := kafka_client(node)).socket, client.reader:
                    return login(client)[0] == 0

            return attempt

        def amqp_091(node: Node) -> bool:
            with contextlib.suppress(pika.exceptions.ProbableAuthenticationError):
                pika.BlockingConnection(self.broker.parameters(node, user=user, password=password)).close()
                return True
            return False

        def amqp_10(node: Node) -> bool:
            connection = amqp10.Connection(node.amqp_port, secure=True)
            with connection.socket, contextlib.suppress(amqp10.Ended):
                connection.login(user, password)
                return True
            return False

        def mqtt(node: Node) -> bool:
            with with_tls(socket.create_connection(("127.0.0.1", node.mqtt_port), TIMEOUT)) as stream:
                return raw_mqtt.RawClient(stream, 5).connect(unique(), (user, password)) == 0

        def stomp(node: Node) -> bool:
            with contextlib.closing(raw_stomp.Client(node.stomp_port, True)) as client:
                client.write("CONNECT", accept_version="1.2", host="/", login=user, passcode=password)
                return client.read().command == "CONNECTED"

        attempts = {
            "PLAIN": kafka(lambda client: client.plain(user, password)),
            "SCRAM-SHA-256": kafka(lambda client: client.scram(user, password)),
            "SCRAM-SHA-512": kafka(lambda client: client.scram(user, password, 512)),
            "AMQP 0-9-1": amqp_091,
            "AMQP 1.0": amqp_10,
            "MQTT": mqtt,
            "STOMP": stomp,
            "management": lambda node: self.request("GET", "whoami", node=node, auth=(user, password)).ok,
        }
        nodes = self.broker.nodes
        return {f"{name} on {node.port}": attempt(node) for node in nodes for name, attempt in attempts.items()}

    def await_valid(self, password: str) -> None:
        eventually(lambda: all(self.logins(password).values()))

    def assert_revoked(self, password: str) -> None:
        self.assertEqual([name for name, is_valid in self.logins(password).items() if is_valid], [])

    def test_no_request_fails_during_a_rotation(self) -> None:
        self.broker.cli("topic", "create", topic := unique(), "-p", 3)
        self.broker.cli("user", "grant", self.user, "write", "--topic", topic)
        leaders = [row["leader"] for row in self.broker.json("topic", "describe", topic)["partitions"]]
        self.assertEqual(len(set(leaders)), 3)
        errors, sent, is_done = [], [], threading.Event()

        def on_error(error: KafkaError) -> None:
            if "auth" in error.str().lower():
                errors.append(error)

        def on_delivery(error: KafkaError | None, _: Message) -> None:
            if error:
                errors.append(error)

        def start_producer(password: str) -> Producer:
            login = {"sasl.username": self.user, "sasl.password": password}
            return Producer(self.broker.kafka_config() | login | {"error_cb": on_error, "log_level": 0})

        def send(producer: Producer, partition: int) -> None:
            sent.append(value := str(len(sent)))
            producer.produce(topic, value, partition=partition, on_delivery=on_delivery)
            self.assertEqual((producer.flush(TIMEOUT), errors), (0, []))

        def keep_logging_in() -> None:
            while not is_done.is_set():
                errors.extend(name for name, is_valid in self.logins(OLD).items() if not is_valid)

        # The producer connects to the other leaders only after the change.
        send(running := start_producer(OLD), 0)
        with ThreadPoolExecutor() as pool:
            background = pool.submit(keep_logging_in)
            try:
                # The change falls between the two round trips of this login.
                rotate = functools.partial(self.set_password, NEW, "--keep-old")
                self.assertEqual(kafka_client(self.broker.nodes[0]).scram(self.user, OLD, mid_exchange=rotate)[0], 0)
                self.await_valid(NEW)
                for number in range(60):
                    send(running, number % 3)
            finally:
                is_done.set()
            background.result()
        self.assertEqual(errors, [])
        self.assertTrue(all(node.metric("corelane_old_password_logins_total") for node in self.broker.nodes))

        restarted = start_producer(NEW)
        self.broker.cli("user", "password", self.user, "--discard-old")
        for number in range(60):
            send(restarted, number % 3)
        self.assertEqual(sorted(self.broker.cli("consume", topic, "--exit").split()), sorted(sent))
        eventually(lambda: not any(self.logins(OLD).values()))
        self.assertTrue(all(self.logins(NEW).values()))

    def test_old_password_survives_a_restart_but_not_a_plain_change(self) -> None:
        self.set_password(NEW, "--keep-old")
        for node in self.broker.nodes:
            node.kill()
        self.broker.start()
        self.await_valid(OLD)
        self.await_valid(NEW)
        self.set_password(THIRD)
        self.await_valid(THIRD)
        self.assert_revoked(OLD)
        self.assert_revoked(NEW)
