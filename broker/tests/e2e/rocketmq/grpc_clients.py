"""Runs the gRPC SDKs through deploy/rocketmq-proxy against Apache RocketMQ and Corelane, and compares the outcomes.

SCENARIOS is a regular expression that selects scenarios by name, and SDKS is "java" or "python" for only one SDK.
QUICK=1 runs only Corelane, and ROCKETMQ=1 only RocketMQ. The scenarios also have assertions of their own.
"""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import subprocess
import traceback
import unittest

from testkit import packages, rocketmq
from testkit.cases import Broker
from testkit.certificates import authority, trusted_certificate
from testkit.environment import E2E, IS_REFERENCE, QUICK, SECURE, WORK, log, unique
from testkit.polling import eventually
from testkit.ports import free_port, is_free
from testkit.remoting import CLUSTER, Client
from testkit.runner import serving

import grpc_python

SOURCES = pathlib.Path(__file__).with_name("java")
JAVA_SDK = "org.apache.rocketmq:rocketmq-client-java:5.2.2"
SDKS = os.environ.get("SDKS", "java,python").split(",")
CREATE_USER, CREATE_ACL = 3001, 3006
# More concurrent scenarios would exceed the proxy's fixed timeouts of two and three seconds on a small machine.
JAVA_THREADS, PYTHON_THREADS = 10, 4


def failures(outcomes):
    return [name for name, outcome in outcomes.items() if outcome is None]


class Side:
    """A broker and its proxy. If `secure`, `user` may use the names that start with `prefix`, and all keys have `secret`."""

    secure, user, proxy_user, secret = SECURE, None, None, None

    def __init__(self):
        self.prefix, self.proxy = unique("grpc"), None

    @property
    def name_servers(self):
        return ";".join(f"127.0.0.1:{node.name_server_port}" for node in self.nodes)

    def admin(self, node=None):
        node = node or self.nodes[0]
        client = Client(node.rocketmq_port, self.secure, "admin" if self.secure else None, self.secret)
        if self.is_reference:
            client.name_server = Client(node.name_server_port)
        return contextlib.closing(client)

    def run(self):
        """Returns the outcome of each scenario, which is None if it has failed."""
        options = ["--name-servers", self.name_servers]
        if self.secure:
            (key := WORK / f"{self.prefix}.key").write_text(f"{self.proxy_user}={self.secret}\n")
            options += ["--key-file", key, "--broker-ca", authority()]
            options += ["--tls-cert", trusted_certificate("proxy"), "--tls-key", trusted_certificate("proxy")]
        self.proxy = rocketmq.Proxy(WORK, free_port(), options)
        with serving(self.proxy):
            assert is_free(self.proxy.port, "127.0.0.2"), "the proxy listens on all addresses"
            outcomes = self.run_scenarios(os.environ.get("SCENARIOS", ".*"))
            # On a busy machine, RocketMQ exceeds the proxy's fixed timeouts, and the retries duplicate messages.
            if self.is_reference and failures(outcomes):
                log(f"repeating {failures(outcomes)}")
                outcomes |= self.run_scenarios("|".join(failures(outcomes)))
            if failures(outcomes) or os.environ.get("SHOW_LOGS"):
                lines = [line for line in self.proxy.log_text().splitlines() if not line.startswith("\tat ")]
                print("--- the proxy's log", *lines[-300:], sep="\n")
            return outcomes

    def run_scenarios(self, pattern):
        selected = [each for each in grpc_python.SCENARIOS if "python" in SDKS and re.fullmatch(pattern, each.__name__)]
        with concurrent.futures.ThreadPoolExecutor(1 + PYTHON_THREADS) as threads:
            runs = [threads.submit(self.run_java, pattern)] if "java" in SDKS else []
            runs += [threads.submit(self.run_python, each) for each in selected]
            return {name: outcome for run in runs for name, outcome in run.result().items()}

    def run_python(self, scenario):
        name, application = scenario.__name__, grpc_python.Application(self)
        try:
            outcome = str(scenario(application))
            print(f"outcome {name}: {outcome}\nok   {name}")
            return {name: outcome}
        except Exception:
            print(f"FAIL {name}\n{traceback.format_exc()}")
            return {name: None}
        finally:
            application.close()

    def run_java(self, pattern):
        shared = E2E / "testkit/Scenarios.java", SOURCES / "RocketMqScenarios.java"
        # Both have the classes of the gRPC API, and the SDK needs its own.
        libraries = f"{packages.jars(JAVA_SDK)}/*:{rocketmq.jars()}"
        classes = packages.javac(libraries, *shared, *(SOURCES / "grpc").glob("*.java"))
        properties = {"prefix": self.prefix, "reference": self.is_reference, "proxy": self.proxy.address, "threads": JAVA_THREADS}
        properties |= {"broker": f"127.0.0.1:{self.nodes[0].rocketmq_port}", "user": self.user, "secret": self.secret}
        options = [f"-Dsuite.{name}={value}" for name, value in properties.items() if value is not None]
        options.append(f"-Drocketmq.namesrv.addr={self.name_servers}")
        command, outcomes = rocketmq.java(classes, "GrpcSuite", secure=self.secure, options=options), {}
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | {"SCENARIOS": pattern}) as process:
            for line in process.stdout:
                print(line, end="")
                if match := re.fullmatch(r"(?:outcome (\w+): (.*)|FAIL (\w+))\n", line):
                    outcomes[match[1] or match[3]] = match[2]
                elif re.fullmatch(r"\d+ passed, \d+ failed\n", line):
                    return outcomes
        return outcomes | {"the Java program": None}


