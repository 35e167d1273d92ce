"""Base classes for tests that run on one node or three, with or without security, or against a reference broker.

Derive from BrokerTest, whose tests all share one broker, or from ClusterTest to stop and start nodes.
"""

import atexit
import contextlib
import functools
import getpass
import os
import ssl
import subprocess
import unittest
import urllib.parse

import pika
import requests

from .artemis import Artemis
from .certificates import authority
from .cluster import AMQP_PROTOCOLS, Cluster
from .environment import IS_REFERENCE, NODES, QUICK, SECURE, TIMEOUT, WORK, unique
from .polling import eventually
from .ports import free_port
from .rabbitmq import RabbitMq, listener_settings
from .remoting import CLUSTER, Client
from .rocketmq import RocketMq
from .servers import Mosquitto

corelane_only = unittest.skipIf(IS_REFERENCE, "tests a feature or a choice of Corelane")
slow = unittest.skipIf(QUICK, "takes too long for QUICK")


def quote(name):
    """Escapes a name, such as the virtual host "/", for use in a URL path."""
    return urllib.parse.quote(name, safe="")


class Endpoints:
    """Opens connections to `nodes` as the administrator `user`. Successive calls use different nodes."""

    nodes, user, password, secure, turn = (), "guest", "guest", False, -1

    def next_node(self):
        serving = [node for node in self.nodes if node.is_serving]
        self.turn += 1
        return serving[self.turn % len(serving)]

    def parameters(self, node=None, vhost="/", user=None, password=None, client_certificate=None, **options):
        """Returns pika's connection parameters. `options` are those of pika.ConnectionParameters."""
        url = urllib.parse.urlsplit((node or self.next_node()).amqp_url)
        if url.scheme == "amqps":
            context = ssl.create_default_context(cafile=None if IS_REFERENCE else authority())
            if client_certificate:
                context.load_cert_chain(client_certificate)
            options.setdefault("ssl_options", pika.SSLOptions(context, url.hostname))
        credentials = pika.PlainCredentials(user or self.user, self.password if password is None else password)
        defaults = {"credentials": credentials, "socket_timeout": TIMEOUT, "stack_timeout": TIMEOUT}
        port = url.port or (5671 if url.scheme == "amqps" else 5672)
        return pika.ConnectionParameters(url.hostname, port, vhost, **defaults | options)

    def request(self, method, path, body=None, node=None, auth=None, **options):
        """Sends a request for a path such as "queues/%2F" below /api, and returns the requests.Response."""
        base = (node or self.next_node()).management_url
        url = f"{base}/api/{path.removeprefix('/').removeprefix('api/')}"
        options.setdefault("verify", authority() if base.startswith("https") and not IS_REFERENCE else True)
        auth = (self.user, self.password) if auth is None else auth
        return requests.request(method, url, json=body, auth=auth, timeout=TIMEOUT, **options)

    def set_topic_permissions(self, user, vhost="/", **filters):
        """Narrows a user's permission on amq.topic to the lists `write` and `read`. Without either, removes the limit."""
        method, body = ("PUT", {"write": [], "read": []} | filters) if filters else ("DELETE", None)
        self.request(method, f"mqtt-permissions/{quote(vhost)}/{quote(user)}", body).raise_for_status()


class Broker(Cluster, Endpoints):
    """The Corelane nodes under test."""


class ReferenceRabbitMq(Endpoints):
    """The running broker at AMQP_URL, MANAGEMENT_URL and STOMP_PORT. It is its own only node."""

    is_serving = True

    def __init__(self):
        self.amqp_url, self.management_url = os.environ["AMQP_URL"], os.environ.get("MANAGEMENT_URL", "").rstrip("/")
        self.nodes, self.stomp_port = [self], int(os.environ.get("STOMP_PORT", "61613"))
        url = urllib.parse.urlsplit(self.amqp_url)
        self.amqp_port = url.port or 5672
        self.user, self.password = (urllib.parse.unquote(part or "guest") for part in (url.username, url.password))


class LocalRabbitMq(RabbitMq, Endpoints):
    """A RabbitMQ with the management API, which a test starts and may restart. It is its own only node."""

    def __init__(self, settings=None, plugins=(), secure=False, **options):
        self.nodes, self.secure, self.amqp_port, self.management_port = [self], secure, free_port(2), free_port()
        listeners = listener_settings(self.amqp_port, self.management_port, secure)
        super().__init__(WORK, self.amqp_port, listeners | (settings or {}), ["rabbitmq_management", *plugins], **options)
        # Erlang's busy waiting makes a start take minutes on a loaded machine.
        self.erlang_options += " +sbwt none +sbwtdcpu none +sbwtdio none"
        suffix = "s" if secure else ""
        self.amqp_url = f"amqp{suffix}://{self.address}"
        self.management_url = f"http{suffix}://{self.host}:{self.management_port}"


class ReferenceArtemis(Artemis, Endpoints):
    """An Artemis that is its own only node."""

    def __init__(self):
        super().__init__(WORK, free_port())
        self.nodes, self.amqp_port, self.amqp_url = [self], self.port, f"amqp://{self.address}"


