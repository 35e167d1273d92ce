"""Certificate handling, data integrity over TLS, and TLS between nodes."""

import random
import socket
import ssl
import struct
import time

from confluent_kafka import admin

from testkit.certificates import certificate, openssl
from testkit.environment import WORK
from testkit.sasl_client import RawClient, request, string
from testkit.security import (
    BROKER_PEM,
    CA,
    CA_CERT,
    PASSWORD_FILE,
    SECRET,
    SIGNER,
    BrokerTestCase,
    Node,
    eventually,
    run_cli,
    write_file,
)

MUTUAL = {"listener.name.ssl.ssl.client.auth": "required"}


class Tls(BrokerTestCase):
    def test_records_are_intact_from_cache_and_disk_with_slow_readers(self):
        node, rng = self.start_node({}), random.Random(1)
        lines = "".join(rng.randbytes(rng.choice((1, 700, 8190, 300_000))).hex() + "\n" for _ in range(120))
        self.assertEqual(run_cli("produce", "t", "-s", node.address("SSL"), "--tls", stdin=lines)[0], 0)
        fetch = request(
            1, 4, struct.pack(">iiiibi", -1, 0, 0, 1 << 25, 0, 1) + string("t") + struct.pack(">iiqi", 1, 0, 0, 1 << 25)
        )
        for _ in ("memory", "files"):
            self.assertTrue(run_cli("consume", "t", "--exit", "-s", node.address("SSL"), "--tls") == (0, lines))
            plain = RawClient(node, "PLAINTEXT").exchange(fetch)
            for max_version, pause in ((ssl.TLSVersion.TLSv1_2, 0.05), (ssl.TLSVersion.TLSv1_3, 1.5)):
                conn = RawClient(node, "SSL", max_version=max_version)
                conn.socket.sendall(fetch * 8)
                time.sleep(pause)
                for response in (conn.exchange() for _ in range(8)):
                    # Skip the response header, whose length fields may differ.
                    overlap = slice(49, min(len(response), len(plain)))
                    self.assertTrue(overlap.stop > 500_000 and response[overlap] == plain[overlap])
            node.broker.stop()
            node.broker.start()

    def test_client_certificate_must_be_trusted_and_match_a_mapping_rule(self):
        node = self.start_node({**MUTUAL, "ssl.principal.mapping.rules": "RULE:^CN=(a.*),O=shop$/$1/"})
        certs = (certificate("ann", CA, key="rsa:2048"), None, certificate("anna", SIGNER), certificate("bob", CA))
        self.assertEqual([RawClient(node, "SSL", cert).is_served() for cert in certs], [True, False, False, False])
        # A chain may have at most five certificates after the leaf, and the same subject at most twice.
        others = [certificate(f"other-{number}").with_suffix(".crt").read_text() for number in range(6)]
        extras = (others[:5], others, [CA_CERT.read_text()] * 2, [CA_CERT.read_text()] * 3)
        chains = [
            write_file(f"chain-{number}.pem", certs[0].read_text() + "".join(item))
            for number, item in enumerate(extras)
        ]
        self.assertEqual([RawClient(node, "SSL", cert).is_served() for cert in chains], [True, False, True, False])

    def test_certificates_are_reloaded_and_invalid_ones_ignored(self):
        node = self.start_node({"ssl.keystore.location": write_file("changing.pem", BROKER_PEM.read_text())})
        old, renewed = RawClient(node, "SSL"), certificate("renewed", CA, key="rsa:2048")
        write_file("changing.pem", BROKER_PEM.with_suffix(".key").read_text() + renewed.with_suffix(".crt").read_text())
        eventually(lambda: "private key does not match the first certificate" in node.log_text())
        self.assertTrue(RawClient(node, "SSL").is_served())
        write_file("changing.pem", renewed.read_text())
        eventually(lambda: "renewed" in str(RawClient(node, "SSL").socket.getpeercert()["subject"]))
        self.assertTrue(old.is_served() and node.metric("corelane_certificate_expiry_seconds") // 86400 == 29)

    def test_expired_ca_admits_no_client_and_its_expiry_is_announced(self):
        old_ca = certificate("old-ca", extension="keyUsage=keyCertSign")
        expired, expiring = (openssl("x509", "-in", ca, "-signkey", ca, "-days", days) for ca, days in [(old_ca, -1), (CA, 3)])
        node = self.start_node({**MUTUAL, "ssl.truststore.location": write_file("aging.crt", (expired + expiring).decode())})
        clients = [RawClient(node, "SSL", certificate("ann", ca)).is_served() for ca in (old_ca, CA)]
        self.assertEqual(clients, [False, True])
        self.assertIn("ignoring an expired CA certificate", node.log_text())
        checked = Node({**MUTUAL, "ssl.truststore.location": WORK / "aging.crt"})
        code, output = run_cli(*checked.broker.options, "--check")
        self.assertTrue(code == 0 and "ignoring an expired CA certificate" in output, output)
        eventually(lambda: node.metric("corelane_certificate_expiry_seconds") // 86400 == 2)

    def test_corrupt_handshake_closes_only_its_own_connection(self):
        node, rng, out = self.start_node({}), random.Random(1), ssl.MemoryBIO()
        with self.assertRaises(ssl.SSLWantReadError):
            ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), out, server_hostname="x").do_handshake()
        hello = out.read()
        for pos in range(len(hello)):
            with socket.create_connection(("127.0.0.1", node.ports["SSL"]), 8) as conn:
                conn.sendall(hello[:pos] + rng.randbytes(1) + hello[pos + 1 :])
                conn.shutdown(socket.SHUT_WR)
                conn.makefile("rb").read()
        self.assertEqual(node.metric('corelane_connections_closed_total{reason="tls"}'), len(hello))
        self.assertTrue(RawClient(node, "SSL").is_served())

    def test_inline_keys_are_used_and_never_disclosed(self):
        key, chain = (BROKER_PEM.with_suffix(ending).read_text().replace("\n", " ") for ending in (".key", ".crt"))
        node = self.start_node(
            {"ssl.keystore.location": None, "ssl.keystore.key": key, "ssl.keystore.certificate.chain": chain}
        )
        client = admin.AdminClient(
            {"bootstrap.servers": node.address("SSL"), "security.protocol": "SSL", "ssl.ca.location": CA_CERT}
        )
        (entry,) = (
            item.result()["ssl.keystore.key"]
            for item in client.describe_configs([admin.ConfigResource("broker", "1")]).values()
        )
        self.assertEqual(
            (entry.is_sensitive, entry.value, [item.value for item in entry.synonyms.values()]), (True, None, [None])
        )

    def test_insecure_or_unsupported_settings_fail_at_startup(self):
        openssl("pkcs12", "-export", "-in", BROKER_PEM, "-out", "own.p12", "-passout", "pass:x")
        openssl("pkey", "-in", BROKER_PEM, "-out", "locked.key", "-aes128", "-passout", "pass:x")
        openssl("x509", "-in", CA, "-signkey", CA, "-days", -1, "-out", "expired.crt")
        bearer = "listener.name.sasl_ssl.oauthbearer.sasl.jaas.config"
        for settings, expected in (
            ({**MUTUAL, "ssl.truststore.location": WORK / "expired.crt"}, "every certificate has expired"),
            ({"ssl.keystore.location": None}, "TLS requires a PEM file"),
            ({"ssl.keystore.location": WORK / "own.p12", "ssl.keystore.password": SECRET}, "password is wrong"),
            ({"ssl.keystore.type": "PKCS11"}, "allowed: PEM, PKCS12, JKS"),
            ({"ssl.key.location": WORK / "locked.key"}, "password is wrong or not set"),
            ({"ssl.keystore.location": certificate("short", key="rsa:1024")}, "reissue it with `openssl req"),
            ({"ssl.cipher.suites": "TLS_RSA_WITH_AES_128_CBC_SHA"}, "must include one of"),
            ({"listener.name.ssl.ssl.cipher.suite": "x"}, "could allow unauthorized access"),
            ({"ssl.engine.factory.class": "shop.Factory"}, "not supported"),
            ({"ssl.trustmanager.algorithm": "Spiffe"}, "not supported"),
            ({"sasl.oauthbearer.jwt.validator.class": "shop.Validator"}, "custom Java classes"),
            ({bearer: "shop.LdapLoginModule required;"}, "custom login modules"),
            ({bearer: "OAuthBearerLoginModule required unsecuredValidatorRequiredScope=a;"}, "not supported"),
            ({bearer: 'OAuthBearerLoginModule required ssl.truststore.location="nowhere";'}, "No such file"),
            ({"admin.ssl.client.auth": "required"}, "starts with https://"),
            ({"ssl.enabled.protocols": "TLSv1.1"}, "TLSv1.2"),
            ({**MUTUAL, "ssl.truststore.location": None}, "CA certificates for clients"),
            ({"listener.name.tls.ssl.client.auth": "required"}, "no listener with this name"),
            ({"sasl.enabled.mechanisms": ""}, "at least one mechanism"),
            ({"sasl.enabled.mechanisms": "GSSAPI"}, "unsupported mechanism"),
            ({"sasl.oauthbearer.jwks.endpoint.url": None}, "requires a JWKS URL"),
            ({"listener.name.sasl_ssl.plain.sasl.jaas.config": f'user_a="{SECRET}"'}, "[hidden]"),
            ({"listener.name.ssl.client.auth": "required"}, "could allow unauthorized access"),
            ({"sasl.oauthbearer.jwks.endpoint.url": f"https://a:{SECRET}@127.0.0.1/"}, "must not contain credentials"),
            ({"ssl.keystore.key": f"-----BEGIN PRIVATE KEY-----\nMII{SECRET}"}, "no private key"),
            ({"principal.builder.class": "shop.Builder"}, "custom Java classes are not supported"),
            ({"cluster": "a,b,c", "inter.broker.listener.name": "SASL_SSL"}, "without a secret"),
        ):
            for check in ([], ["--check"]):
                code, output = run_cli(*Node(settings).broker.options, *check)
                self.assertTrue(code == 78 and expected in output and SECRET not in output, output)


