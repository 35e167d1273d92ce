"""SASL authentication, and limits on the resources that unauthenticated connections can use."""

import http.server
import os
import random
import socket
import ssl
import struct
import threading
import time

import confluent_kafka
from confluent_kafka import admin

from testkit.certificates import base64url, jwks
from testkit.sasl_client import RawClient, request, sized, string
from testkit.security import (
    BROKER_PEM,
    CA_CERT,
    PASSWORD_FILE,
    SECRET,
    BrokerTestCase,
    Node,
    eventually,
    run_cli,
    token,
    write_file,
)

AUTH_OK = (0, "")


class KafkaParity(BrokerTestCase):
    """Behavior that must match Apache Kafka's. With KAFKA=1 these tests run against Kafka."""

    @classmethod
    def setUpClass(cls):
        cls.node = Node({"listener.name.sasl_plaintext.plain.connections.max.reauth.ms": 3000})
        cls.addClassCleanup(cls.node.destroy)
        cls.node.start()
        # Kafka acknowledges new credentials before the broker has loaded them.
        eventually(lambda: RawClient(cls.node).scram(bits=512) == AUTH_OK)

    def test_each_mechanism_authenticates_with_and_without_tls(self):
        for protocol in ("SASL_SSL", "SASL_PLAINTEXT"):
            for authenticate in (
                RawClient.plain,
                RawClient.scram,
                lambda conn: conn.scram(bits=512),
                lambda conn: conn.bearer(token()),
            ):
                conn = RawClient(self.node, protocol)
                self.assertEqual((authenticate(conn), conn.is_served()), (AUTH_OK, True))

    def test_wrong_password_fails_after_a_delay_and_closes_the_connection(self):
        scram_error = (
            "Authentication failed during authentication due to invalid credentials with SASL mechanism SCRAM-SHA-256"
        )
        for authenticate, message in (
            (RawClient.plain, "Authentication failed: Invalid username or password"),
            (RawClient.scram, scram_error),
        ):
            for wrong in ({"password": SECRET + "x"}, {"user": SECRET}):
                conn, started_at = RawClient(self.node), time.monotonic()
                self.assertEqual((authenticate(conn, **wrong), conn.is_served()), ((58, message), False))
                self.assertGreater(time.monotonic() - started_at, 0.09)

    def test_invalid_tokens_are_rejected(self):
        header, claims, signature = token().split(".")
        forged = (f"{base64url({'alg': 'none'})}.{claims}.", f"{header}.{token(sub='root').split('.')[1]}.{signature}")
        for wrong in (
            token(seconds=-60),
            token(aud="other"),
            token(iss="other"),
            token("two"),
            token(sub=None),
            "x",
            *forged,
        ):
            conn = RawClient(self.node)
            self.assertEqual((conn.bearer(wrong), conn.is_served()), ((58, '{"status":"invalid_token"}'), False))

    def test_requests_before_authentication_are_rejected(self):
        self.assertFalse(RawClient(self.node).is_served())
        conn = RawClient(self.node)
        self.assertEqual((conn.sasl_handshake("GSSAPI"), conn.is_served()), (33, False))
        self.assertEqual(
            [RawClient(self.node, protocol).sasl_handshake("PLAIN") for protocol in ("PLAINTEXT", "SSL")], [34, 34]
        )

    def test_handshake_v0_uses_raw_sasl_tokens(self):
        for password, expected in ((SECRET, (b"", True)), ("x", (None, False))):
            conn = RawClient(self.node)
            self.assertEqual(conn.sasl_handshake("PLAIN", 0), 0)
            self.assertEqual((conn.exchange(sized(f"\0pat\0{password}".encode())), conn.is_served()), expected)

    def test_session_expires_unless_the_same_user_reauthenticates(self):
        idle, same, other = conns = [RawClient(self.node, "SASL_PLAINTEXT") for _ in range(3)]
        self.assertEqual([(conn.plain(), 2900 < conn.lifetime_ms <= 3000) for conn in conns], [(AUTH_OK, True)] * 3)
        time.sleep(3.1)
        self.assertEqual((same.plain()[0], other.plain("paul")[0]), (0, 58))
        self.assertEqual([conn.is_served() for conn in (idle, same, other)], [False, True, False])
        conn = RawClient(self.node)
        self.assertTrue(conn.bearer(token(seconds=100)) == AUTH_OK and 90_000 < conn.lifetime_ms <= 100_000)

    def test_large_token_logs_in_and_an_oversized_one_is_refused(self):
        for listener in "SASL_SSL", "SASL_PLAINTEXT":
            self.assertEqual(RawClient(self.node, listener).bearer(token(groups="g" * 47_000)), AUTH_OK)
        conn = RawClient(self.node, "SASL_PLAINTEXT")
        conn.socket.sendall(request(17, 1, b"\0\x0bOAUTHBEARER") + (100_000).to_bytes(4, "big"))
        eventually(lambda: "100000 bytes exceeds the limit of 98304" in self.node.log_text())

    def test_invalid_scram_changes_return_kafkas_error_codes(self):
        client, kind = (
            admin.AdminClient({"bootstrap.servers": self.node.address("PLAINTEXT")}),
            admin.ScramMechanism.SCRAM_SHA_256,
        )

        def upsert(iterations):
            return admin.UserScramCredentialUpsertion("bo", admin.ScramCredentialInfo(kind, iterations), b"x")

        def code(*changes):
            error = client.alter_user_scram_credentials(list(changes))["bo"].exception()
            return error and error.args[0].code()

        deletion = admin.UserScramCredentialDeletion("bo", kind)
        self.assertEqual(
            [code(upsert(4095)), code(upsert(16385)), code(deletion), code(upsert(8192)), code(deletion, upsert(4096))],
            [93, 93, 91, None, 92],
        )
        eventually(lambda: RawClient(self.node).scram("bo", "x") == AUTH_OK)


