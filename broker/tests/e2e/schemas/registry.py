"""Provides a schema registry: the one at REGISTRY_URL, or else Apicurio Registry from REGISTRY_JAR.

Clients reach it through a reverse proxy, so that any registry can be given TLS, a password and an outage.
"""

import base64
import contextlib
import http.server
import os
import ssl
import threading

import requests
from confluent_kafka.schema_registry import SchemaRegistryClient

from testkit.certificates import authority, trusted_certificate
from testkit.environment import SECURE, WORK
from testkit.ports import free_port
from testkit.servers import JAVA, Server

LOGIN = "reader:registry-secret"
BASE_PATH = "/registry"


class Registry:
    def __init__(self):
        self.port, self.is_down = free_port(), False
        self.scheme = "https" if SECURE else "http"
        self.url = f"{self.scheme}://127.0.0.1:{self.port}{BASE_PATH}"
        self.properties = WORK / "registry.properties"
        secure = f"basic.auth.user.info={LOGIN}\nschema.registry.ssl.truststore.location={authority()}"
        self.properties.write_text(secure if SECURE else "")

    @contextlib.contextmanager
    def running(self):
        with contextlib.ExitStack() as stack:
            if not (upstream := os.environ.get("REGISTRY_URL")):
                stack.callback((apicurio := Apicurio()).kill)
                upstream = apicurio.start().url
            proxy = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", self.port), Forwarder))
            proxy.registry, proxy.upstream = self, upstream.rstrip("/")
            if SECURE:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(trusted_certificate("registry"))
                proxy.socket = context.wrap_socket(proxy.socket, server_side=True)
            threading.Thread(target=proxy.serve_forever).start()
            stack.callback(proxy.shutdown)
            yield

    def client(self):
        secure = {"basic.auth.user.info": LOGIN, "ssl.ca.location": authority()}
        return SchemaRegistryClient({"url": self.url, "timeout": 60} | (secure if SECURE else {}))


class Forwarder(http.server.BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.registry.is_down:
            return
        if SECURE and self.headers["Authorization"] != f"Basic {base64.b64encode(LOGIN.encode()).decode()}":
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


class Apicurio(Server):
    """Apicurio Registry with its schemas in memory. `url` is its Confluent-compatible API."""

    name = "apicurio"

    def __init__(self):
        super().__init__(WORK, free_port())
        self.url = f"http://{self.address}/apis/ccompat/v6"

    def command(self):
        options = [f"-Dquarkus.http.host={self.host}", f"-Dquarkus.http.port={self.port}"]
        return [*JAVA, *options, "-jar", os.environ["REGISTRY_JAR"]]

    def is_ready(self):
        return requests.get(f"{self.url}/subjects", timeout=10).ok
