"""Starts `corelane http` next to a broker."""

import json
import socket
import subprocess

import requests

from testkit.cases import BrokerTest
from testkit.certificates import authority, trusted_certificate
from testkit.environment import BINARY, TIMEOUT
from testkit.ports import free_port


class Proxy:
    def __init__(self, broker, *options):
        self.broker, self.port = broker, free_port()
        self.url = f"{'https' if broker.secure else 'http'}://127.0.0.1:{self.port}"
        self.login = (broker.user, broker.password) if broker.secure else None
        command = [BINARY, "http", f"--listen=127.0.0.1:{self.port}", "-s", broker.nodes[0].address]
        if broker.secure:
            command += ["--tls-ca", authority(), "--https-cert", trusted_certificate("proxy")]
        self.process = subprocess.Popen([*command, *options], stderr=subprocess.PIPE, text=True)
        assert "is ready" in (line := self.process.stderr.readline()), line

    def stop(self):
        self.process.terminate()
        output = self.process.communicate(timeout=TIMEOUT)[1]
        assert self.process.returncode == 0 and "panicked" not in output, output

    def request(self, method, path, body=None, **options):
        defaults = {"auth": self.login, "verify": authority(), "timeout": 90}
        return requests.request(method, self.url + path, data=body, **defaults | options)

    def curl(self, path, *options, stdin=b""):
        security = ["--cacert", authority(), "-u", ":".join(self.login)] if self.login else []
        return subprocess.check_output(["curl", "-sS", *security, *options, self.url + path], input=stdin)

    def send_raw(self, data):
        """Returns a plaintext connection with a small receive buffer, on which `data` has been sent."""
        connection = socket.socket()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(TIMEOUT)
        connection.connect(("127.0.0.1", self.port))
        connection.sendall(data)
        return connection

    def metric(self, prefix):
        lines = self.request("GET", "/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"corelane_http_{prefix}"))


def records(response):
    return [json.loads(line) for line in response.content.splitlines()]


def values(response):
    return [record["value"] for record in records(response)]


def json_lines(objects):
    return "\n".join(map(json.dumps, objects))


class ProxyTest(BrokerTest):
    options = ()

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.proxy = Proxy(cls.broker, *cls.options)
        cls.addClassCleanup(cls.proxy.stop)

    def topic(self, partitions=1, *options):
        self.broker.cli("topic", "create", name := self.unique(), "--partitions", partitions, *options)
        self.eventually(lambda: self.proxy.request("GET", f"/topics/{name}").ok)
        return name

    def expect(self, status, method, path, body=None, **options):
        response = self.proxy.request(method, path, body, **options)
        self.assertEqual(response.status_code, status, response.text[:500])
        return response

    def post(self, target, body, status=200, **options):
        return self.expect(status, "POST", f"/topics/{target}", body, **options).json()

    def get(self, target, status=200, **parameters):
        return self.expect(status, "GET", f"/topics/{target}/records", params=parameters)

    def read_all(self, topic, **parameters):
        found, cursor = [], ""
        while True:
            response = self.proxy.request("GET", f"/topics/{topic}/records?cursor={cursor}", params=parameters)
            self.assertTrue(response.ok, response.text[:500])
            found, cursor = found + records(response), response.headers["Corelane-Cursor"]
            if response.headers.get("Corelane-Lag") == "0":
                return found
