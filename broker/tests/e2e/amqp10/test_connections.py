"""The handshake, heartbeats, and the ways in which the broker closes a connection."""

import time

from testkit.amqp10 import ACCEPTED, AMQP_HEADER, SASL_HEADER, Ended, source, target
from testkit.amqp10_types import frame
from testkit.cases import corelane_only, slow
from testkit.certificates import trusted_certificate

from amqp10_harness import Amqp10Test, like_rabbitmq

HEARTBEAT = b"\0\0\0\x08\2\0\0\0"


@like_rabbitmq
class Handshake(Amqp10Test):
    def credentials(self):
        return f"\0{self.broker.user}\0{self.broker.password}".encode()

    def test_open_has_what_rabbitmqs_clients_require(self):
        client = self.client()
        self.assertEqual(client.remote.properties["product"], "RabbitMQ")
        self.assertRegex(client.remote.properties["version"], r"^4\.2\.\d+$")
        self.assertIn("@", client.remote.properties["node"])
        self.assertLessEqual({"ANONYMOUS-RELAY", "LINK_PAIR_V1_0"}, set(client.remote.offered_capabilities))
        ended = client.close()
        self.assertEqual((ended.kind, ended.condition), ("close", None))

    def test_client_without_sasl_receives_the_sasl_header(self):
        client = self.open()
        client.socket.sendall(AMQP_HEADER + frame("open", container_id="c"))
        self.assertEqual((client.read_header(), client.read()), (SASL_HEADER, None))

    @corelane_only
    def test_whole_conversation_may_be_pipelined_or_split_anywhere(self):
        data = SASL_HEADER + frame("sasl_init", mechanism="PLAIN", initial_response=self.credentials())
        data += AMQP_HEADER + frame("open", container_id="c") + HEARTBEAT
        data += frame("begin", next_outgoing_id=0, incoming_window=1, outgoing_window=1)
        data += frame("attach", name="l", handle=0, role=True, source=source(self.declare()), target=target())
        data += frame("detach", handle=0, closed=True) + frame("end") + frame("close")
        for step in (len(data), 1):
            client = self.open()
            for start in range(0, len(data), step):
                client.socket.sendall(data[start : start + step])
            client.expect_header(SASL_HEADER)
            self.assertEqual((client.read().kind, client.read().code), ("sasl_mechanisms", 0))
            client.expect_header(AMQP_HEADER)
            kinds = [each.kind for each in iter(client.read, None)]
            self.assertEqual(kinds, ["open", "begin", "attach", "detach", "end", "close"])

    @corelane_only
    def test_plain_without_an_initial_response_is_challenged(self):
        client = self.open()
        client.socket.sendall(SASL_HEADER + frame("sasl_init", mechanism="PLAIN"))
        client.expect_header(SASL_HEADER)
        self.assertEqual([client.read().kind for _ in range(2)], ["sasl_mechanisms", "sasl_challenge"])
        client.write("sasl_response", response=self.credentials())
        self.assertEqual(client.read().code, 0)
        client.open().session()

    @corelane_only
    def test_no_frame_is_served_without_a_login(self):
        after = AMQP_HEADER + frame("open", container_id="c")
        for first, expected in [
            (frame("sasl_init", mechanism="PLAIN", initial_response=self.credentials() + b"x"), [1]),
            (frame("sasl_init", mechanism="PLAIN", initial_response=b"guest"), [1]),
            (frame("sasl_init", mechanism="EXTERNAL"), [1]),
            (frame("sasl_init", mechanism="GSSAPI", initial_response=self.credentials()), [1]),
            (frame("sasl_init", mechanism="PLAIN", initial_response=bytes(9000)), []),
            (frame("sasl_outcome", code=0), []),
            (frame("open", container_id="c"), []),
        ]:
            with self.subTest(first[:60]):
                client = self.open()
                client.socket.sendall(SASL_HEADER + first + after)
                client.expect_header(SASL_HEADER)
                self.assertEqual([each.code for each in list(iter(client.read, None))[1:]], expected)

    def test_hostname_selects_a_virtual_host_only_with_its_prefix(self):
        queue = self.declare()
        self.api("PUT", f"vhosts/{self.name}")
        self.session(hostname=self.name).sender(queue)
        self.refused("not-found", self.session(hostname=f"vhost:{self.name}").sender, queue)
        self.assertRaises(Ended, self.session, hostname="vhost:missing")

    @corelane_only
    def test_unacceptable_open_announces_the_close(self):
        for fields, condition in [
            ({"max_frame_size": 511}, "invalid-field"),
            ({"idle_time_out": 5}, "invalid-field"),
            ({"hostname": "vhost:missing"}, "not-allowed"),
        ]:
            client = self.client(**fields)
            self.assertTrue(client.remote.properties["amqp:connection-establishment-failed"])
            self.assertEqual(client.error().condition, f"amqp:{condition}")


