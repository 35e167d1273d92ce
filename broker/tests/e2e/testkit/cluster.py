"""Broker processes and base classes for the AMQP tests.

Derive from BrokerTest, whose tests all share one broker, or from ClusterTest to stop and start nodes. The variables
that select the broker are listed in ../run. To run one file:

    CORELANE_BIN=target/debug/corelane python -m unittest discover -s broker/tests/amqp/pika -p test_access.py
"""

import atexit
import ctypes
import functools
import itertools
import os
import pathlib
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.parse
import uuid

import pika
import requests

BINARY = os.path.abspath(os.environ.get("CORELANE_BIN", "target/release/corelane"))
NODES = int(os.environ.get("NODES", "1"))
SECURE = bool(os.environ.get("SECURE"))
QUICK = bool(os.environ.get("QUICK"))
IS_EXTERNAL = "AMQP_URL" in os.environ
# How long anything may take before a test fails, in seconds. It is generous because machines can be busy.
TIMEOUT = 30
PR_SET_PDEATHSIG = 1

WORK = pathlib.Path(tempfile.mkdtemp(prefix="amqp-"))
atexit.register(shutil.rmtree, WORK, ignore_errors=True)
signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

corelane_only = unittest.skipIf(IS_EXTERNAL, "needs a Corelane broker that the harness has started")


def unique(prefix="test"):
    """Returns a name that no other test uses."""
    return f"{prefix}-{uuid.uuid4().hex[:12]}"


def quote(name):
    """Escapes a name, such as the virtual host "/", for use in a URL path."""
    return urllib.parse.quote(name, safe="")


