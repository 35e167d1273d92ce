"""Runs Karapace on a broker of the AMQP harness."""

import base64
import hashlib
import json
import os
import pathlib
import subprocess

import harness
import requests
from confluent_kafka.schema_registry import SchemaRegistryClient

HOME = pathlib.Path(os.environ["REGISTRY_DIR"])
USER, PASSWORD = "reader", "registry-secret"


class Karapace:
    def __init__(self):
        self.port, self.process, self.log = harness.free_port(), None, harness.WORK / harness.unique("karapace")
        self.scheme = "https" if harness.SECURE else "http"
        self.url = f"{self.scheme}://127.0.0.1:{self.port}"
        self.properties = harness.WORK / "registry.properties"
        secure = f"basic.auth.user.info={USER}:{PASSWORD}\nschema.registry.ssl.truststore.location={harness.authority()}"
        self.properties.write_text(secure if harness.SECURE else "")

    def start(self, broker):
        settings = {
            "bootstrap_uri": broker.kafka_address,
            "port": self.port,
            "advertised_hostname": "127.0.0.1",
            "advertised_protocol": self.scheme,
            "karapace_registry": "true",
            "replication_factor": len(broker.nodes),
            "waiting_time_before_acting_as_master_ms": 500,
            "log_level": "INFO",
        } | (security_settings(broker) if broker.secure else {})
        environment = {f"KARAPACE_{name.upper()}": str(value) for name, value in settings.items()}
        with open(self.log, "ab") as log:
            command = [HOME / "venv/bin/python", "-m", "karapace"]
            self.process = subprocess.Popen(command, cwd=HOME / "src", env=environment, stdout=log, stderr=log)
        try:
            harness.eventually(self.accepts_writes, "Karapace to become the primary", 120)
        except AssertionError as error:
            raise AssertionError(self.log.read_text()[-4000:]) from error

    def accepts_writes(self):
        assert self.process.poll() is None
        options = {"auth": (USER, PASSWORD), "verify": harness.authority(), "timeout": 10}
        try:
            return requests.put(f"{self.url}/config", json={"compatibility": "BACKWARD"}, **options).ok
        except requests.RequestException:
            return False

    def kill(self):
        self.process.kill()
        self.process.wait()

    def client(self):
        secure = {"basic.auth.user.info": f"{USER}:{PASSWORD}", "ssl.ca.location": harness.authority()}
        return SchemaRegistryClient({"url": self.url, "timeout": 60} | (secure if harness.SECURE else {}))


def security_settings(broker):
    digest = base64.b64encode(hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), b"salt", 5000)).decode()
    user = {"username": USER, "algorithm": "sha256", "salt": "salt", "password_hash": digest}
    permission = {"username": USER, "operation": "Write", "resource": ".*"}
    (users := harness.WORK / "users.json").write_text(json.dumps({"users": [user], "permissions": [permission]}))
    return {
        "security_protocol": "SASL_SSL",
        "ssl_cafile": harness.authority(),
        "sasl_mechanism": "SCRAM-SHA-256",
        "sasl_plain_username": broker.user,
        "sasl_plain_password": broker.password,
        "server_tls_certfile": harness.certificate("registry"),
        "server_tls_keyfile": harness.certificate("registry"),
        "registry_authfile": users,
    }