@slow
class Access(Amqp10Test):
    secure = True
    settings = {"listener.name.amqps.ssl.client.auth": "requested", "ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/"}

    def test_anonymous_login_needs_the_development_user(self):
        client = self.open()
        self.assertRaises(Ended, client.login, mechanism="ANONYMOUS")
        self.assertEqual(client.mechanisms, ["PLAIN"])

    def test_certificate_has_the_permissions_of_its_user(self):
        queue, user = self.declare(), self.create_user(read="^$")["user"]
        session = self.open(certificate=trusted_certificate(user)).login(mechanism="EXTERNAL").open().session()
        session.sender(queue).send(b"a", user_id=user.encode())
        self.refused("unauthorized-access", session.receiver, queue)

    def test_revocation_closes_the_connection_and_requeues_its_deliveries(self):
        queue = self.declare()
        for revoke in (
            lambda user: self.api("DELETE", f"users/{user}"),
            lambda user: self.api("DELETE", f"permissions/%2F/{user}"),
            lambda user: self.broker.cli("user", "disable", user),
        ):
            self.send(queue, b"a")
            receiver = self.session(**(login := self.create_user())).receiver(queue)
            receiver.receive()
            revoke(login["user"])
            self.assertEqual(self.refused("connection:forced", receiver.wait, lambda: False).kind, "close")
            self.assertEqual(self.drain(queue), [b"a"])
            self.assertRaises(Ended, self.session, **login)


@slow
class Heartbeats(Amqp10Test):
    nodes, settings = 1, {"amqp.heartbeat.seconds": 1, "connections.max.idle.ms": 500}

    def test_silent_client_receives_heartbeats_and_is_closed(self):
        client = self.client(idle_time_out=200)
        self.assertEqual(client.remote.idle_time_out, 500)
        self.assertEqual(client.error().condition, "amqp:resource-limit-exceeded")
        self.assertGreater(client.heartbeats, 3)

    def test_heartbeats_keep_a_connection_open(self):
        client = self.client()
        for _ in range(20):
            client.socket.sendall(HEARTBEAT)
            time.sleep(0.2)
        client.session()
        self.assertEqual(client.heartbeats, 0)


@slow
class Restarts(Amqp10Test):
    nodes = 1

    def test_shutdown_settles_sends_and_commits_acknowledgements(self):
        self.send(queue := self.declare(), "accepted", "unsettled")
        session = self.session()
        sender, receiver = session.sender(queue), session.receiver(queue, 2)
        first, _ = receiver.receive(), receiver.receive()
        sent = [sender.start(number) for number in range(200)]
        first.settle()
        receiver.echo()
        self.broker.nodes[0].stop()
        self.assertEqual(session.connection.error().condition, "amqp:connection:forced")
        # Clients reconnect after a closed connection, but give up on a link or session that was ended.
        self.assertEqual((sender.ended, receiver.ended, session.ended), (None, None, None))
        self.assertEqual([sender.outcome(number) for number in sent], [ACCEPTED] * 200)
        self.broker.start()
        self.assertEqual(self.drain(queue), ["unsettled", *range(200)])

    def test_response_to_close_means_that_everything_is_stored(self):
        self.send(queue := self.declare(), "accepted")
        session = self.session()
        sender, delivery = session.sender(queue), session.receiver(queue).receive()
        for number in range(200):
            sender.start(number, settled=True)
        delivery.settle()
        session.connection.close()
        self.broker.nodes[0].kill()
        self.broker.start()
        self.assertEqual(self.drain(queue), list(range(200)))


@slow
class Isolation(Amqp10Test):
    nodes = 3

    def test_slow_attach_delays_no_other_link(self):
        session = self.session(self.broker.nodes[0])
        sender = session.sender("/exchanges/amq.direct/unbound")
        sender.attempt()
        for node in self.broker.nodes[1:]:
            node.pause()
            self.addCleanup(node.resume)
        pending = session.sender(self.name, wait=False)
        self.assertEqual((sender.attempt().kind, pending.remote), ("released", None))

    def test_isolated_node_closes_the_connection_instead_of_its_links(self):
        receiver = self.session(self.broker.nodes[0]).receiver(source(dynamic=True), 1)
        receiver.connection.socket.settimeout(90)
        for node in self.broker.nodes[1:]:
            node.kill()
        self.assertEqual(self.refused("connection:forced", receiver.receive).kind, "close")