class Reference(Side):
    is_reference = True

    def run(self):
        server = rocketmq.RocketMq(WORK, free_port(4))
        self.nodes, self.name_server_port, self.rocketmq_port = [self], server.port, server.port + 3
        if self.secure:
            self.user, self.proxy_user, self.secret = "app", "admin", unique("secret")
            server.require_keys("admin", self.secret)
        with serving(server):
            with self.admin() as admin:
                eventually(lambda: admin.call(CLUSTER).json()["brokerAddrTable"], "the broker's registration")
                if self.secure:
                    self.add_user(admin)
            return super().run()

    def add_user(self, admin):
        user, subject = {"username": self.user, "password": self.secret, "userType": "Normal"}, f"User:{self.user}"
        admin.call(CREATE_USER, user, username=self.user).ok()
        rule = {"actions": ["Pub", "Sub"], "decision": "Allow"}
        entries = [rule | {"resource": f"{start}{self.prefix}*"} for start in ("Topic:", "Topic:%DLQ%", "Group:")]
        admin.call(CREATE_ACL, {"subject": subject, "policies": [{"entries": entries}]}, subject=subject).ok()


class Corelane(Side):
    is_reference = False

    def run(self):
        broker = Broker(protocols=("ROCKETMQ",))
        self.nodes = broker.nodes
        if self.secure:
            self.user, self.proxy_user, self.secret = *broker.spare_access_keys[:2], broker.password
            for node in self.nodes:
                node.settings["rocketmq.proxy.users"] = self.proxy_user
        try:
            broker.start()
            if self.secure:
                self.grant(broker)
            outcomes = super().run()
            broker.check_alive()
            return outcomes
        finally:
            broker.destroy()

    def grant(self, broker):
        """Follows docs/operate/secure-rocketmq.md. The proxy may use all names, so only it restricts `user`."""
        broker.cli("user", "grant", self.proxy_user, "read,write,manage", "--topic", "DefaultHeartBeatSyncerTopic")
        broker.cli("user", "grant", self.proxy_user, "read", "--group", "CID_DefaultHeartBeatSyncerTopic")
        broker.cli("user", "grant", self.proxy_user, "read,write", "--topic", "*", "--group", "*")
        broker.cli("user", "grant", self.user, "read,write", "--prefix", "--topic", self.prefix, "--group", self.prefix)


class GrpcClients(unittest.TestCase):
    maxDiff = None

    def test_outcomes_are_the_same(self):
        results = []
        for side in [Reference] if IS_REFERENCE else [Corelane] if QUICK else [Reference, Corelane]:
            log(f"running against {side.__name__}")
            results.append(outcomes := side().run())
            with self.subTest(side.__name__):
                self.assertTrue(outcomes, "SCENARIOS matches no scenario")
                self.assertEqual(failures(outcomes), [], "these have failed")
        self.assertEqual(results[0], results[-1])
