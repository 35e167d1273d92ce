"""Certificates, tokens and brokers for these tests. Every password has SECRET in it, and no log may."""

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
from comparing.peers.kafka import SettledKafka

TARGET = pathlib.Path(os.environ["TARGET"])
BINARY = os.environ.pop("CORELANE_BIN", TARGET / "release/corelane")
WORK = pathlib.Path(tempfile.mkdtemp(prefix="security-"))
atexit.register(shutil.rmtree, WORK)
SECRET = "pl4nted-secret"
PROTOCOLS = ("PLAINTEXT", None, "SSL", "SASL_PLAINTEXT", "SASL_SSL")
PORTS = itertools.count(int(os.environ.get("FIRST_PORT", 12000 + os.getpid() % 20 * 300)), 6)


def openssl(*words, given=None):
    return subprocess.run(["openssl", *map(str, words)], input=given, capture_output=True, check=True, cwd=WORK).stdout


def certificate(name, signer=None, host="IP:127.0.0.1", key="ec"):
    """A file with its key and the certificate; that alone is beside it, as .crt."""
    kind = ["-pkeyopt", "ec_paramgen_curve:P-256"] if key == "ec" else []
    signed = ["-CA", signer, "-CAkey", signer, "-addext", "basicConstraints=CA:FALSE"] if signer else []
    files = ["-keyout", f"{name}.key", "-out", f"{name}.crt"]
    openssl("req", "-x509", "-newkey", key, *kind, "-nodes", "-subj", f"/O=shop/CN={name}", "-addext", f"subjectAltName={host}", *signed, *files)
    both = WORK / f"{name}.pem"
    both.write_bytes(both.with_suffix(".key").read_bytes() + both.with_suffix(".crt").read_bytes())
    return both


CA = certificate("authority")
TRUSTED = CA.with_suffix(".crt")
OWN = certificate("broker", CA)
SIGNER = certificate("signer", key="rsa:2048")


def encoded(value):
    return base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).decode().rstrip("=")


def key_set(key_id):
    modulus = bytes.fromhex(openssl("rsa", "-in", SIGNER, "-noout", "-modulus").decode().split("=")[1])
    return json.dumps({"keys": [{"kty": "RSA", "kid": key_id, "n": encoded(modulus), "e": "AQAB"}]})


def token(key_id="one", seconds=600, **claims):
    claims = {"iss": "shop", "aud": "broker", "sub": "ann", "iat": int(time.time()), "exp": int(time.time() + seconds), **claims}
    signed = f"{encoded({'alg': 'RS256', 'kid': key_id})}.{encoded(claims)}"
    return f"{signed}.{encoded(openssl('dgst', '-sha256', '-sign', SIGNER, given=signed.encode()))}"


def file(name, text):
    (WORK / f"{name}.new").write_text(text)
    return (WORK / f"{name}.new").rename(WORK / name)


def free_port():
    """The first of six."""
    for port in PORTS:
        try:
            for step in range(6):
                socket.create_server(("127.0.0.1", port + step)).close()
            return port
        except OSError:
            continue


def eventually(holds):
    end = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < end, "not within a minute"
        time.sleep(0.05)


def command(*words, given=""):
    """How `corelane` ends, and all that it says."""
    done = subprocess.run([BINARY, *map(str, words)], input=given, capture_output=True, text=True, timeout=90, cwd=WORK)
    return done.returncode, done.stdout + done.stderr


PASSWORD = file("password", SECRET)
KEYS = f"file://{file('keys.json', key_set('one'))}"
CLASSES = "org.apache.kafka.common.security"
# As Kafka wants them.
OF_LISTENERS = {
    "plain.sasl.jaas.config": f'{CLASSES}.plain.PlainLoginModule required user_pat="{SECRET}" user_paul="{SECRET}";',
    "scram-sha-256.sasl.jaas.config": f"{CLASSES}.scram.ScramLoginModule required;",
    "scram-sha-512.sasl.jaas.config": f"{CLASSES}.scram.ScramLoginModule required;",
    "oauthbearer.sasl.jaas.config": f"{CLASSES}.oauthbearer.OAuthBearerLoginModule required;",
    "oauthbearer.sasl.server.callback.handler.class": f"{CLASSES}.oauthbearer.OAuthBearerValidatorCallbackHandler",
}
SETTINGS = {
    "ssl.keystore.type": "PEM",
    "ssl.keystore.location": OWN,
    "ssl.truststore.type": "PEM",
    "ssl.truststore.location": TRUSTED,
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
    "sasl.oauthbearer.jwks.endpoint.url": KEYS,
    "sasl.oauthbearer.expected.issuer": "shop",
    "sasl.oauthbearer.expected.audience": "broker",
    **{f"listener.name.{name}.{key}": value for name in ("sasl_ssl", "sasl_plaintext") for key, value in OF_LISTENERS.items()},
}
os.environ["SSL_CERT_FILE"] = str(TRUSTED)


