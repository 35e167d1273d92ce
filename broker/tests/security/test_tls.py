"""Certificates, the bytes within TLS, and nodes that speak it."""

import random
import socket
import ssl
import struct
import time

from bed import CA, OWN, PASSWORD, SECRET, SIGNER, TRUSTED, WORK, Case, Node, certificate, command, eventually, file, openssl
from confluent_kafka import admin
from talk import Talk, request, text

MUTUAL = {"listener.name.ssl.ssl.client.auth": "required"}


class Tls(Case):
    def test_records_are_the_same_from_memory_and_from_files_however_slowly_they_are_taken(self):
        node, chance = self.started({}), random.Random(1)
        lines = "".join(chance.randbytes(chance.choice((1, 700, 8190, 300_000))).hex() + "\n" for _ in range(120))
        self.assertEqual(command("produce", "t", "-s", node.at("SSL"), "--tls", given=lines)[0], 0)
        fetch = request(1, 4, struct.pack(">iiiibi", -1, 0, 0, 1 << 25, 0, 1) + text("t") + struct.pack(">iiqi", 1, 0, 0, 1 << 25))
        for _ in ("memory", "files"):
            self.assertTrue(command("consume", "t", "--exit", "-s", node.at("SSL"), "--tls") == (0, lines))
            plain = Talk(node, "PLAINTEXT").exchange(fetch)
            for newest, pause in ((ssl.TLSVersion.TLSv1_2, 0.05), (ssl.TLSVersion.TLSv1_3, 1.5)):
                talk = Talk(node, "SSL", newest=newest)
                talk.socket.sendall(fetch * 8)
                time.sleep(pause)
                for answer in (talk.exchange() for _ in range(8)):
                    # Behind the head of an answer, whose length may differ.
                    both = slice(49, min(len(answer), len(plain)))
                    self.assertTrue(both.stop > 500_000 and answer[both] == plain[both])
            node.broker.stop()
            node.broker.start()

    def test_only_certificates_that_are_vouched_for_and_named_by_a_rule_get_in(self):
        node = self.started({**MUTUAL, "ssl.principal.mapping.rules": "RULE:^CN=(a.*),O=shop$/$1/"})
        all = (certificate("ann", CA, key="rsa:2048"), None, certificate("anna", SIGNER), certificate("bob", CA))
        self.assertEqual([Talk(node, "SSL", own).is_served() for own in all], [True, False, False, False])
        # Five may be behind its own, and one name twice.
        others = [certificate(f"other-{number}").with_suffix(".crt").read_text() for number in range(6)]
        behind = (others[:5], others, [TRUSTED.read_text()] * 2, [TRUSTED.read_text()] * 3)
        chains = [file(f"chain-{number}.pem", all[0].read_text() + "".join(each)) for number, each in enumerate(behind)]
        self.assertEqual([Talk(node, "SSL", own).is_served() for own in chains], [True, False, True, False])

    def test_new_certificates_hold_without_a_restart_and_broken_ones_do_not(self):
        node = self.started({"ssl.keystore.location": file("changing.pem", OWN.read_text())})
        old, renewed = Talk(node, "SSL"), certificate("renewed", CA, key="rsa:2048")
        file("changing.pem", OWN.with_suffix(".key").read_text() + renewed.with_suffix(".crt").read_text())
        eventually(lambda: "the key is not that of the first certificate" in node.said())
        self.assertTrue(Talk(node, "SSL").is_served())
        file("changing.pem", renewed.read_text())
        eventually(lambda: "renewed" in str(Talk(node, "SSL").socket.getpeercert()["subject"]))
        self.assertTrue(old.is_served() and node.metric("corelane_certificate_left_seconds") // 86400 == 29)

    def test_broken_handshakes_end_their_connections_alone(self):
        node, chance, out = self.started({}), random.Random(1), ssl.MemoryBIO()
        with self.assertRaises(ssl.SSLWantReadError):
            ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), out, server_hostname="x").do_handshake()
        hello = out.read()
        for at in range(len(hello)):
            with socket.create_connection(("127.0.0.1", node.ports["SSL"]), 8) as stranger:
                stranger.sendall(hello[:at] + chance.randbytes(1) + hello[at + 1 :])
                stranger.shutdown(socket.SHUT_WR)
                stranger.makefile("rb").read()
        self.assertEqual(node.metric('corelane_connections_closed_total{reason="tls"}'), len(hello))
        self.assertTrue(Talk(node, "SSL").is_served())

    def test_keys_in_values_are_used_and_never_told(self):
        key, chain = (OWN.with_suffix(ending).read_text().replace("\n", " ") for ending in (".key", ".crt"))
        node = self.started({"ssl.keystore.location": None, "ssl.keystore.key": key, "ssl.keystore.certificate.chain": chain})
        client = admin.AdminClient({"bootstrap.servers": node.at("SSL"), "security.protocol": "SSL", "ssl.ca.location": TRUSTED})
        (told,) = (each.result()["ssl.keystore.key"] for each in client.describe_configs([admin.ConfigResource("broker", "1")]).values())
        self.assertEqual((told.is_sensitive, told.value, [each.value for each in told.synonyms.values()]), (True, None, [None]))

    def test_a_start_that_would_protect_less_than_it_seems_is_refused(self):
        openssl("pkcs12", "-export", "-in", OWN, "-out", "own.p12", "-passout", "pass:x")
        openssl("pkey", "-in", OWN, "-out", "locked.key", "-aes128", "-passout", "pass:x")
        for settings, said in (
            ({"ssl.keystore.location": None}, "TLS needs a file"),
            ({"ssl.keystore.location": WORK / "own.p12"}, "openssl pkcs12"),
            ({"ssl.keystore.type": "JKS"}, "keytool"),
            ({"ssl.key.location": WORK / "locked.key"}, "openssl pkey"),
            ({"ssl.enabled.protocols": "TLSv1.1"}, "TLSv1.2"),
            ({**MUTUAL, "ssl.truststore.location": None}, "vouch for clients"),
            ({"listener.name.tls.ssl.client.auth": "required"}, "no listener of this name"),
            ({"sasl.enabled.mechanisms": ""}, "one at least"),
            ({"sasl.enabled.mechanisms": "GSSAPI"}, "none of PLAIN"),
            ({"sasl.oauthbearer.jwks.endpoint.url": None}, "needs the keys"),
            ({"listener.name.sasl_ssl.plain.sasl.jaas.config": f'user_a="{SECRET}"'}, "[hidden]"),
            ({"listener.name.ssl.client.auth": "required"}, "would get in"),
            ({"sasl.oauthbearer.jwks.endpoint.url": f"https://a:{SECRET}@127.0.0.1/"}, "no password"),
            ({"ssl.keystore.key": f"-----BEGIN PRIVATE KEY-----\nMII{SECRET}"}, "no private key"),
            ({"principal.builder.class": "shop.Builder"}, "no class of Java"),
            ({"cluster": "a,b,c", "inter.broker.listener.name": "SASL_SSL"}, "need a secret"),
        ):
            for check in ([], ["--check"]):
                code, told = command(*Node(settings).options, *check)
                self.assertTrue(code == 78 and said in told and SECRET not in told, told)