class InterBrokerTls(BrokerTestCase):
    def test_nodes_replicate_records_and_users_over_mutual_tls(self):
        nodes = self.spawn_cluster({"listener.name.sasl_ssl.ssl.client.auth": "required"}, {})
        nodes[0].cli("cluster", "wait")
        nodes[0].cli("user", "create", "ann", "--password-file", PASSWORD_FILE)
        nodes[0].cli("topic", "create", "t", "--partitions", 3)
        credentials, sent = ["--tls-cert", BROKER_PEM, "--sasl-user", "ann", "--sasl-password-file", PASSWORD_FILE], []
        for number, node in enumerate(nodes):
            node.broker.kill()
            lines = [f"{number}-{line:09000}" for line in range(900)]
            result = run_cli(
                "produce", "t", "-s", nodes[number - 1].address("SASL_SSL"), *credentials, stdin="\n".join(lines)
            )
            self.assertEqual(result[0], 0, result)
            sent += lines
            node.broker.spawn()
            node.cli("cluster", "wait")
        self.assertTrue(set(nodes[0].cli("consume", "t", "--exit").split()) == set(sent))
        for protocol in ("PLAINTEXT", "SSL", "SASL_PLAINTEXT"):
            self.assertIsNone(RawClient(nodes[0], protocol).exchange(b"\xc0\x1aPR"))

    def test_peer_certificate_must_be_trusted_and_match_the_host_name(self):
        nodes = self.spawn_cluster(
            {}, {"ssl.keystore.location": write_file("third.pem", certificate("forged", SIGNER).read_text())}
        )
        eventually(lambda: "not signed by a trusted CA" in nodes[0].log_text())
        write_file("third.pem", certificate("elsewhere", CA, "DNS:elsewhere").read_text())
        eventually(lambda: "not valid for name" in nodes[0].log_text())
        write_file("third.pem", BROKER_PEM.read_text())
        nodes[2].cli("cluster", "wait")

    def test_peer_without_tls_is_logged(self):
        nodes = self.spawn_cluster(
            {},
            {
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:PLAINTEXT"
            },
        )
        eventually(lambda: "check that it is configured for TLS" in nodes[0].log_text())