class Sasl(BrokerTestCase):
    def test_users_survive_a_crash_and_cannot_be_enumerated(self):
        node = self.start_node({})

        def salts():
            conns = {user: RawClient(node) for user in ("ann", "nobody", "nemo")}
            self.assertEqual([conn.scram(user)[0] for user, conn in conns.items()], [0, 58, 58])
            return [conn.server_first["s"] + conn.server_first["i"] for conn in conns.values()]

        before = salts()
        self.assertEqual((len(set(before)), len(set(map(len, before)))), (3, 1))
        node.broker.kill()
        node.broker.start()
        self.assertEqual((salts(), RawClient(node).plain("ann")), (before, AUTH_OK))
        self.assertFalse(
            any(SECRET.encode() in item.read_bytes() for item in (node.broker.data / "metadata").iterdir())
        )
        password = node.cli("user", "password", "ann").split()[0]
        self.assertEqual([RawClient(node).scram(password=item)[0] for item in (SECRET, password)], [58, 0])
        self.assertEqual(
            RawClient(node).scram(password=password, mid_exchange=lambda: node.cli("user", "delete", "ann"))[0], 58
        )
        self.assertEqual(node.cli("user", "list"), "")

    def test_unexpected_frames_close_the_connection_at_every_sasl_step(self):
        node, rng = self.start_node({"connection.failed.authentication.delay.ms": 0}), random.Random(1)
        garbage = [sized(rng.randbytes(rng.randrange(1, 40))) for _ in range(30)]
        too_long, peer_magic = (16385).to_bytes(4, "big"), b"\xc0\x1aPR"
        for sent in [request(key, 3, bytes(9)) for key in range(95) if key != 18] + garbage + [too_long, peer_magic]:
            for steps in range(3):
                conn = RawClient(node, "SASL_PLAINTEXT")
                self.assertFalse(
                    steps > 0
                    and conn.sasl_handshake("SCRAM-SHA-256")
                    or steps > 1
                    and conn.sasl_authenticate("n,,n=ann,r=x")[0]
                )
                self.assertIsNone(conn.exchange(sent), sent)
        self.assertEqual(node.metric("corelane_logins_total"), 0)

    def test_unauthenticated_connection_is_limited_to_10_s_and_192_kib(self):
        node, count = self.start_node({}), 300

        def rss_bytes():
            return int(open(f"/proc/{node.broker.pid}/statm").read().split()[1]) * 4096

        def stall():
            conn = RawClient(node)
            conn.sasl_handshake("OAUTHBEARER")
            conn.socket.sendall(sized(bytes(96 << 10))[:-1])
            return conn

        # The first set of connections fills the shared buffers, which must not count toward the measurement.
        conns, authenticated = [stall() for _ in range(count)], RawClient(node)
        self.assertEqual(authenticated.scram(), AUTH_OK)
        before = rss_bytes()
        conns += [stall() for _ in range(count)]
        self.assertLess((rss_bytes() - before) / count, 192 << 10)
        started_at, silent = time.monotonic(), socket.create_connection(("127.0.0.1", node.ports["SSL"]), 30)
        self.assertEqual({conn.exchange() for conn in conns} | {silent.recv(1)}, {None, b""})
        self.assertTrue(9.9 < time.monotonic() - started_at < 15 and authenticated.is_served())

    def test_unauthenticated_connections_are_evicted_before_authenticated_ones(self):
        for settings, descriptors in (({}, 1024), ({"max.connections": 400}, 4096)):
            self.addCleanup((node := Node(settings)).destroy)
            node.broker.start(["prlimit", f"--nofile={descriptors}"])
            authenticated, address = [RawClient(node) for _ in range(60)], ("127.0.0.1", node.ports["SASL_SSL"])
            self.assertEqual({conn.plain() for conn in authenticated}, {AUTH_OK})
            unauthenticated = [
                socket.create_connection(address, 30, (f"127.0.1.{1 + number % 100}", 0)) for number in range(1200)
            ]
            started_at = time.monotonic()
            self.assertEqual((RawClient(node).plain(), {conn.is_served() for conn in authenticated}), (AUTH_OK, {True}))
            self.assertLess(time.monotonic() - started_at, 9)
            for item in unauthenticated:
                item.close()

    def test_unauthenticated_flood_from_one_address_does_not_block_other_clients(self):
        node = self.start_node({"max.connections": 4, "cores": 1})
        for _ in range(400):
            self.addCleanup(socket.create_connection(("127.0.0.1", node.ports["SASL_SSL"]), 30, ("127.0.1.1", 0)).close)
        self.assertEqual(RawClient(node).plain(), AUTH_OK)
        # The flood's connections must not have been admitted and evicted one by one.
        self.assertLess(node.metric('corelane_connections_closed_total{reason="crowd"}'), 100)

    def test_unauthenticated_flood_cannot_use_reserved_file_descriptors(self):
        self.addCleanup((node := Node({"cores": 1})).destroy)
        node.broker.start(["prlimit", "--nofile=1024"])
        for _ in range(2000):
            self.addCleanup(socket.create_connection(("127.0.0.1", node.ports["SASL_SSL"]), 30, ("127.0.1.1", 0)).close)
        self.assertEqual(RawClient(node).plain(), AUTH_OK)
        self.assertIn("file descriptors are reserved for log files", node.log_text())

    def test_evicted_connections_stop_waiting_for_password_hashing(self):
        self.addCleanup((node := Node({"cores": 1})).destroy)
        node.broker.start(["prlimit", "--nofile=1024"])
        client, slow = (
            admin.AdminClient({"bootstrap.servers": node.address("PLAINTEXT")}),
            admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_512, 16384),
        )
        client.alter_user_scram_credentials([admin.UserScramCredentialUpsertion("slow", slow, SECRET.encode())])[
            "slow"
        ].result()
        max_open_fds = 0
        for number in range(2000):
            conn = RawClient(node, "SASL_PLAINTEXT", source=f"127.0.1.{1 + number % 200}")
            self.addCleanup(conn.socket.close)
            conn.exchange(request(17, 1, string("PLAIN")) + request(36, 1, sized(b"\0slow\0guess")))
            max_open_fds = (
                max_open_fds
                if number % 50
                else max(max_open_fds, len(os.listdir(f"/proc/{node.broker.process.pid}/fd")))
            )
        self.assertLess(max_open_fds, 900)

    def test_unauthenticated_connections_cannot_hold_the_only_connection_slot(self):
        node = self.start_node({"max.connections": 1})
        address, gauges = ("127.0.0.1", node.ports["SASL_SSL"]), ("corelane_connections ", "corelane_connections{")
        # Repeat, because the kernel decides which shard accepts each connection.
        for count in (1, 1, 1, 1, 1, 100):
            eventually(lambda: not node.metric(gauges))
            for number in range(count):
                self.addCleanup(socket.create_connection(address, 30, (f"127.0.1.{1 + number % 2}", 0)).close)
            eventually(lambda: node.metric(gauges))
            started_at, conn = time.monotonic(), RawClient(node)
            self.assertEqual(conn.plain(), AUTH_OK)
            self.assertLess(time.monotonic() - started_at, 9)
            conn.socket.shutdown(socket.SHUT_RDWR)

    def test_request_queued_behind_an_unread_response_is_dropped_when_the_session_expires(self):
        node = self.start_node({"connections.max.reauth.ms": 2000})
        node.cli("topic", "create", "kept")
        conn, one = RawClient(node, "SASL_PLAINTEXT"), struct.pack(">i", 1)
        conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        # The response repeats the long topic names, so it does not fit in the socket buffers.
        produce = request(
            0, 8, struct.pack(">hhii", -1, 1, 0, 200) + (string("x" * 30_000) + one + struct.pack(">ii", 0, -1)) * 200
        )
        self.assertEqual(conn.plain(), AUTH_OK)
        conn.socket.sendall(produce + request(20, 1, one + string("kept") + struct.pack(">i", 9000)))
        time.sleep(12.5)
        conn.exchange()
        self.assertEqual((conn.exchange(), "kept" in node.cli("topic", "list").split()), (None, True))

    def test_group_id_cannot_inject_log_lines(self):
        node = self.start_node({})
        node.cli("topic", "create", "t")
        # The coordinator logs the group ID when it rebalances.
        node.cli("consume", "t", "--exit", "--group", "x\nforged")
        self.assertIn("x\\nforged", node.log_text())

    def test_password_guessing_does_not_delay_other_addresses(self):
        node = self.start_node({"connection.failed.authentication.delay.ms": 0})
        storm, other = (
            [RawClient(node, "SASL_PLAINTEXT") for _ in range(1500)],
            RawClient(node, "SASL_PLAINTEXT", source="127.0.0.2"),
        )
        for conn in storm:
            conn.socket.sendall(request(17, 1, b"\0\5PLAIN") + request(36, 1, sized(b"\0ann\0guess")))
        self.assertEqual(other.plain("ann"), AUTH_OK)
        self.assertLess(node.metric('corelane_connections_closed_total{reason="login"}'), len(storm) * 0.9)

    def test_jwks_is_fetched_over_https_and_refreshes_are_rate_limited(self):
        served, fetched = [jwks("one")], []

        class JwksHandler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                fetched.append(time.monotonic())
                self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(served[-1])}\r\n\r\n{served[-1]}".encode())

        server, context = http.server.HTTPServer(("127.0.0.1", 0), JwksHandler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(BROKER_PEM)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        node = self.start_node(
            {"listener.name.sasl_ssl.sasl.oauthbearer.jwks.endpoint.url": f"https://127.0.0.1:{server.server_port}/"}
        )
        self.assertEqual(RawClient(node).bearer(token()), AUTH_OK)
        served.append(jwks("two"))
        eventually(lambda: RawClient(node).bearer(token("two")) == AUTH_OK)
        self.assertEqual(
            (RawClient(node).bearer(token())[0], len(fetched), fetched[1] - fetched[0] >= 10), (58, 2, True)
        )

    def test_librdkafka_reauthenticates_while_producing(self):
        node = self.start_node({"connections.max.reauth.ms": 2000})
        node.cli("topic", "create", "t")
        shared = {
            "bootstrap.servers": node.address("SASL_SSL"),
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": CA_CERT,
            "enable.idempotence": True,
        }
        mechanisms = [
            {"sasl.mechanism": name, "sasl.username": "ann", "sasl.password": SECRET}
            for name in ("PLAIN", "SCRAM-SHA-512")
        ]
        mechanisms.append({"sasl.mechanism": "OAUTHBEARER", "oauth_cb": lambda _: (token(), time.time() + 600)})
        producers = [confluent_kafka.Producer(shared | mechanism) for mechanism in mechanisms]
        for number in range(1500):
            producers[number % 3].produce("t", f"{number:020000}")
            producers[number % 3].poll(0)
            time.sleep(0.003)
        self.assertEqual([item.flush(30) for item in producers], [0] * 3)
        self.assertEqual(
            sorted(int(line[-9:]) for line in node.cli("consume", "t", "--exit").split()), list(range(1500))
        )
        self.assertGreaterEqual(node.metric("corelane_logins_total"), 9)

    def test_cli_authenticates_or_reports_the_missing_option(self):
        node, tls = self.start_node({}), ["--tls-ca", CA_CERT]
        ann = ["--sasl-user", "ann", "--sasl-password-file"]
        for protocol, args, code, expected in (
            ("SASL_SSL", [*tls, *ann, PASSWORD_FILE], 0, "ann   SCRAM-SHA-256,SCRAM-SHA-512"),
            ("SASL_SSL", ["--tls", *ann, write_file("token", token()), "--sasl-mechanism", "OAUTHBEARER"], 0, "ann"),
            ("SASL_SSL", [*tls, *ann, CA_CERT], 1, "invalid credentials"),
            ("SASL_SSL", tls, 1, "requires authentication"),
            ("SSL", [], 3, "pass --tls-ca"),
            ("SSL", ["--tls-ca", "signer.crt"], 1, "not signed by a trusted CA; pass --tls-ca"),
            ("PLAINTEXT", tls, 3, "does this listener use TLS"),
            ("PLAINTEXT", [*ann, PASSWORD_FILE], 1, "does not use SASL"),
        ):
            result = run_cli("user", "list", "-s", node.address(protocol), *args)
            self.assertTrue(result[0] == code and expected in result[1], (args, result))
        self.assertIn("requires authentication", run_cli("cluster", "status", "-s", node.address("SASL_PLAINTEXT"))[1])
