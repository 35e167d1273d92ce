"""Who gets in by SASL, and what the others cost."""

import http.server
import os
import random
import socket
import ssl
import struct
import threading
import time

import confluent_kafka
from bed import OWN, PASSWORD, SECRET, TRUSTED, Case, Node, command, encoded, eventually, file, key_set, token
from confluent_kafka import admin
from talk import Talk, request, sized, text

IN = (0, "")


class AsKafka(Case):
    @classmethod
    def setUpClass(cls):
        cls.node = Node({"listener.name.sasl_plaintext.plain.connections.max.reauth.ms": 3000})
        cls.addClassCleanup(cls.node.end)
        cls.node.start()
        # Kafka answers before it knows.
        eventually(lambda: Talk(cls.node).scram(bits=512) == IN)

    def test_each_mechanism_lets_in_with_and_without_tls(self):
        for protocol in ("SASL_SSL", "SASL_PLAINTEXT"):
            for log_in in (Talk.plain, Talk.scram, lambda talk: talk.scram(bits=512), lambda talk: talk.bearer(token())):
                talk = Talk(self.node, protocol)
                self.assertEqual((log_in(talk), talk.is_served()), (IN, True))

    def test_a_wrong_password_is_told_late_and_ends_the_connection(self):
        of_scram = "Authentication failed during authentication due to invalid credentials with SASL mechanism SCRAM-SHA-256"
        for log_in, sentence in ((Talk.plain, "Authentication failed: Invalid username or password"), (Talk.scram, of_scram)):
            for wrong in ({"password": SECRET + "x"}, {"user": SECRET}):
                talk, begun = Talk(self.node), time.monotonic()
                self.assertEqual((log_in(talk, **wrong), talk.is_served()), ((58, sentence), False))
                self.assertGreater(time.monotonic() - begun, 0.09)

    def test_a_token_with_any_fault_is_refused(self):
        header, claims, signature = token().split(".")
        forged = (f"{encoded({'alg': 'none'})}.{claims}.", f"{header}.{token(sub='root').split('.')[1]}.{signature}")
        for wrong in (token(seconds=-60), token(aud="other"), token(iss="other"), token("two"), token(sub=None), "x", *forged):
            talk = Talk(self.node)
            self.assertEqual((talk.bearer(wrong), talk.is_served()), ((58, '{"status":"invalid_token"}'), False))

    def test_nothing_is_served_before_the_end_of_a_login(self):
        self.assertFalse(Talk(self.node).is_served())
        talk = Talk(self.node)
        self.assertEqual((talk.choose("GSSAPI"), talk.is_served()), (33, False))
        self.assertEqual([Talk(self.node, protocol).choose("PLAIN") for protocol in ("PLAINTEXT", "SSL")], [34, 34])

    def test_old_clients_send_bare_messages(self):
        for password, told in ((SECRET, (b"", True)), ("x", (None, False))):
            talk = Talk(self.node)
            self.assertEqual(talk.choose("PLAIN", 0), 0)
            self.assertEqual((talk.exchange(sized(f"\0pat\0{password}".encode())), talk.is_served()), told)

    def test_a_login_ends_unless_its_user_renews_it(self):
        idle, same, other = all = [Talk(self.node, "SASL_PLAINTEXT") for _ in range(3)]
        self.assertEqual([(talk.plain(), 2900 < talk.lifetime_ms <= 3000) for talk in all], [(IN, True)] * 3)
        time.sleep(3.1)
        self.assertEqual((same.plain()[0], other.plain("paul")[0]), (0, 58))
        self.assertEqual([talk.is_served() for talk in (idle, same, other)], [False, True, False])
        talk = Talk(self.node)
        self.assertTrue(talk.bearer(token(seconds=100)) == IN and 90_000 < talk.lifetime_ms <= 100_000)

    def test_changes_of_users_are_refused_with_kafkas_codes(self):
        client, kind = admin.AdminClient({"bootstrap.servers": self.node.at("PLAINTEXT")}), admin.ScramMechanism.SCRAM_SHA_256

        def new(iterations):
            return admin.UserScramCredentialUpsertion("bo", admin.ScramCredentialInfo(kind, iterations), b"x")

        def code(*changes):
            error = client.alter_user_scram_credentials(list(changes))["bo"].exception()
            return error and error.args[0].code()

        gone = admin.UserScramCredentialDeletion("bo", kind)
        self.assertEqual([code(new(4095)), code(new(16385)), code(gone), code(new(8192)), code(gone, new(4096))], [93, 93, 91, None, 92])
        eventually(lambda: Talk(self.node).scram("bo", "x") == IN)