class ReferenceMosquitto(Mosquitto, Endpoints):
    """A mosquitto with passwords and WebSocket. It is its own only node."""

    def __init__(self):
        self.nodes, self.mqtt_port, self.mqtt_websocket_port = [self], free_port(), free_port()
        subprocess.run(["mosquitto_passwd", "-c", "-b", WORK / "passwords", self.user, self.password], check=True)
        lines = [f"user {getpass.getuser()}", f"password_file {WORK}/passwords"]
        lines += ["max_queued_messages 0", "set_tcp_nodelay true"]
        lines += [f"listener {self.mqtt_websocket_port} 127.0.0.1", "protocol websockets", "socket_domain ipv4"]
        super().__init__(WORK, self.mqtt_port, lines)


class ReferenceRocketMq(Endpoints):
    """The Apache RocketMQ whose name server has the local `address`, or a new one for "1". It is its own only node."""

    is_serving = True

    def __init__(self, address):
        if address == "1":
            atexit.register((server := RocketMq(WORK, free_port(4))).kill)
            address = server.start().address
        self.nodes, self.name_server_port = [self], int(address.split(":")[1])
        with contextlib.closing(Client(self.name_server_port)) as client:
            [broker] = eventually(lambda: client.call(CLUSTER).json()["brokerAddrTable"], "a broker").values()
        self.rocketmq_port = int(broker["brokerAddrs"]["0"].split(":")[1])


@functools.cache
def shared_broker(protocols=AMQP_PROTOCOLS):
    """Starts the broker that the variables select, once for all tests."""
    if os.environ.get("MOSQUITTO"):
        atexit.register((broker := ReferenceMosquitto()).kill)
    elif os.environ.get("RABBITMQ"):
        atexit.register((broker := LocalRabbitMq()).kill)
    elif os.environ.get("ARTEMIS"):
        atexit.register((broker := ReferenceArtemis()).kill)
    elif address := os.environ.get("ROCKETMQ"):
        return ReferenceRocketMq(address)
    elif IS_REFERENCE:
        return ReferenceRabbitMq()
    else:
        atexit.register((broker := Broker(protocols=protocols)).destroy)
    return broker.start()


def close_quietly(connection):
    with contextlib.suppress(pika.exceptions.AMQPError, OSError):
        connection.close()


class BrokerTest(unittest.TestCase):
    """Tests against `self.broker`, which they share with other classes. It serves Kafka and `protocols`.

    A class that sets `settings`, `nodes` or `secure` gets a broker of its own, whose nodes it may stop. They are
    started again before the next test. Such a class is skipped for a reference broker.
    """

    protocols = AMQP_PROTOCOLS
    settings = nodes = secure = None
    unique, eventually = staticmethod(unique), staticmethod(eventually)

    @classmethod
    def setUpClass(cls):
        if (cls.settings, cls.nodes, cls.secure) == (None, None, None):
            cls.broker = shared_broker(cls.protocols)
        elif IS_REFERENCE:
            raise unittest.SkipTest("needs a broker of its own")
        elif QUICK and (cls.nodes or 1) > 1:
            raise unittest.SkipTest("needs a cluster of its own")
        else:
            secure = SECURE if cls.secure is None else cls.secure
            cls.broker = Broker(cls.nodes or NODES, cls.settings, secure, cls.protocols)
            cls.addClassCleanup(cls.broker.destroy)
            cls.configure(cls.broker.nodes)
        if not IS_REFERENCE:
            cls.broker.start()

    @classmethod
    def configure(cls, nodes):
        """Lets a class with its own broker change the nodes before their first start."""

    def setUp(self):
        if IS_REFERENCE:
            return
        # Report a crash in the test that caused it, and give the next test a running broker.
        for node in self.broker.nodes:
            if node.has_crashed:
                node.kill()
        self.broker.start()
        self.addCleanup(self.broker.check_alive)

    def connect(self, node=None, **options):
        """Opens a connection that is closed after the test. See Endpoints.parameters for the options."""
        connection = pika.BlockingConnection(self.broker.parameters(node, **options))
        self.addCleanup(close_quietly, connection)
        return connection

    def channel(self, node=None, confirm=False, **options):
        """Opens a channel on a new connection, optionally in confirm mode."""
        channel = self.connect(node, **options).channel()
        if confirm:
            channel.confirm_delivery()
        return channel

    def request(self, method, path, body=None, **options):
        """Sends a management request and returns the response, whatever its status."""
        return self.broker.request(method, path, body, **options)

    def api(self, method, path, body=None, **options):
        """Sends a management request that must succeed, and returns its JSON body, if it has one."""
        response = self.request(method, path, body, **options)
        self.assertTrue(response.ok, f"{method} {path}: {response.status_code} {response.text}")
        return response.json() if response.content else None


class ClusterTest(BrokerTest):
    """Tests against a three-node cluster of their own: `self.broker.nodes`, whose IDs are 1, 2 and 3."""

    nodes = 3
