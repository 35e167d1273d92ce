"""Links, loadgen and the CLI log in with OAUTHBEARER, and replace their tokens in time."""

import base64
import http.server
import json
import pathlib
import ssl
import subprocess
import threading
import unittest

from testkit.environment import BINARY, WORK, unique
from testkit.security import BROKER_PEM, CA_CERT, SECRET, BrokerTestCase, eventually, run_cli, token, write_file
from testkit.servers import properties_text

LOADGEN = pathlib.Path(BINARY).with_name("loadgen")
URL = "sasl.oauthbearer.token.endpoint.url"
MODULE = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required"


def jaas(secret=SECRET, truststore=CA_CERT):
    options = f'clientId="app" clientSecret="{secret}" scope="read write" ssl.truststore.location="{truststore}"'
    return {"sasl.jaas.config": f'{MODULE} {options} extension_pool="7";'}


class TokenHandler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        provider, form = self.server, self.rfile.read(int(self.headers["content-length"]))
        login = base64.b64decode(self.headers["authorization"].removeprefix("Basic ")).decode()
        provider.requests += 1
        provider.is_responsive.wait()
        if self.path != "/token":
            status, body = 307, {}
        elif (login, form) != (f"app:{SECRET}", b"grant_type=client_credentials&scope=read+write"):
            status, body = 401, {"error": "invalid_client", "error_description": login}
        else:
            status, body = 200, {"access_token": token(seconds=provider.seconds), "expires_in": provider.seconds}
        head = f"HTTP/1.1 {status} -\r\nlocation: /token\r\ncontent-length: {len(json.dumps(body))}"
        self.wfile.write(f"{head}\r\n\r\n{json.dumps(body)}".encode())


class IdentityProvider(http.server.ThreadingHTTPServer):
    """An HTTPS token endpoint, whose tokens last for `seconds`. Its errors quote the client's secret."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), TokenHandler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(BROKER_PEM)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"https://127.0.0.1:{self.server_port}/token"
        self.seconds, self.requests, self.is_responsive = 600, 0, threading.Event()
        self.is_responsive.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, client_address):
        """Ignores clients that have stopped waiting."""


class OAuthClients(BrokerTestCase):
    def setUp(self):
        self.provider = IdentityProvider()
        self.addCleanup(self.provider.server_close)
        self.addCleanup(self.provider.shutdown)
        self.source = self.start_node({"sasl.oauthbearer.clock.skew.seconds": 0})
        self.address = self.source.address("SASL_SSL")
        self.source.cli("topic", "create", "t")

    def properties(self, overrides):
        settings = {
            "bootstrap.servers": self.address,
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "OAUTHBEARER",
            URL: self.provider.url,
        }
        return write_file(unique(), properties_text(settings | jaas() | overrides))

    def start_target(self):
        self.target = self.start_node({"link.config.dir": WORK, "link.sync.interval.ms": 200})

    def create_link(self, name, overrides):
        options = ["--from", self.address, "--config", self.properties(overrides).name, "--prefix", f"{name}."]
        return run_cli("link", "create", name, *options, "-s", self.target.address("PLAINTEXT"))

    def assert_copies(self, link):
        self.source.cli("produce", "t", stdin=(value := unique()))
        consume = ["consume", f"{link}.t", "--exit", "-s", self.target.address("PLAINTEXT")]
        eventually(lambda: value in run_cli(*consume)[1], f"link {link} copies a record")

    def test_connections_of_a_link_share_one_token(self):
        self.start_target()
        self.assertEqual(self.create_link("a", {})[0], 0)
        self.assert_copies("a")
        self.assertGreater(self.source.metric("corelane_logins_total"), 2)
        self.assertEqual(self.provider.requests, 1)

    def test_link_replaces_tokens_and_recovers_from_a_hung_provider(self):
        self.start_target()
        self.provider.seconds = 6
        self.assertEqual(self.create_link("a", {})[0], 0)
        eventually(lambda: self.provider.requests >= 4, "the first token has expired")
        self.assert_copies("a")
        self.provider.is_responsive.clear()
        eventually(lambda: "cannot get a token" in self.target.log_text(), "the link reports the outage")
        password = f'PlainLoginModule required username="ann" password="{SECRET}";'
        self.assertEqual(self.create_link("b", {"sasl.mechanism": "PLAIN", "sasl.jaas.config": password})[0], 0)
        self.assert_copies("b")
        self.provider.is_responsive.set()
        self.assert_copies("a")

    def test_link_reads_its_token_file_for_every_login(self):
        self.start_target()
        file = write_file("rotated", token(seconds=8))
        self.assertEqual(self.create_link("a", {URL: f"file://{file}", "sasl.jaas.config": None})[0], 0)
        eventually(lambda: "link failed to synchronize" in self.target.log_text(), "the token expires")
        write_file("rotated", token() + "\n")
        self.assert_copies("a")

    def test_link_errors_name_the_cause_and_no_secret(self):
        self.start_target()
        for overrides, expected in (
            ({"bootstrap.servers": None}, "bootstrap.servers must list"),
            ({"bootstrap.servers": "elsewhere:9092"}, "not in the file's bootstrap.servers"),
            ({URL: None}, f"requires {URL}"),
            (jaas(secret=f"{SECRET}2"), "401 Unauthorized (invalid_client)"),
            (jaas(truststore=WORK / "signer.crt"), "not signed by a trusted CA"),
            ({URL: f"{self.provider.url}/{SECRET}"}, "307"),
            ({URL: f"file:{BROKER_PEM}"}, "not a bearer token"),
            ({URL: f"file:{write_file('opaque', SECRET)}"}, "the token was rejected"),
        ):
            code, output = self.create_link("a", overrides)
            self.assertTrue(code == 1 and expected in output and SECRET not in output, (overrides, output))

    def test_cli_prefers_the_properties_of_kafka_4_1_to_the_login_module(self):
        file = self.properties(jaas(secret="old") | {"sasl.oauthbearer.client.credentials.client.secret": SECRET})
        code, output = run_cli("topic", "describe", "t", "-s", self.address, "--command-config", file)
        self.assertEqual(code, 0, output)

    @unittest.skipUnless(LOADGEN.exists(), "loadgen is not built next to the broker")
    def test_loadgen_verifies_records_with_fixed_and_with_expiring_tokens(self):
        def verify(*options):
            command = [LOADGEN, "verify", "-s", self.address, "--topic", unique(), "--partitions", "2", "--rate", "100"]
            result = subprocess.run([*command, *options], capture_output=True, text=True, timeout=90)
            return result.stdout + result.stderr

        fixed = ["--sasl-mechanism", "OAUTHBEARER", "--sasl-user", "ann", "--sasl-password-file"]
        self.assertRegex(verify("--tls", "--records", "50", *fixed, write_file("token", token())), "Verdict +clean")
        self.provider.seconds = 8
        expiring = ["--sasl-config", self.properties({}), "--seconds", "12"]
        self.assertIn("pass --tls", verify(*expiring))
        self.assertRegex(verify("--tls", *expiring), "Verdict +clean")
        self.assertGreater(self.provider.requests, 1)