class Logins(Case):
    def test_users_outlive_a_kill_and_strangers_cannot_tell_who_is_one(self):
        node = self.started({})

        def salts():
            talks = {user: Talk(node) for user in ("ann", "nobody", "nemo")}
            self.assertEqual([talk.scram(user)[0] for user, talk in talks.items()], [0, 58, 58])
            return [talk.told["s"] + talk.told["i"] for talk in talks.values()]

        before = salts()
        self.assertEqual((len(set(before)), len(set(map(len, before)))), (3, 1))
        node.broker.kill9()
        node.broker.start()
        self.assertEqual((salts(), Talk(node).plain("ann")), (before, IN))
        self.assertFalse(any(SECRET.encode() in each.read_bytes() for each in (node.broker.data / "metadata").iterdir()))
        password = node.do("user", "password", "ann").split()[0]
        self.assertEqual([Talk(node).scram(password=each)[0] for each in (SECRET, password)], [58, 0])
        self.assertEqual(Talk(node).scram(password=password, meanwhile=lambda: node.do("user", "delete", "ann"))[0], 58)
        self.assertEqual(node.do("user", "list"), "")

    def test_no_request_and_no_garbage_passes_at_any_step_of_a_login(self):
        node, chance = self.started({"connection.failed.authentication.delay.ms": 0}), random.Random(1)
        garbage = [sized(chance.randbytes(chance.randrange(1, 40))) for _ in range(30)]
        too_long, of_a_node = (16385).to_bytes(4, "big"), b"\xc0\x1aPR"
        for sent in [request(key, 3, bytes(9)) for key in range(95) if key != 18] + garbage + [too_long, of_a_node]:
            for steps in range(3):
                talk = Talk(node, "SASL_PLAINTEXT")
                self.assertFalse(steps > 0 and talk.choose("SCRAM-SHA-256") or steps > 1 and talk.say("n,,n=ann,r=x")[0])
                self.assertIsNone(talk.exchange(sent), sent)
        self.assertEqual(node.metric("corelane_logins_total"), 0)

    def test_a_stranger_has_ten_seconds_and_64_kib(self):
        node, count = self.started({}), 300

        def resident():
            return int(open(f"/proc/{node.broker.pid}/statm").read().split()[1]) * 4096

        def stall():
            talk = Talk(node)
            talk.choose("OAUTHBEARER")
            talk.socket.sendall(sized(bytes(16384))[:-1])
            return talk

        # These fill the buffers that all share.
        all, known = [stall() for _ in range(count)], Talk(node)
        self.assertEqual(known.scram(), IN)
        before = resident()
        all += [stall() for _ in range(count)]
        self.assertLess((resident() - before) / count, 64 << 10)
        begun, silent = time.monotonic(), socket.create_connection(("127.0.0.1", node.ports["SSL"]), 30)
        self.assertEqual({talk.exchange() for talk in all} | {silent.recv(1)}, {None, b""})
        self.assertTrue(9.9 < time.monotonic() - begun < 15 and known.is_served())

    def test_strangers_make_room_before_those_who_have_logged_in(self):
        for settings, descriptors in (({}, 1024), ({"max.connections": 400}, 4096)):
            self.addCleanup((node := Node(settings)).end)
            node.broker.start(["prlimit", f"--nofile={descriptors}"])
            known, address = [Talk(node) for _ in range(60)], ("127.0.0.1", node.ports["SASL_SSL"])
            self.assertEqual({talk.plain() for talk in known}, {IN})
            strangers = [socket.create_connection(address, 30, (f"127.0.1.{1 + number % 100}", 0)) for number in range(1200)]
            begun = time.monotonic()
            self.assertEqual((Talk(node).plain(), {talk.is_served() for talk in known}), (IN, {True}))
            self.assertLess(time.monotonic() - begun, 9)
            for each in strangers:
                each.close()

    def test_strangers_of_one_address_do_not_keep_others_waiting_for_room(self):
        node = self.started({"max.connections": 4, "cores": 1})
        for _ in range(400):
            self.addCleanup(socket.create_connection(("127.0.0.1", node.ports["SASL_SSL"]), 30, ("127.0.1.1", 0)).close)
        self.assertEqual(Talk(node).plain(), IN)
        # They have not had a place each, one after the other.
        self.assertLess(node.metric('corelane_connections_closed_total{reason="crowd"}'), 100)

    def test_a_crowd_of_strangers_gets_none_of_the_last_descriptors(self):
        self.addCleanup((node := Node({"cores": 1})).end)
        node.broker.start(["prlimit", "--nofile=1024"])
        for _ in range(2000):
            self.addCleanup(socket.create_connection(("127.0.0.1", node.ports["SASL_SSL"]), 30, ("127.0.1.1", 0)).close)
        self.assertEqual(Talk(node).plain(), IN)
        self.assertIn("the last descriptors are kept for files", node.said())

    def test_strangers_who_are_closed_do_not_wait_on_for_their_hashes(self):
        self.addCleanup((node := Node({"cores": 1})).end)
        node.broker.start(["prlimit", "--nofile=1024"])
        client, slow = admin.AdminClient({"bootstrap.servers": node.at("PLAINTEXT")}), admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_512, 16384)
        client.alter_user_scram_credentials([admin.UserScramCredentialUpsertion("slow", slow, SECRET.encode())])["slow"].result()
        most = 0
        for number in range(2000):
            talk = Talk(node, "SASL_PLAINTEXT", source=f"127.0.1.{1 + number % 200}")
            self.addCleanup(talk.socket.close)
            talk.exchange(request(17, 1, text("PLAIN")) + request(36, 1, sized(b"\0slow\0guess")))
            most = most if number % 50 else max(most, len(os.listdir(f"/proc/{node.broker.process.pid}/fd")))
        self.assertLess(most, 900)

    def test_strangers_of_two_addresses_or_on_another_shard_do_not_keep_the_only_place(self):
        node = self.started({"max.connections": 1})
        address, counted = ("127.0.0.1", node.ports["SASL_SSL"]), ("corelane_connections ", "corelane_connections{")
        # The kernel chooses the shards.
        for count in (1, 1, 1, 1, 1, 100):
            eventually(lambda: not node.metric(counted))
            for number in range(count):
                self.addCleanup(socket.create_connection(address, 30, (f"127.0.1.{1 + number % 2}", 0)).close)
            eventually(lambda: node.metric(counted))
            begun, talk = time.monotonic(), Talk(node)
            self.assertEqual(talk.plain(), IN)
            self.assertLess(time.monotonic() - begun, 9)
            talk.socket.shutdown(socket.SHUT_RDWR)

    def test_a_request_behind_an_answer_that_is_not_read_does_not_outlive_its_login(self):
        node = self.started({"connections.max.reauth.ms": 2000})
        node.do("topic", "create", "kept")
        talk, one = Talk(node, "SASL_PLAINTEXT"), struct.pack(">i", 1)
        talk.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        # Its answer has the names again.
        produce = request(0, 8, struct.pack(">hhii", -1, 1, 0, 200) + (text("x" * 30_000) + one + struct.pack(">ii", 0, -1)) * 200)
        self.assertEqual(talk.plain(), IN)
        talk.socket.sendall(produce + request(20, 1, one + text("kept") + struct.pack(">i", 9000)))
        time.sleep(12.5)
        talk.exchange()
        self.assertEqual((talk.exchange(), "kept" in node.do("topic", "list").split()), (None, True))

    def test_a_client_cannot_write_a_line_of_the_log(self):
        node, name = self.started({}), b"x\nforged"
        # It asks for the coordinator of a share group.
        Talk(node, "PLAINTEXT").exchange(sized(b"\0\x0a\0\1\0\0\0\1\0" + bytes([len(name)]) + name + b"\0\1g\2"))
        self.assertIn("x\\nforged", node.said())

    def test_a_storm_of_passwords_waits_for_itself(self):
        node = self.started({"connection.failed.authentication.delay.ms": 0})
        storm, other = [Talk(node, "SASL_PLAINTEXT") for _ in range(1500)], Talk(node, "SASL_PLAINTEXT", source="127.0.0.2")
        for talk in storm:
            talk.socket.sendall(request(17, 1, b"\0\5PLAIN") + request(36, 1, sized(b"\0ann\0guess")))
        self.assertEqual(other.plain("ann"), IN)
        self.assertLess(node.metric('corelane_connections_closed_total{reason="login"}'), len(storm) * 0.9)

    def test_keys_come_by_https_and_unknown_ones_have_them_fetched_seldom(self):
        served, fetched = [key_set("one")], []

        class Keys(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                fetched.append(time.monotonic())
                self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(served[-1])}\r\n\r\n{served[-1]}".encode())

        server, context = http.server.HTTPServer(("127.0.0.1", 0), Keys), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(OWN)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        node = self.started({"listener.name.sasl_ssl.sasl.oauthbearer.jwks.endpoint.url": f"https://127.0.0.1:{server.server_port}/"})
        self.assertEqual(Talk(node).bearer(token()), IN)
        served.append(key_set("two"))
        eventually(lambda: Talk(node).bearer(token("two")) == IN)
        self.assertEqual((Talk(node).bearer(token())[0], len(fetched), fetched[1] - fetched[0] >= 10), (58, 2, True))

    def test_librdkafka_renews_its_logins_among_its_records(self):
        node = self.started({"connections.max.reauth.ms": 2000})
        node.do("topic", "create", "t")
        shared = {"bootstrap.servers": node.at("SASL_SSL"), "security.protocol": "SASL_SSL", "ssl.ca.location": TRUSTED, "enable.idempotence": True}
        ways = [{"sasl.mechanism": name, "sasl.username": "ann", "sasl.password": SECRET} for name in ("PLAIN", "SCRAM-SHA-512")]
        ways.append({"sasl.mechanism": "OAUTHBEARER", "oauth_cb": lambda _: (token(), time.time() + 600)})
        producers = [confluent_kafka.Producer(shared | way) for way in ways]
        for number in range(1500):
            producers[number % 3].produce("t", f"{number:020000}")
            producers[number % 3].poll(0)
            time.sleep(0.003)
        self.assertEqual([each.flush(30) for each in producers], [0] * 3)
        self.assertEqual(sorted(int(line[-9:]) for line in node.do("consume", "t", "--exit").split()), list(range(1500)))
        self.assertGreaterEqual(node.metric("corelane_logins_total"), 9)

    def test_the_command_line_gets_in_or_says_what_it_lacks(self):
        node, tls = self.started({}), ["--tls-ca", TRUSTED]
        ann = ["--sasl-user", "ann", "--sasl-password-file"]
        for protocol, words, code, said in (
            ("SASL_SSL", [*tls, *ann, PASSWORD], 0, "ann   SCRAM-SHA-256,SCRAM-SHA-512"),
            ("SASL_SSL", ["--tls", *ann, file("token", token()), "--sasl-mechanism", "OAUTHBEARER"], 0, "ann"),
            ("SASL_SSL", [*tls, *ann, TRUSTED], 1, "invalid credentials"),
            ("SASL_SSL", tls, 1, "wants a login"),
            ("SSL", [], 3, "give --tls-ca"),
            ("SSL", ["--tls-ca", "signer.crt"], 1, "vouches"),
            ("PLAINTEXT", tls, 3, "does it speak TLS"),
            ("PLAINTEXT", [*ann, PASSWORD], 1, "has no logins"),
        ):
            ended = command("user", "list", "-s", node.at(protocol), *words)
            self.assertTrue(ended[0] == code and said in ended[1], (words, ended))
        self.assertIn("wants a login", command("cluster", "status", "-s", node.at("SASL_PLAINTEXT"))[1])
