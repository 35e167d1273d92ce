"""Kafka's keystores, client properties and JAAS options, and HTTPS on the admin port."""

import http.server
import json
import socket
import ssl
import subprocess
import tarfile
import threading
import urllib.request

from confluent_kafka import KafkaException, admin

from testkit.certificates import certificate, jwks, openssl
from testkit.environment import WORK
from testkit.ports import free_port
from testkit.sasl_client import RawClient
from testkit.security import (
    BROKER_PEM,
    CA,
    CA_CERT,
    NODE_PORTS,
    SECRET,
    SECURITY_PACKAGE,
    SIGNER,
    BrokerTestCase,
    Node,
    eventually,
    run_cli,
    token,
    write_file,
)


def pkcs12(name, pem):
    """Writes a keystore atomically and returns its path."""
    openssl("pkcs12", "-export", "-in", pem, "-out", f"{name}.new", "-passout", f"pass:{SECRET}")
    return (WORK / f"{name}.new").rename(WORK / name)


def keytool(*args):
    subprocess.run(["keytool", "-noprompt", *map(str, args)], check=True, capture_output=True, cwd=WORK)


def served_name(port):
    context = ssl.create_default_context(cafile=CA_CERT)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="127.0.0.1") as conn:
        return conn.getpeercert()["subject"][-1][0][1]


