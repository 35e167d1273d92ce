"""Certificates, tokens and broker processes for the security and operations tests.

Every password contains SECRET, and a test fails if SECRET appears in a broker's log.
"""

import atexit
import base64
import itertools
import json
import os
import pathlib
import shutil
import socket
import subprocess
import tempfile
import time
import unittest
import urllib.request

from comparing import brokers
from comparing.peers.kafka import ConfiguredKafka

TARGET = pathlib.Path(os.environ["TARGET"])
BINARY = os.environ.pop("CORELANE_BIN", TARGET / "release/corelane")
WORK = pathlib.Path(tempfile.mkdtemp(prefix="security-"))
atexit.register(shutil.rmtree, WORK)
SECRET = "pl4nted-secret"
PROTOCOLS = ("PLAINTEXT", None, "SSL", "SASL_PLAINTEXT", "SASL_SSL")
PORTS = itertools.count(int(os.environ.get("FIRST_PORT", 12000 + os.getpid() % 20 * 300)), 6)


def openssl(*args, stdin=None):
    return subprocess.run(["openssl", *map(str, args)], input=stdin, capture_output=True, check=True, cwd=WORK).stdout


def certificate(name, signer=None, host="IP:127.0.0.1", key="ec"):
    """Creates NAME.pem with a private key and its certificate, and NAME.crt with only the certificate."""
    key_options = ["-pkeyopt", "ec_paramgen_curve:P-256"] if key == "ec" else []
    ca_options = ["-CA", signer, "-CAkey", signer, "-addext", "basicConstraints=CA:FALSE"] if signer else []
    files = ["-keyout", f"{name}.key", "-out", f"{name}.crt"]
    openssl(
        "req",
        "-x509",
        "-newkey",
        key,
        *key_options,
        "-nodes",
        "-subj",
        f"/O=shop/CN={name}",
        "-addext",
        f"subjectAltName={host}",
        *ca_options,
        *files,
    )
    pem = WORK / f"{name}.pem"
    pem.write_bytes(pem.with_suffix(".key").read_bytes() + pem.with_suffix(".crt").read_bytes())
    return pem


CA = certificate("authority")
CA_CERT = CA.with_suffix(".crt")
BROKER_PEM = certificate("broker", CA)
SIGNER = certificate("signer", key="rsa:2048")


def base64url(value):
    return (
        base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).decode().rstrip("=")
    )


def jwks(key_id):
    modulus = bytes.fromhex(openssl("rsa", "-in", SIGNER, "-noout", "-modulus").decode().split("=")[1])
    return json.dumps({"keys": [{"kty": "RSA", "kid": key_id, "n": base64url(modulus), "e": "AQAB"}]})


def token(key_id="one", seconds=600, **claims):
    claims = {
        "iss": "shop",
        "aud": "broker",
        "sub": "ann",
        "iat": int(time.time()),
        "exp": int(time.time() + seconds),
        **claims,
    }
    signed = f"{base64url({'alg': 'RS256', 'kid': key_id})}.{base64url(claims)}"
    return f"{signed}.{base64url(openssl('dgst', '-sha256', '-sign', SIGNER, stdin=signed.encode()))}"


def write_file(name, text):
    """Writes a file in the work directory atomically and returns its path."""
    (WORK / f"{name}.new").write_text(text)
    return (WORK / f"{name}.new").rename(WORK / name)


def free_port():
    """Returns the first of six consecutive free ports."""
    for port in PORTS:
        try:
            for step in range(6):
                socket.create_server(("127.0.0.1", port + step)).close()
            return port
        except OSError:
            continue


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "condition not met within 60 s"
        time.sleep(0.05)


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
        port = port or free_port()
        self.ports = {name: port + step for step, name in enumerate(PROTOCOLS) if name}
        listeners = ",".join(f"{name}://{self.address(name)}" for name in self.ports)
        settings = {"listeners": listeners, "advertised.listeners": listeners, **SETTINGS, **overrides}
        lines = "".join(f"{key}={value}\n" for key, value in settings.items() if value is not None)
        if os.environ.get("KAFKA"):
            os.environ["JAVA_TOOL_OPTIONS"] = (
                f"-XX:TieredStopAtLevel=1 -Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={JWKS_URL}"
            )
            lines += f"listeners={listeners},CONTROLLER://127.0.0.1:{port + 1}\ninter.broker.listener.name=PLAINTEXT\n"
            lines += f"listener.security.protocol.map=CONTROLLER:PLAINTEXT,{','.join(f'{name}:{name}' for name in self.ports)}\n"
            self.broker = ConfiguredKafka(TARGET / "compare", port, "4.3.1", lines)
            self.broker.set_up()
        else:
            self.broker = brokers.Corelane(WORK, port, BINARY)
            lines += f"log.dirs={overrides.get('log.dirs', self.broker.data)}\ncores={overrides.get('cores', 2)}\nstorage.volatile=true\nlog.level=debug\n"
            lines = f"admin.listener=127.0.0.1:{port + 5}\n{lines}"
            self.options = ["--config", write_file(f"{port}.properties", lines)]
            self.broker.command = lambda: [BINARY, *self.options]

    def address(self, protocol):
        return f"127.0.0.1:{self.ports[protocol]}"

    def log_text(self):
        return self.broker.log.read_text(errors="replace")

    def cli(self, *args, stdin=""):
        """Runs a CLI command against this node, asserts that it succeeds and returns its output."""
        code, output = run_cli(*args, "-s", self.address("PLAINTEXT"), stdin=stdin)
        assert code == 0, output
        return output

    def metric(self, name):
        page = urllib.request.urlopen(f"http://127.0.0.1:{self.broker.port + 5}/metrics").read().decode()
        return sum(float(line.split()[-1]) for line in page.splitlines() if line.startswith(name))

    def start(self):
        self.broker.start()
        self.cli("user", "create", "ann", "--password-file", PASSWORD_FILE)
        return self

    def destroy(self):
        """Kills the broker, and asserts that it had not crashed and that its log contains no secret."""
        is_alive = self.broker.process is None or self.broker.process.poll() is None
        self.broker.wipe()
        # Match more of a token than its "eyJ" prefix, which one random ID in 13,000 also contains.
        secrets = (SECRET, BROKER_PEM.read_text().splitlines()[1], base64url(b'{"alg"'), base64url(b'{"iss"'))
        leaked = [line for line in self.log_text().splitlines() if any(item in line for item in secrets)]
        assert os.environ.get("KAFKA") or is_alive and not leaked, f"{self.log_text()[-3000:]}\n{is_alive=} {leaked=}"


class BrokerTestCase(unittest.TestCase):
    def start_node(self, settings):
        self.addCleanup((node := Node(settings)).destroy)
        return node.start()

    def spawn_cluster(self, settings, last_node_settings):
        """Spawns a three-node cluster without waiting for it to become ready."""
        ports = [free_port() for _ in range(3)]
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
