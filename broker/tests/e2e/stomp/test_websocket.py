"""The WebSocket transport that STOMP and MQTT share, and its policy for origins."""

import websocket
from websocket import ABNF

from testkit.cases import corelane_only
from testkit.certificates import authority, trusted_certificate
from testkit.environment import TIMEOUT
from testkit.raw_stomp import encode

from stomp_harness import StompTest


@corelane_only
class WebSocketTest(StompTest):
    def upgrade(self, certificate=None, **options):
        url = f"ws{'s' if self.broker.secure else ''}://127.0.0.1:{self.broker.next_node().stomp_port}/ws"
        tls = {"ca_certs": authority(), "certfile": certificate}
        socket = websocket.create_connection(url, TIMEOUT, sslopt=tls, **options)
        self.addCleanup(socket.shutdown)
        return socket

    def logs_in(self, login, **options):
        socket = self.upgrade(**options)
        socket.send(encode("CONNECT", **login))
        return {"CONNECTED": True, "ERROR": False}[socket.recv().split()[0]]

    def subscribed(self):
        socket = self.upgrade()
        socket.send(encode("CONNECT", **self.login) + encode("SUBSCRIBE", destination=self.topic))
        self.assertRegex(socket.recv(), "^CONNECTED")
        return socket


class Transport(WebSocketTest):
    def test_subprotocol_is_negotiated(self):
        self.assertEqual(self.upgrade(subprotocols=["v10.stomp", "v12.stomp"]).subprotocol, "v12.stomp")
        with self.assertRaisesRegex(websocket.WebSocketBadStatusException, "400.*v12.stomp"):
            self.upgrade(subprotocols=["mqtt"])

    def test_other_http_requests_are_rejected(self):
        for request, status in ((b"GET / HTTP/1.1\r\n\r\n", b"426"), (b"GET /".ljust(32 << 10, b"a"), b"431")):
            client = self.open()
            client.socket.sendall(request)
            self.assertEqual(client.input.readline().split()[1], status)

    def test_frame_spans_messages_and_fragments_around_a_ping(self):
        socket, frame = self.subscribed(), encode("SEND", "x" * 70_000, destination=self.topic)
        socket.send_binary(frame[:2])
        socket.send_frame(ABNF.create_frame(frame[2:300], ABNF.OPCODE_TEXT, fin=0))
        socket.ping("there?")
        self.assertEqual(socket.recv_data(control_frame=True), (ABNF.OPCODE_PONG, b"there?"))
        socket.send_frame(ABNF.create_frame(frame[300:], ABNF.OPCODE_CONT))
        self.assertTrue(socket.recv().endswith("\n\n" + "x" * 70_000 + "\0\n"))

    def test_each_frame_is_one_text_or_binary_message(self):
        socket = self.subscribed()
        socket.send_binary(b"".join(encode("SEND", body, destination=self.topic) for body in ("é", b"\xff", "a")))
        self.assertEqual([socket.recv()[-3:] for _ in range(3)], ["é\0\n", b"\xff\0\n", "a\0\n"])

    def test_large_frame_is_one_text_or_binary_message(self):
        socket, text, binary = self.subscribed(), "a" * 270_000, b"\xff" * 270_000
        self.client().send(self.topic, text, binary, "b")
        for ending in (f"\n\n{text}\0\n", b"\n\n" + binary + b"\0\n", "\n\nb\0\n"):
            self.assertTrue(socket.recv().endswith(ending))

    def test_close_frame_has_the_reason(self):
        for frame, code in ((b"\x88\x80mask", 1000), (b"\x81\x01x", 1002), (b"\x80\x80mask", 1002)):
            socket = self.subscribed()
            socket.sock.sendall(frame)
            response = socket.recv_frame()
            self.assertEqual((response.opcode, int.from_bytes(response.data, "big")), (ABNF.OPCODE_CLOSE, code))


class DevelopmentBroker(WebSocketTest):
    nodes, secure = 1, False

    def test_only_local_pages_may_use_guest(self):
        for login in ({}, self.login):
            self.assertTrue(self.logs_in(login, suppress_origin=True))
            self.assertTrue(self.logs_in(login, origin="http://localhost:3000"))
            self.assertFalse(self.logs_in(login, origin="https://other.example"))
            self.assertFalse(self.logs_in(login, origin="http://rebound.example:1", host="rebound.example:1"))


class ClientCertificates(WebSocketTest):
    nodes, secure, settings = 1, True, {"ssl.client.auth": "requested", "super.users": "User:admin;User:CN=device"}

    def test_other_pages_need_a_password(self):
        certificate = trusted_certificate("device")
        self.assertFalse(self.logs_in({}))
        self.assertTrue(self.logs_in({}, certificate=certificate))
        self.assertFalse(self.logs_in({}, certificate=certificate, origin="https://other.example"))
        self.assertTrue(self.logs_in(self.login, certificate=certificate, origin="https://other.example"))


class AllowedOrigins(WebSocketTest):
    nodes, secure, settings = 1, False, {"websocket.allowed.origins": "https://app.example"}

    def test_only_listed_pages_and_libraries_connect(self):
        self.assertTrue(self.logs_in({}, origin="https://app.example"))
        self.assertTrue(self.logs_in({}))
        with self.assertRaisesRegex(websocket.WebSocketBadStatusException, "403"):
            self.upgrade(origin="http://localhost:3000")