class Keystores(BrokerTestCase):
    def test_cluster_and_cli_use_stores_made_as_in_kafkas_documentation(self):
        """The certificate has no subjectAltName, and OpenSSL before 3.2 gives it version 1."""
        store = ["-storetype", "JKS", "-storepass", SECRET, "-keystore"]
        own = [*store, "node.jks", "-keypass", f"{SECRET}-key"]
        keytool("-genkeypair", "-keyalg", "RSA", "-dname", "CN=localhost", *own)
        keytool("-certreq", "-file", "node.csr", *own)
        openssl("x509", "-req", "-in", "node.csr", "-CA", CA, "-out", "node.crt")
        for name in ("node.jks", "trust.jks"):
            keytool("-importcert", "-alias", "CARoot", "-file", CA_CERT, *store, name)
        keytool("-importcert", "-file", "node.crt", *own)
        stores = {
            "ssl.keystore.type": "JKS",
            "ssl.keystore.location": WORK / "node.jks",
            "ssl.keystore.password": SECRET,
            "ssl.key.password": f"{SECRET}-key",
            "ssl.truststore.type": None,
            "ssl.truststore.location": WORK / "trust.jks",
        }
        ports = [free_port(NODE_PORTS) for _ in range(3)]
        shared = stores | {
            "cluster": ",".join(f"localhost:{port + 4}" for port in ports),
            "cluster.secret.file": write_file("secret", SECRET * 2),
            "inter.broker.listener.name": "SASL_SSL",
            "listener.name.sasl_ssl.ssl.client.auth": "required",
        }
        nodes = [Node(shared | {"advertised.listeners": f"SASL_SSL://localhost:{port + 4}"}, port) for port in ports]
        for node in nodes:
            self.addCleanup(node.destroy)
            node.broker.spawn()
        nodes[0].cli("cluster", "wait")
        client = stores | {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "PLAIN",
            "sasl.jaas.config": f'{SECURITY_PACKAGE}.plain.PlainLoginModule required username=pat password="{SECRET}";',
        }

        def run(changes, *args):
            lines = "".join(f"{key}={value}\n" for key, value in (client | changes).items() if value)
            file = write_file("client.properties", lines)
            return run_cli(*args, "-s", f"localhost:{ports[0] + 4}", "--command-config", file, stdin="hello")

        self.assertEqual(run({}, "produce", "t")[0], 0)
        self.assertEqual(run({}, "consume", "t", "--exit"), (0, "hello\n"))
        for changes, args, expected in (
            ({"ssl.key.password": None}, [], "cannot decrypt the private key"),
            ({"ssl.keystore.location": None}, [], "requires a client certificate"),
            ({"sasl.mechanism": "GSSAPI"}, [], "GSSAPI is not supported"),
            ({}, ["--tls-ca", SIGNER], "pass --tls-ca"),
        ):
            code, output = run(changes, "topic", "list", *args)
            self.assertTrue(code and expected in output and SECRET not in output, output)

    def test_listed_certificate_connects_but_cannot_issue(self):
        sensor, own = certificate("sensor", SIGNER), certificate("self-signed")
        listed = "".join(pem.with_suffix(".crt").read_text() for pem in (sensor, own))
        node = self.start_node({"ssl.client.auth": "required", "ssl.truststore.location": write_file("listed", listed)})
        clients = (sensor, certificate("admin", sensor), certificate("sibling", SIGNER))
        self.assertEqual([RawClient(node, "SSL", pem).is_served() for pem in clients], [True, False, False])
        self.assertNotIn("can impersonate any user", node.log_text())
        self.assertTrue(RawClient(node, "SSL", own).is_served())
        eventually(lambda: "can impersonate any user" in node.log_text())

    def test_setting_a_keystore_to_its_current_location_succeeds_on_each_node(self):
        prefix, stores = "listener.name.ssl.ssl.keystore", [pkcs12(name, BROKER_PEM) for name in ("a.p12", "b.p12")]
        shared = {f"{prefix}.location": stores[0], f"{prefix}.type": "PKCS12", f"{prefix}.password": SECRET}
        nodes = self.spawn_cluster(shared, {f"{prefix}.location": stores[1]})
        nodes[0].cli("cluster", "wait")
        client = admin.AdminClient({"bootstrap.servers": nodes[0].address("PLAINTEXT")})

        def alter(node_id, store):
            entries = [
                admin.ConfigEntry(name, str(value), incremental_operation=admin.AlterConfigOpType.SET)
                for name, value in (shared | {f"{prefix}.location": store}).items()
            ]
            resource = admin.ConfigResource("broker", str(node_id), incremental_configs=entries)
            client.incremental_alter_configs([resource])[resource].result()

        pkcs12("b.p12", certificate("renewed-store", CA))
        ids = {broker.port: broker.id for broker in client.list_topics(timeout=30).brokers.values()}
        for node, store in zip(nodes, (stores[0], *stores)):
            alter(ids[node.ports["PLAINTEXT"]], store)
        eventually(lambda: served_name(nodes[2].ports["SSL"]) == "renewed-store")
        with self.assertRaisesRegex(KafkaException, "Cannot update"):
            alter(ids[nodes[2].ports["PLAINTEXT"]], stores[0])

    def test_enabled_protocols_and_cipher_suites_apply_per_listener(self):
        suites = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA"
        node = self.start_node(
            {
                "ssl.cipher.suites": suites,
                "listener.name.sasl_ssl.ssl.cipher.suites": "",
                "listener.name.sasl_ssl.ssl.enabled.protocols": "TLSv1.3",
            }
        )
        self.assertEqual(RawClient(node, "SSL").socket.cipher()[0], "ECDHE-ECDSA-CHACHA20-POLY1305")
        self.assertIn("cipher suites: TLS_RSA_WITH_AES_128_CBC_SHA", node.log_text())
        self.assertEqual(RawClient(node).socket.version(), "TLSv1.3")
        self.assertRaises(ssl.SSLError, RawClient, node, max_version=ssl.TLSVersion.TLSv1_2)

    def test_jwks_endpoint_is_verified_with_the_truststore_in_the_jaas_options(self):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(keys)}\r\n\r\n{keys}".encode())

        keys, issuer = jwks("one"), certificate("leaf-issuer", SIGNER)
        provider = certificate("provider", issuer)
        server, context = http.server.HTTPServer(("127.0.0.1", 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(provider)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        settings = {"sasl.oauthbearer.jwks.endpoint.url": f"https://127.0.0.1:{server.server_port}/"}
        for listener, trusted in (("sasl_ssl", provider), ("sasl_plaintext", issuer)):
            store = pkcs12(f"{listener}.p12", trusted)
            settings[f"listener.name.{listener}.oauthbearer.sasl.jaas.config"] = (
                f'OAuthBearerLoginModule required ssl.truststore.location="{store}" ssl.truststore.password="{SECRET}";'
            )
        node = self.start_node(settings)
        self.assertEqual([RawClient(node, name).bearer(token())[0] for name in ("SASL_SSL", "SASL_PLAINTEXT")], [0, 58])
        self.assertIn("is not a CA certificate", node.log_text())


class AdminHttps(BrokerTestCase):
    def https_node(self, port, settings):
        self.addCleanup((node := Node({"admin.listener": f"https://127.0.0.1:{port + 5}", **settings}, port)).destroy)
        return node, port + 5

    def test_metrics_health_and_console_are_served_with_a_reloaded_certificate(self):
        file = write_file("admin.pem", BROKER_PEM.read_text())
        node, port = self.https_node(
            free_port(NODE_PORTS), {"admin.ssl.keystore.location": file, "ssl.client.auth": "required"}
        )
        node.start()
        url, context = f"https://127.0.0.1:{port}", ssl.create_default_context(cafile=CA_CERT)
        self.assertIn(f"console at {url}", node.log_text())
        # A client that never starts its handshake delays nobody else, and is disconnected.
        silent = socket.create_connection(("127.0.0.1", port), 30)
        self.addCleanup(silent.close)
        self.assertIn(b"\ncorelane_ready 1\n", urllib.request.urlopen(f"{url}/metrics", context=context).read())
        node.cli("produce", "t", stdin=("x" * 9999 + "\n") * 200)
        call = {"words": ["consume", "t", "--exit"], "login": {"mechanism": "PLAIN", "user": "pat", "password": SECRET}}
        post = urllib.request.Request(
            f"{url}/console/call", json.dumps(call).encode(), {"content-type": "application/json"}
        )
        self.assertEqual(urllib.request.urlopen(post, context=context).read().count(b"x" * 9999), 200)
        for args, code, expected in (
            ([url, "--tls-ca", CA_CERT], 0, "ready"),
            ([f"https://0.0.0.0:{port}"], 0, "ready"),
            ([f"https://0.0.0.0:{port}", "--tls-ca", SIGNER], 1, "pass --tls-ca"),
            ([f"https://localhost:{port}"], 1, "not valid for name"),
            ([f"127.0.0.1:{port}"], 1, "https://"),
        ):
            result = run_cli("health", "--ready", "--admin", *args)
            self.assertTrue(result[0] == code and expected in result[1], (args, result))
        node.cli("debug", "https.tar.gz", "--log", node.broker.log, "--admin", url)
        with tarfile.open(WORK / "https.tar.gz") as archive:
            self.assertTrue(any(name.endswith("metrics.txt") for name in archive.getnames()))
        write_file("admin.pem", certificate("renewed-admin", CA).read_text())
        eventually(lambda: served_name(port) == "renewed-admin")
        self.assertEqual((served_name(node.ports["SASL_SSL"]), silent.recv(1)), ("broker", b""))

    def test_client_certificate_can_be_required_even_before_the_node_joins(self):
        ports = [free_port(NODE_PORTS) for _ in range(3)]
        cluster = ",".join(f"127.0.0.1:{port}" for port in ports)
        node, port = self.https_node(ports[0], {"admin.ssl.client.auth": "required", "cluster": cluster})
        node.broker.spawn()
        health = ["health", "--ready", "--admin", f"https://127.0.0.1:{port}"]
        eventually(lambda: "waiting to join" in run_cli(*health, "--tls-cert", BROKER_PEM)[1])
        self.assertIn("requires a client certificate", run_cli(*health)[1])