def eventually(condition, what="the condition", timeout=TIMEOUT):
    """Polls `condition` until its result is true, and returns that result."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout} s waiting for {what}"
        time.sleep(0.05)
    return result


@functools.cache
def certificate(name):
    """Returns a PEM file with a private key and a certificate for CN=name, signed by certificate("authority")."""
    key, signed, pem = (WORK / f"{name}.{suffix}" for suffix in ("key", "crt", "pem"))
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    command += ["-subj", f"/CN={name}", "-keyout", key, "-out", signed]
    if name == "authority":
        command += ["-addext", "keyUsage=keyCertSign"]
    else:
        command += ["-CA", certificate("authority"), "-CAkey", certificate("authority")]
        command += ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(command, check=True, capture_output=True)
    pem.write_bytes(key.read_bytes() + signed.read_bytes())
    return str(pem)


def authority():
    """Returns the file with the certificate that clients must trust."""
    return certificate("authority").removesuffix(".pem") + ".crt"


# Ports below the ephemeral range, so that no outgoing connection takes one while its node is down.
PORTS = itertools.count(random.randrange(20000, 31000))


def free_port():
    for port in PORTS:
        try:
            socket.create_server(("127.0.0.1", port)).close()
            return port
        except OSError:
            continue


class Node:
    """One Corelane process with two shards. Changes to `settings` take effect at the next start."""

    def __init__(self, secure):
        self.directory = pathlib.Path(tempfile.mkdtemp(dir=WORK))
        self.process, self.is_paused = None, False
        self.kafka_port, self.amqp_port, self.management_port, self.admin_port = (free_port() for _ in range(4))
        self.kafka_address = f"127.0.0.1:{self.kafka_port}"
        suffix = "s" if secure else ""
        self.amqp_url = f"amqp{suffix}://127.0.0.1:{self.amqp_port}"
        self.management_url = f"http{suffix}://127.0.0.1:{self.management_port}"
        names = ("SASL_SSL", "AMQPS", "MANAGEMENTS") if secure else ("PLAINTEXT", "AMQP", "MANAGEMENT")
        ports = (self.kafka_port, self.amqp_port, self.management_port)
        self.settings = {
            "listeners": ",".join(f"{name}://127.0.0.1:{port}" for name, port in zip(names, ports)),
            "admin.listener": f"127.0.0.1:{self.admin_port}",
            "log.dirs": self.directory / "data",
            "cores": 2,
            "cores.pin": "false",
            "commit.log.bytes": 32 << 20,
            "storage.volatile": "true",
            "group.initial.rebalance.delay.ms": 0,
            # Short enough for failover tests, and long enough that a busy machine does not cause a failover.
            "broker.session.timeout.ms": 3000,
            "controller.quorum.fetch.timeout.ms": 1500,
        }

    @property
    def is_serving(self):
        return self.process is not None and not self.is_paused

    def spawn(self):
        """Starts the process without waiting for it."""
        options = [f"--set={name}={value}" for name, value in self.settings.items() if value is not None]
        environment = {name: value for name, value in os.environ.items() if name != "CORELANE_BIN"}
        # The kernel kills the node when the thread that started it exits, even if the tests are killed.
        die_with_parent = functools.partial(ctypes.CDLL(None).prctl, PR_SET_PDEATHSIG, signal.SIGKILL)
        is_main = threading.current_thread() is threading.main_thread()
        with open(self.directory / "log", "ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(
                [BINARY, *options],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                preexec_fn=die_with_parent if is_main else None,
            )

    def wait_until_ready(self):
        def is_ready():
            self.check_alive()
            return " is ready on " in self.log_text()

        eventually(is_ready, "the node to start", 3 * TIMEOUT)

    def start(self):
        self.spawn()
        self.wait_until_ready()
        return self

    def kill(self, how=signal.SIGKILL):
        """Ends the process, by default like kill -9."""
        if self.process is not None:
            self.process.send_signal(how)
            self.resume()
            self.process.wait(3 * TIMEOUT)
            self.process = None

    def stop(self):
        """Shuts the node down gracefully."""
        self.kill(signal.SIGTERM)

    def restart(self):
        """Kills the node like kill -9, and starts it again."""
        self.kill()
        self.start()

    def pause(self):
        self.process.send_signal(signal.SIGSTOP)
        self.is_paused = True

    def resume(self):
        self.process.send_signal(signal.SIGCONT)
        self.is_paused = False

    def check_alive(self):
        """Fails if the process has exited although the test did not stop it."""
        if self.process is not None and self.process.poll() is not None:
            raise AssertionError(f"the node exited with {self.process.returncode}:\n{self.log_text()[-3000:]}")

    def log_text(self):
        """Returns the output since the last start."""
        return (self.directory / "log").read_bytes()[self.log_start :].decode(errors="replace")

    def metric(self, prefix):
        """Returns the sum of the samples whose lines start with `prefix`."""
        page = requests.get(f"http://127.0.0.1:{self.admin_port}/metrics", timeout=TIMEOUT).text
        return sum(float(line.split()[-1]) for line in page.splitlines() if line.startswith(prefix))


class Endpoints:
    """Opens connections to `nodes` as the administrator `user`. Successive calls use different nodes."""

    def __init__(self, nodes, user, password):
        self.nodes, self.user, self.password = nodes, user, password
        self.turns = itertools.count()

    def next_node(self):
        serving = [node for node in self.nodes if node.is_serving]
        return serving[next(self.turns) % len(serving)]

    def parameters(self, node=None, vhost="/", user=None, password=None, client_certificate=None, **options):
        """Returns pika's connection parameters. `options` are those of pika.ConnectionParameters."""
        url = urllib.parse.urlsplit((node or self.next_node()).amqp_url)
        if url.scheme == "amqps":
            context = ssl.create_default_context(cafile=None if IS_EXTERNAL else authority())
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
        options.setdefault("verify", authority() if base.startswith("https") and not IS_EXTERNAL else True)
        auth = (self.user, self.password) if auth is None else auth
        return requests.request(method, url, json=body, auth=auth, timeout=TIMEOUT, **options)

    def check_alive(self):
        pass


class ExternalBroker(Endpoints):
    """The broker at AMQP_URL and MANAGEMENT_URL. It is its own only node."""

    is_serving = True

    def __init__(self):
        self.amqp_url, self.management_url = os.environ["AMQP_URL"], os.environ.get("MANAGEMENT_URL", "").rstrip("/")
        url = urllib.parse.urlsplit(self.amqp_url)
        super().__init__([self], *(urllib.parse.unquote(part or "guest") for part in (url.username, url.password)))


