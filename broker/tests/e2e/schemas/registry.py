"""Provides a schema registry: the one at REGISTRY_URL, or else Apicurio Registry from REGISTRY_JAR.

Clients reach it through a reverse proxy, so that any registry can be given TLS, a password and an outage.
"""

import base64
import contextlib
import http.server
import os
import ssl
import subprocess
import threading

import harness
import requests
from confluent_kafka.schema_registry import SchemaRegistryClient

LOGIN = "reader:registry-secret"
BASE_PATH = "/registry"


class Registry:
    def __init__(self):
        self.port, self.is_down = harness.free_port(), False
        self.scheme = "https" if harness.SECURE else "http"
        self.url = f"{self.scheme}://127.0.0.1:{self.port}{BASE_PATH}"
        self.properties = harness.WORK / "registry.properties"
        secure = f"basic.auth.user.info={LOGIN}\nschema.registry.ssl.truststore.location={harness.authority()}"
        self.properties.write_text(secure if harness.SECURE else "")

    @contextlib.contextmanager
    def running(self):
        with contextlib.ExitStack() as stack:
            upstream = os.environ.get("REGISTRY_URL") or stack.enter_context(apicurio())
            proxy = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", self.port), Forwarder))
            proxy.registry, proxy.upstream = self, upstream.rstrip("/")
            if harness.SECURE:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(harness.certificate("registry"))
                proxy.socket = context.wrap_socket(proxy.socket, server_side=True)
            threading.Thread(target=proxy.serve_forever).start()
            stack.callback(proxy.shutdown)
            yield

    def client(self):
        secure = {"basic.auth.user.info": LOGIN, "ssl.ca.location": harness.authority()}
        return SchemaRegistryClient({"url": self.url, "timeout": 60} | (secure if harness.SECURE else {}))


class Forwarder(http.server.BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.registry.is_down:
            return
        if harness.SECURE and self.headers["Authorization"] != f"Basic {base64.b64encode(LOGIN.encode()).decode()}":
            self.send_error(401)
            return
        headers = {name: self.headers[name] for name in ("Accept", "Content-Type")}
        url = self.server.upstream + self.path[len(BASE_PATH) :]
        response = requests.request(self.command, url, data=body, headers=headers, timeout=60)
        self.send_response(response.status_code)
        self.send_header("Content-Length", len(response.content))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(response.content)

    do_GET = do_POST = forward

    def log_message(self, *_):
        """Keeps requests out of the test report."""


@contextlib.contextmanager
def apicurio():
    """Runs Apicurio Registry with its schemas in memory, and yields the URL of its Confluent-compatible API."""
    port, log = harness.free_port(), harness.WORK / "apicurio.log"
    url = f"http://127.0.0.1:{port}/apis/ccompat/v6"
    options = ["-XX:TieredStopAtLevel=1", "-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={port}"]
    with open(log, "wb") as output:
        command = ["java", *options, "-jar", os.environ["REGISTRY_JAR"]]
        process = subprocess.Popen(command, cwd=harness.WORK, stdout=output, stderr=output)

    def is_ready():
        assert process.poll() is None, log.read_text()[-4000:]
        try:
            return requests.get(f"{url}/subjects", timeout=10).ok
        except requests.RequestException:
            return False

    try:
        harness.eventually(is_ready, "Apicurio Registry to start", 120)
        yield url
    finally:
        process.kill()
        process.wait()