class Node:
    """A broker with a listener of each protocol."""

    def __init__(self, more, port=None):
        port = port or free_port()
        self.ports = {name: port + step for step, name in enumerate(PROTOCOLS) if name}
        listeners = ",".join(f"{name}://{self.at(name)}" for name in self.ports)
        settings = {"listeners": listeners, "advertised.listeners": listeners, **SETTINGS, **more}
        lines = "".join(f"{key}={value}\n" for key, value in settings.items() if value is not None)
        if os.environ.get("KAFKA"):
            os.environ["JAVA_TOOL_OPTIONS"] = f"-XX:TieredStopAtLevel=1 -Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={KEYS}"
            lines += f"listeners={listeners},CONTROLLER://127.0.0.1:{port + 1}\ninter.broker.listener.name=PLAINTEXT\n"
            lines += f"listener.security.protocol.map=CONTROLLER:PLAINTEXT,{','.join(f'{name}:{name}' for name in self.ports)}\n"
            self.broker = SettledKafka(TARGET / "compare", port, "4.3.1", lines)
            self.broker.set_up()
        else:
            self.broker = brokers.Corelane(WORK, port, BINARY)
            lines += f"log.dirs={more.get('log.dirs', self.broker.data)}\nadmin.listener=127.0.0.1:{port + 5}\ncores={more.get('cores', 2)}\nstorage.volatile=true\nlog.level=debug\n"
            self.options = ["--config", file(f"{port}.properties", lines)]
            self.broker.command = lambda: [BINARY, *self.options]

    def at(self, protocol):
        return f"127.0.0.1:{self.ports[protocol]}"

    def said(self):
        return self.broker.log.read_text(errors="replace")

    def do(self, *words, given=""):
        code, said = command(*words, "-s", self.at("PLAINTEXT"), given=given)
        assert code == 0, said
        return said

    def metric(self, name):
        page = urllib.request.urlopen(f"http://127.0.0.1:{self.broker.port + 5}/metrics").read().decode()
        return sum(float(line.split()[-1]) for line in page.splitlines() if line.startswith(name))

    def start(self):
        self.broker.start()
        self.do("user", "create", "ann", "--password-file", PASSWORD)
        return self

    def end(self):
        is_alive = self.broker.process is None or self.broker.process.poll() is None
        self.broker.wipe()
        # Of tokens more than "eyJ", which one random id in 13,000 has.
        secrets = (SECRET, OWN.read_text().splitlines()[1], encoded(b'{"alg"'), encoded(b'{"iss"'))
        told = [line for line in self.said().splitlines() if any(each in line for each in secrets)]
        assert os.environ.get("KAFKA") or is_alive and not told, f"{self.said()[-3000:]}\n{is_alive=} {told=}"


class Case(unittest.TestCase):
    def started(self, settings):
        self.addCleanup((node := Node(settings)).end)
        return node.start()

    def three(self, settings, of_last):
        ports = [free_port() for _ in range(3)]
        shared = {"cluster": ",".join(f"127.0.0.1:{port + 4}" for port in ports), "cluster.secret.file": file("secret", SECRET * 2)}
        shared |= {"inter.broker.listener.name": "SASL_SSL", "min.insync.replicas": 2, **settings}
        nodes = [Node(shared | own, port) for port, own in zip(ports, ({}, {}, of_last))]
        for node in nodes:
            self.addCleanup(node.end)
            node.broker.spawn()
        return nodes