class Broker(Endpoints):
    """A standalone node or a cluster. If `secure`, it uses TLS, SASL and an authorizer, and has no guest user."""

    def __init__(self, nodes=NODES, settings=None, secure=SECURE):
        credentials = ("admin", unique("password")) if secure else ("guest", "guest")
        super().__init__([Node(secure) for _ in range(nodes)], *credentials)
        self.secure, shared = secure, {}
        self.password_file = self.nodes[0].directory / "password"
        if nodes > 1:
            shared["cluster"] = ",".join(node.kafka_address for node in self.nodes)
        if secure:
            self.password_file.write_text(self.password)
            shared |= {
                "ssl.keystore.location": certificate("broker"),
                "ssl.truststore.location": authority(),
                "cluster.secret.file": self.password_file if nodes > 1 else None,
                "authorizer.class.name": "StandardAuthorizer",
                "super.users": f"User:{self.user}",
                "bootstrap.user.name": self.user,
                "bootstrap.user.password.file": self.password_file,
            }
        for number, node in enumerate(self.nodes, 1):
            node.settings |= {"node.id": number} | shared | (settings or {})

    def start(self):
        """Starts or resumes the nodes that are not serving, and waits until the broker is healthy."""
        down = [node for node in self.nodes if not node.is_serving]
        for node in down:
            node.resume() if node.is_paused else node.spawn()
        for node in down:
            node.wait_until_ready()
        if down and len(self.nodes) > 1:
            self.cli("cluster", "wait", "--timeout", 2 * TIMEOUT)
        return self

    def destroy(self):
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            if os.environ.get("SHOW_LOGS") and (node.directory / "log").exists():
                print(f"--- {node.kafka_address}\n{(node.directory / 'log').read_text()}", file=sys.stderr)
            shutil.rmtree(node.directory)

    def check_alive(self):
        for node in self.nodes:
            node.check_alive()

    @property
    def kafka_address(self):
        return ",".join(node.kafka_address for node in self.nodes if node.is_serving)

    def kafka_config(self):
        """Returns the settings with which confluent-kafka connects as the administrator."""
        security = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-256"}
        security |= {"sasl.username": self.user, "sasl.password": self.password}
        return {"bootstrap.servers": self.kafka_address} | (
            security | {"ssl.ca.location": authority()} if self.secure else {}
        )

    def cli(self, *args, stdin="", check=True):
        """Runs `corelane ARGS` as the administrator, and returns its stdout, followed by its stderr if it fails."""
        command = [BINARY, *args, "-s", self.kafka_address]
        if self.secure:
            command += ["--tls-ca", authority(), "--sasl-user", self.user, "--sasl-password-file", self.password_file]
        result = subprocess.run(map(str, command), input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT)
        assert not check or result.returncode == 0, result.stdout + result.stderr
        return result.stdout + (result.stderr if result.returncode else "")


@functools.cache
def shared_broker():
    if IS_EXTERNAL:
        return ExternalBroker()
    broker = Broker()
    atexit.register(broker.destroy)
    return broker


def close_quietly(connection):
    try:
        connection.close()
    except (pika.exceptions.AMQPError, OSError):
        pass


class BrokerTest(unittest.TestCase):
    """Tests against `self.broker`, which they share with other classes.

    A class that sets `settings`, `nodes` or `secure` gets a broker of its own, whose nodes it may stop. They are
    started again before the next test. Such a class is skipped for an external broker.
    """

    settings = nodes = secure = None
    unique, eventually = staticmethod(unique), staticmethod(eventually)

    @classmethod
    def setUpClass(cls):
        if (cls.settings, cls.nodes, cls.secure) == (None, None, None):
            cls.broker = shared_broker()
        elif IS_EXTERNAL:
            raise unittest.SkipTest("needs a broker of its own")
        elif QUICK and (cls.nodes or 1) > 1:
            raise unittest.SkipTest("needs a cluster of its own")
        else:
            cls.broker = Broker(cls.nodes or NODES, cls.settings, SECURE if cls.secure is None else cls.secure)
            cls.addClassCleanup(cls.broker.destroy)
        if not IS_EXTERNAL:
            cls.broker.start()

    def setUp(self):
        if not IS_EXTERNAL:
            # Report a crash in the test that caused it, and give the next test a running broker.
            for node in self.broker.nodes:
                if node.process is not None and node.process.poll() is not None:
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
