"""Nodes with every security protocol and SASL mechanism, for the security and operations tests.

Every password contains SECRET, and a test fails if SECRET appears in a broker's log.
"""

import functools
import os
import subprocess
import time
import unittest

from . import polling
from .certificates import authority_pem, base64url, certificate, jwks, signed_token, token_signer
from .environment import BINARY, WORK
from .ports import free_port
from .servers import Corelane, ReferenceKafka, metric_samples, properties_text

SECRET = "pl4nted-secret"
PROTOCOLS = ("PLAINTEXT", None, "SSL", "SASL_PLAINTEXT", "SASL_SSL")
# A node has one port for each entry of PROTOCOLS, and then its admin port.
NODE_PORTS = len(PROTOCOLS) + 1
IS_KAFKA = bool(os.environ.get("KAFKA"))
# Some conditions of these tests take a reload interval or a failover.
eventually = functools.partial(polling.eventually, timeout=60)


CA = authority_pem()
CA_CERT = CA.with_suffix(".crt")
BROKER_PEM = certificate("broker", CA)
SIGNER = token_signer()


def token(key_id="one", seconds=600, **claims):
    claims = {
        "iss": "shop",
        "aud": "broker",
        "sub": "ann",
        "iat": int(time.time()),
        "exp": int(time.time() + seconds),
        **claims,
    }
    return signed_token(key_id, claims)


def write_file(name, text):
    """Writes a file in the work directory atomically and returns its path."""
    (WORK / f"{name}.new").write_text(text)
    return (WORK / f"{name}.new").rename(WORK / name)


def run_cli(*args, stdin=""):
    """Runs `corelane` and returns its exit code and its combined stdout and stderr."""
    result = subprocess.run(
        [BINARY, *map(str, args)], input=stdin, capture_output=True, text=True, timeout=90, cwd=WORK
    )
    return result.returncode, result.stdout + result.stderr


PASSWORD_FILE = write_file("password", SECRET)
JWKS_URL = f"file://{write_file('keys.json', jwks('one'))}"
SECURITY_PACKAGE = "org.apache.kafka.common.security"
# Kafka requires these settings for each listener.
LISTENER_SETTINGS = {
    "plain.sasl.jaas.config": f'{SECURITY_PACKAGE}.plain.PlainLoginModule required user_pat="{SECRET}" user_paul="{SECRET}";',
    "scram-sha-256.sasl.jaas.config": f"{SECURITY_PACKAGE}.scram.ScramLoginModule required;",
    "scram-sha-512.sasl.jaas.config": f"{SECURITY_PACKAGE}.scram.ScramLoginModule required;",
    "oauthbearer.sasl.jaas.config": f"{SECURITY_PACKAGE}.oauthbearer.OAuthBearerLoginModule required;",
    "oauthbearer.sasl.server.callback.handler.class": f"{SECURITY_PACKAGE}.oauthbearer.OAuthBearerValidatorCallbackHandler",
}
SETTINGS = {
    # The tests administer a node through its plaintext listener, and most need no authorizer.
    "unrestricted.access": "loopback",
    "ssl.keystore.type": "PEM",
    "ssl.keystore.location": BROKER_PEM,
    "ssl.truststore.type": "PEM",
    "ssl.truststore.location": CA_CERT,
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
    "sasl.oauthbearer.jwks.endpoint.url": JWKS_URL,
    "sasl.oauthbearer.expected.issuer": "shop",
    "sasl.oauthbearer.expected.audience": "broker",
    **{
        f"listener.name.{name}.{key}": value
        for name in ("sasl_ssl", "sasl_plaintext")
        for key, value in LISTENER_SETTINGS.items()
    },
}
os.environ["SSL_CERT_FILE"] = str(CA_CERT)


class Node:
    """A broker with one listener for each security protocol. It is Apache Kafka if KAFKA is set."""

    def __init__(self, overrides, port=None):
        port = port or free_port(NODE_PORTS)
        self.ports = {name: port + step for step, name in enumerate(PROTOCOLS) if name}
        self.admin_address = f"127.0.0.1:{port + len(PROTOCOLS)}"
        if IS_KAFKA:
            os.environ["JAVA_TOOL_OPTIONS"] = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={JWKS_URL}"
            self.broker = ReferenceKafka(WORK, port, SETTINGS | overrides)
            for name in PROTOCOLS[2:]:
                self.broker.add_listener(name, self.ports[name])
            return
        self.broker = Corelane(WORK, port)
        listeners = ",".join(f"{name}://{self.address(name)}" for name in self.ports)
        settings = {
            "listeners": listeners,
            "advertised.listeners": listeners,
            "admin.listener": self.admin_address,
            "log.dirs": self.broker.data,
            "log.level": "debug",
            "cores": 2,
            "storage.volatile": "true",
        }
        # All settings come from a file, which the command line would override.
        file = write_file(f"{port}.properties", properties_text(settings | SETTINGS | overrides))
        self.broker.settings, self.broker.options = dict.fromkeys(settings), ["--config", file]

    def address(self, protocol):
        return f"127.0.0.1:{self.ports[protocol]}"

    def log_text(self):
        return self.broker.log_text()

    def cli(self, *args, stdin=""):
        """Runs a CLI command against this node, asserts that it succeeds and returns its output."""
        code, output = run_cli(*args, "-s", self.address("PLAINTEXT"), stdin=stdin)
        assert code == 0, output
        return output

    def metric(self, name):
        return sum(metric_samples(self.admin_address, name))

    def start(self):
        self.broker.start()
        self.cli("user", "create", "ann", "--password-file", PASSWORD_FILE)
        return self

    def destroy(self):
        """Kills the broker, and asserts that it had not crashed and that its log contains no secret."""
        is_alive = not self.broker.has_crashed
        self.broker.wipe()
        # Match more of a token than its "eyJ" prefix, which one random ID in 13,000 also contains.
        secrets = (SECRET, BROKER_PEM.read_text().splitlines()[1], base64url(b'{"alg"'), base64url(b'{"iss"'))
        leaked = [line for line in self.log_text().splitlines() if any(item in line for item in secrets)]
        assert IS_KAFKA or is_alive and not leaked, f"{self.log_text()[-3000:]}\n{is_alive=} {leaked=}"


class BrokerTestCase(unittest.TestCase):
    def start_node(self, settings):
        self.addCleanup((node := Node(settings)).destroy)
        return node.start()

    def spawn_cluster(self, settings, last_node_settings):
        """Spawns a three-node cluster without waiting for it to become ready."""
        # Node IDs follow the order of the addresses.
        ports = sorted(free_port(NODE_PORTS) for _ in range(3))
        shared = {
            "cluster": ",".join(f"127.0.0.1:{port + 4}" for port in ports),
            "cluster.secret.file": write_file("secret", SECRET * 2),
        }
        shared |= {"inter.broker.listener.name": "SASL_SSL", "min.insync.replicas": 2, **settings}
        nodes = [Node(shared | overrides, port) for port, overrides in zip(ports, ({}, {}, last_node_settings))]
        for node in nodes:
            self.addCleanup(node.destroy)
            node.broker.spawn()
        return nodes
