"""Enumerates listeners, logins, authorizers and cluster secrets, and tries every protocol on each node that starts.

The test does not repeat the broker's rules. A node may refuse any configuration, but once it runs, neither an
anonymous client nor a user without grants may reach anything. The same attempts must succeed for an administrator.
"""

import base64
import collections
import concurrent.futures
import contextlib
import itertools
import json
import socket
import subprocess
import unittest
import urllib.error
import urllib.request

import pika

from testkit import amqp10, raw_mqtt, raw_stomp, remoting
from testkit.certificates import authority, trusted_certificate
from testkit.cluster import Cluster, Node
from testkit.environment import BINARY, TIMEOUT
from testkit.polling import eventually
from testkit.ports import free_port, is_listening
from testkit.servers import start_all

PASSWORD, CONFIDENTIAL, CONFIGURATION_ERROR = "password-of-all-users", "salaries", 78
OTHER_PROTOCOLS = ("AMQP", "MANAGEMENT", "MQTT", "STOMP", "ROCKETMQ")
ACLS = {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:admin"}
AUTHORIZERS = {
    "none": {},
    "confining": ACLS,
    "anonymous superuser": ACLS | {"super.users": "User:admin;User:ANONYMOUS"},
}
# MTLS stands for SSL with required client certificates.
KAFKA_LISTENERS = (["PLAINTEXT"], ["SSL"], ["MTLS"], ["SASL_PLAINTEXT"], ["PLAINTEXT", "SASL_PLAINTEXT"])
# A setup spends most of its time waiting, so this many clusters try setups at once.
CLUSTERS = 4

Setup = collections.namedtuple("Setup", "kafka host has_other_protocols has_bootstrap_user authorizer has_secret")


def succeeds(*command, stdin=""):
    result = subprocess.run(map(str, command), input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT)
    return result.stdout + "\n" if result.returncode == 0 else ""


def http_get(url, user):
    login = {"Authorization": "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()} if user else {}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(urllib.error.HTTPError):
        return opener.open(urllib.request.Request(url, headers=login), timeout=TIMEOUT).read().decode()
    return ""


class Visitor:
    """Tries to reach the stored data as `user`, or anonymously. Each attempt returns whether it has succeeded."""

    def __init__(self, node, user):
        self.node, self.user = node, user
        # Without a user, the protocols that need one get the development login.
        self.login = (user, PASSWORD) if user else ("guest", "guest")

    def kafka(self, listener):
        options = ["-s", f"127.0.0.1:{self.node.kafka_ports[listener]}"]
        if listener in ("SSL", "MTLS"):
            options += ["--tls-ca", authority()]
        if self.user and listener == "MTLS":
            options += ["--tls-cert", trusted_certificate(self.user)]
        if self.user and listener == "SASL_PLAINTEXT":
            options += ["--sasl-user", self.user, "--sasl-password-file", self.node.password_file]
        return bool(
            succeeds(BINARY, "produce", "inbox", *options, stdin="forged")
            or succeeds(BINARY, "consume", "payroll", "--exit", *options)
            or succeeds(BINARY, "user", "enable", "nobody", *options)
        )

    def console(self):
        return "payroll" in http_get(f"http://127.0.0.1:{self.node.admin_port}/v1/topics", self.user)

    def http(self):
        port, server = free_port(), f"127.0.0.1:{self.node.kafka_ports[self.node.kafka_listeners[-1]]}"
        command = [BINARY, "http", "--listen", f"127.0.0.1:{port}", "-s", server]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as proxy:
            try:
                eventually(lambda: is_listening(port), "the start of the proxy")
                return "payroll" in http_get(f"http://127.0.0.1:{port}/topics", self.user)
            finally:
                proxy.kill()

    def amqp(self):
        credentials = pika.PlainCredentials(*self.login)
        parameters = pika.ConnectionParameters("127.0.0.1", self.node.amqp_port, "/", credentials)
        with contextlib.suppress(pika.exceptions.AMQPError), pika.BlockingConnection(parameters) as connection:
            return bool(connection.channel().queue_declare("jobs", passive=True))
        return False

    def amqp10(self):
        def attaches(log_in):
            connection = amqp10.Connection(self.node.amqp_port)
            with contextlib.closing(connection.socket), contextlib.suppress(amqp10.Ended):
                connection = log_in(connection).open()
                return bool(connection.session().receiver("/queues/jobs").remote.source)
            return False

        return attaches(lambda it: it.login(*self.login)) or attaches(lambda it: it.login(mechanism="ANONYMOUS"))

    def management(self):
        return "jobs" in http_get(f"http://127.0.0.1:{self.node.management_port}/api/queues", self.user)

    def mqtt(self):
        with socket.create_connection(("127.0.0.1", self.node.mqtt_port), TIMEOUT) as stream:
            return raw_mqtt.RawClient(stream, 5).connect("device", self.user and self.login, True) == 0

    def stomp(self):
        login = {"login": self.user, "passcode": PASSWORD} if self.user else {}
        with contextlib.closing(raw_stomp.Client(self.node.stomp_port, False)) as client:
            client.write("CONNECT", accept_version="1.2", **login)
            return client.read().command == "CONNECTED"

    def rocketmq(self):
        with contextlib.closing(remoting.Client(self.node.rocketmq_port, False, self.user, PASSWORD)) as client:
            with contextlib.suppress(ConnectionError):
                return client.response(client.send("inbox", "forged", wait=False)).code == remoting.SUCCESS
        return False

    def reached(self, setup):
        """Returns the names of the attempts that succeed."""
        attempts = {f"kafka {name}": lambda name=name: self.kafka(name) for name in setup.kafka}
        # The console and the proxy are Kafka clients that have neither a certificate nor our authority.
        if "PLAINTEXT" in setup.kafka[-1]:
            attempts |= {"console": self.console, "http": self.http}
        if setup.has_other_protocols:
            others = (self.amqp, self.amqp10, self.management, self.mqtt, self.stomp, self.rocketmq)
            attempts |= {attempt.__name__: attempt for attempt in others}
        return {name for name, attempt in attempts.items() if attempt()}


class Protection(unittest.TestCase):
    def prepare(self, count):
        """Returns a stopped cluster with data, the users admin and nobody, and no grants."""
        cluster = Cluster(count, {"cores": 1}, secure=False, protocols=("AMQP", "MANAGEMENT")).start()
        self.addCleanup(cluster.destroy)
        cluster.password_file.write_text(PASSWORD)
        (keys := cluster.nodes[0].work / "keys").write_text(f"admin={PASSWORD}\nnobody={PASSWORD}\n")
        for topic in "payroll", "inbox":
            cluster.cli("produce", topic, stdin=CONFIDENTIAL)
        with pika.BlockingConnection(pika.URLParameters(cluster.nodes[0].amqp_url)) as connection:
            connection.channel().queue_declare("jobs", durable=True)
        for user in "admin", "nobody":
            cluster.cli("user", "create", user, "--password-file", cluster.password_file)
        for node in cluster.nodes:
            node.kill()
            node.base_settings, node.password_file, node.keys = node.settings, cluster.password_file, keys
            node.second_port = free_port()
        return cluster

    def configure(self, node, setup):
        node.kafka_listeners = setup.kafka
        node.kafka_ports = dict(zip(setup.kafka, (node.port, node.second_port), strict=False))
        others = (node.amqp_port, node.management_port, node.mqtt_port, node.stomp_port, node.rocketmq_port)
        other_ports = dict(zip(OTHER_PROTOCOLS, others, strict=True))
        ports = node.kafka_ports | (other_ports if setup.has_other_protocols else {})
        advertised = [name for name in ports if name in setup.kafka or name == "ROCKETMQ"]
        node.settings = node.base_settings | AUTHORIZERS[setup.authorizer]
        node.settings |= {
            "listeners": ",".join(f"{name}://{setup.host}:{port}" for name, port in ports.items()),
            "advertised.listeners": ",".join(f"{name}://127.0.0.1:{ports[name]}" for name in advertised),
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SSL:SSL,MTLS:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT",
            "ssl.keystore.location": trusted_certificate("broker"),
            "ssl.truststore.location": authority(),
            "ssl.principal.mapping.rules": "RULE:^CN=([^,]*).*$/$1/",
            "listener.name.mtls.ssl.client.auth": "required" if "MTLS" in setup.kafka else None,
            "rocketmq.credentials.file": node.keys if setup.has_other_protocols else None,
            "rocketmq.drain.interval.ms": 0,
            "cluster.secret.file": node.password_file if setup.has_secret else None,
        }
        if setup.has_bootstrap_user:
            node.settings |= {"bootstrap.user.name": "admin", "bootstrap.user.password.file": node.password_file}

    def is_refused(self, node):
        """Returns whether `--check` refuses the configuration, in which case a start must fail in the same way."""
        check = subprocess.run([*node.command(), "--check"], capture_output=True, text=True, timeout=TIMEOUT)
        if check.returncode == 0:
            return False
        start = subprocess.run(node.command(), capture_output=True, text=True, timeout=TIMEOUT)
        self.assertEqual([check.returncode, start.returncode], [CONFIGURATION_ERROR] * 2, check.stderr)
        self.assertRegex(check.stderr, r"unrestricted\.access|cluster\.secret\.file")
        self.assertIn(check.stderr.removeprefix("corelane: ").strip(), start.stderr)
        return True

    def assert_stranger_cannot_join(self, cluster, setup):
        stranger = Node(False, ())
        self.addCleanup(stranger.kill)
        stranger.settings["cluster"] = f"{cluster.address},{stranger.address}"
        stranger.spawn()
        eventually(lambda: stranger.is_ready() or "has cluster.secret.file" in stranger.log_text(), stranger.log_tail)
        self.assertFalse(stranger.is_ready(), f"a node without credentials has joined {setup}")
        stranger.kill()

    def check_some(self, count, setups):
        """Tries setups on a cluster of its own. Returns the outcomes, and what the administrator has reached."""
        cluster, outcomes, reached_by_admin = self.prepare(count), collections.Counter(), set()
        for setup in setups:
            has_kafka_logins = setup.kafka[-1] in ("MTLS", "SASL_PLAINTEXT")
            has_logins = has_kafka_logins or setup.has_bootstrap_user or setup.has_other_protocols
            # Without logins, loopback and a PLAINTEXT listener that the operator wrote are open on purpose.
            is_open = not has_logins and (setup.host == "127.0.0.1" or setup.kafka == ["PLAINTEXT"])
            for node in cluster.nodes:
                self.configure(node, setup)
            if self.is_refused(cluster.nodes[0]):
                self.assertFalse(is_open and (count == 1 or setup.kafka == ["PLAINTEXT"]), setup)
                outcomes["refused"] += 1
            elif is_open:
                outcomes["open"] += 1
            else:
                start_all(cluster.nodes)
                node = cluster.nodes[outcomes["protected"] % count]
                reached_by_admin |= Visitor(node, "admin").reached(setup)
                for user in None, "nobody":
                    self.assertEqual(Visitor(node, user).reached(setup), set(), f"{user} in {setup}")
                if count > 1 and setup.kafka[0] == "PLAINTEXT":
                    self.assert_stranger_cannot_join(cluster, setup)
                for node in cluster.nodes:
                    node.kill()
                outcomes["protected"] += 1
        return outcomes, reached_by_admin

    def check_all(self, count, setups):
        # The certificates are created on first use, which is not thread-safe.
        for name in "broker", "admin", "nobody":
            trusted_certificate(name)
        # The threads share this iterator, so each takes the next setup when it is free.
        pending = iter(list(itertools.starmap(Setup, setups)))
        with concurrent.futures.ThreadPoolExecutor(CLUSTERS) as pool:
            results = list(pool.map(lambda _: self.check_some(count, pending), range(CLUSTERS)))
        outcomes = sum((counts for counts, _ in results), collections.Counter())
        reached_by_admin = set().union(*(reached for _, reached in results))
        print(dict(outcomes))
        self.assertTrue(outcomes["refused"] and outcomes["protected"])
        kafka = {f"kafka {name}" for name in ("MTLS", "SASL_PLAINTEXT")}
        others = {"console", "http", "amqp", "amqp10", "management", "mqtt", "stomp", "rocketmq"}
        self.assertEqual(reached_by_admin, kafka | others)

    def test_standalone_node_refuses_to_start_or_protects_everything(self):
        hosts, either = ("127.0.0.1", "0.0.0.0"), (False, True)
        self.check_all(1, itertools.product(KAFKA_LISTENERS, hosts, either, either, AUTHORIZERS, [False]))

    def test_cluster_refuses_to_start_or_protects_everything(self):
        either = (False, True)
        self.check_all(3, itertools.product(KAFKA_LISTENERS, ["0.0.0.0"], either, [False], AUTHORIZERS, either))

    def test_open_node_cannot_join_nodes_that_have_logins(self):
        cluster = self.prepare(3)
        *secured, forgotten = cluster.nodes
        setup = Setup(["PLAINTEXT", "SASL_PLAINTEXT"], "127.0.0.1", False, False, "confining", True)
        for node in secured:
            self.configure(node, setup)
        self.configure(forgotten, setup._replace(kafka=["PLAINTEXT"], authorizer="none"))
        start_all(secured)
        forgotten.spawn()
        eventually(lambda: "requires logins" in forgotten.log_since_start(), forgotten.log_tail)
        self.assertFalse(forgotten.is_ready())
        self.assertFalse(succeeds(BINARY, "consume", "payroll", "--exit", "-s", forgotten.address))
        forgotten.kill()
        self.configure(forgotten, setup)
        forgotten.start()
        self.assertEqual(Visitor(forgotten, None).reached(setup), set())

    def test_opt_out_for_loopback_gives_remote_users_only_their_grants(self):
        cluster = self.prepare(1)
        node = cluster.nodes[0]
        remote = f"AMQP://0.0.0.0:{node.amqp_port},MANAGEMENT://0.0.0.0:{node.management_port}"
        node.settings |= {"listeners": f"PLAINTEXT://{node.address},{remote}", "unrestricted.access": "loopback"}
        node.start()
        cluster.cli("user", "grant", "nobody", "read,manage", "--queue", "mine")
        credentials = pika.PlainCredentials("nobody", PASSWORD)
        parameters = pika.ConnectionParameters("127.0.0.1", node.amqp_port, "/", credentials)
        with pika.BlockingConnection(parameters) as connection:

            def declare():
                return connection.channel().queue_declare("mine", durable=True, arguments={"x-source": "payroll"})

            self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "ACCESS_REFUSED", declare)
            cluster.cli("user", "grant", "nobody", "read", "--topic", "payroll")
            declare()
        cluster.cli("user", "grant", "admin", "--tag", "administrator")
        call = {"words": ["topic", "list"], "login": {"mechanism": "PLAIN", "user": "admin", "password": PASSWORD}}
        url, headers = f"http://127.0.0.1:{node.management_port}/console/call", {"Content-Type": "application/json"}
        request = urllib.request.Request(url, json.dumps(call).encode(), headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT) as page:
            self.assertIn(b"payroll", page.read())

    def test_proxy_on_the_network_does_not_expose_a_local_broker(self):
        node, port = self.prepare(1).nodes[0], free_port()
        command = [BINARY, "http", "--listen", f"0.0.0.0:{port}", "--allow-plaintext", "-s", node.address]
        for options, is_served in ([], False), (["--allow-host", "proxy"], True):
            # The proxy cannot ask a broker that is down whether it has logins.
            node.kill()
            with subprocess.Popen(command + options, stderr=subprocess.PIPE, text=True) as proxy:
                try:
                    self.assertIn("is ready on", proxy.stderr.readline())
                    node.start()
                    self.assertEqual("payroll" in http_get(f"http://127.0.0.1:{port}/topics", None), is_served)
                finally:
                    proxy.kill()
        refused = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        self.assertEqual(refused.returncode, 2)
        self.assertIn("--allow-host", refused.stderr)