class Nodes(Case):
    def test_nodes_replicate_records_and_users_within_mutual_tls(self):
        nodes = self.three({"listener.name.sasl_ssl.ssl.client.auth": "required"}, {})
        nodes[0].do("cluster", "wait")
        nodes[0].do("user", "create", "ann", "--password-file", PASSWORD)
        nodes[0].do("topic", "create", "t", "--partitions", 3)
        access, sent = ["--tls-cert", OWN, "--sasl-user", "ann", "--sasl-password-file", PASSWORD], []
        for number, node in enumerate(nodes):
            node.broker.kill9()
            lines = [f"{number}-{line:09000}" for line in range(900)]
            ended = command("produce", "t", "-s", nodes[number - 1].at("SASL_SSL"), *access, given="\n".join(lines))
            self.assertEqual(ended[0], 0, ended)
            sent += lines
            node.broker.spawn()
            node.do("cluster", "wait")
        self.assertTrue(set(nodes[0].do("consume", "t", "--exit").split()) == set(sent))
        for protocol in ("PLAINTEXT", "SSL", "SASL_PLAINTEXT"):
            self.assertIsNone(Talk(nodes[0], protocol).exchange(b"\xc0\x1aPR"))

    def test_a_node_is_not_believed_until_its_certificate_is_vouched_for_and_has_its_name(self):
        nodes = self.three({}, {"ssl.keystore.location": file("third.pem", certificate("forged", SIGNER).read_text())})
        eventually(lambda: "vouches" in nodes[0].said())
        file("third.pem", certificate("elsewhere", CA, "DNS:elsewhere").read_text())
        eventually(lambda: "not valid for name" in nodes[0].said())
        file("third.pem", OWN.read_text())
        nodes[2].do("cluster", "wait")

    def test_a_node_without_tls_is_named(self):
        nodes = self.three({}, {"listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:PLAINTEXT"})
        eventually(lambda: "does it speak TLS?" in nodes[0].said())
