"""The handshake, heart-beats, and valid and invalid frames."""

import socket
import time

from testkit.cases import corelane_only, slow
from testkit.raw_stomp import encode

from stomp_harness import StompTest


class Frames(StompTest):
    def test_newest_common_version_is_chosen(self):
        for offered, chosen in ((None, "1.0"), ("1.0,1.1", "1.1"), ("1.2,1.0,2.0", "1.2")):
            self.assertEqual(self.client(accept_version=offered).connected["version"], chosen)
        self.assertEqual(self.attempt(accept_version="2.0").error(), "Version mismatch")

    def test_client_must_log_in_first(self):
        self.assertEqual(self.attempt(passcode="wrong").error(), "Bad CONNECT")
        self.assertEqual(self.attempt(host="/missing").error(), "Bad CONNECT")
        client = self.open()
        client.write("SEND", destination=self.queue)
        self.assertEqual(client.error(), "Illegal command")

    def test_frame_may_arrive_byte_by_byte_with_crlf_and_escapes(self):
        client = self.client().subscribe(self.queue)
        frame = f"\nSEND\r\ndestination:{self.queue}\r\na\\cb:x\\ny\\\\\r\nk:1\r\nk:2\r\ncontent-length:3\r\n\r\na\0b\0"
        for byte in frame.encode():
            client.socket.sendall(bytes([byte]))
        _, headers, body = client.receive()
        self.assertEqual((headers["a\\cb"], headers["k"], body), ("x\\ny\\\\", "1", b"a\0b"))

    def test_large_body_with_and_without_a_length(self):
        client, body = self.client().subscribe(self.queue), b"0123456789" * 200_000
        for length in (len(body), None):
            self.assertTrue(client.send(self.queue, body, content_length=length).receive().body == body)

    def test_invalid_requests_get_the_errors_of_rabbitmq(self):
        for summary, command, headers in (
            ("Bad command", "PUBLISH", {}),
            ("Missing destination", "SEND", {}),
            ("Unknown destination", "SEND", {"destination": "/orders"}),
            ("Invalid destination", "SEND", {"destination": "/queue/"}),
            ("Invalid destination", "SEND", {"destination": "/topic/a/b"}),
            ("Invalid destination", "SEND", {"destination": "/temp-queue/a"}),
            ("Invalid header", "SEND", {"destination": self.topic, "message_id": 1}),
            ("not_found", "SEND", {"destination": "/exchange/missing"}),
            ("not_found", "SUBSCRIBE", {"destination": "/amq/queue/missing", "id": 1}),
            ("precondition_failed", "SEND", {"destination": self.topic, "user_id": "another"}),
            ("Duplicated subscription identifier", "SUBSCRIBE", {"destination": self.topic, "id": "s"}),
            ("Missing header", "ACK", {}),
            ("Missing transaction", "BEGIN", {}),
            ("Bad transaction", "COMMIT", {"transaction": "t"}),
        ):
            with self.subTest(command=command, **headers):
                client = self.client().subscribe(self.topic)
                client.write(command, **headers)
                self.assertEqual(client.error(), summary)

    @corelane_only
    def test_bad_frame_closes_the_connection_after_the_earlier_receipts(self):
        cases = (
            ("Malformed frame", b"SEND\nno colon\n\n\0"),
            ("Malformed frame", b"SEND\na:\xff\n\n\0"),
            ("Malformed frame", encode("SEND", a="\\t")),
            ("Malformed frame", encode("SEND", "long", content_length=1)),
            ("Malformed frame", encode("SEND", content_length=-1)),
            ("Frame too large", encode("SEND", content_length=1 << 40)),
            ("Frame too large", encode("SEND", a="x" * 100_000)),
            ("Invalid header", encode("SEND", destination=self.queue, correlation_id="x" * 256)),
            ("Invalid header", encode("SUBSCRIBE", destination=self.queue, ack="never")),
            ("precondition_failed", encode("ACK", id="unknown")),
        )
        before, after = (encode("SEND", text, destination=self.queue, receipt=text) for text in ("before", "after"))
        for summary, frame in cases:
            with self.subTest(frame=frame[:60]):
                client = self.client()
                client.socket.sendall(before + frame + after)
                client.expect("RECEIPT")
                self.assertEqual((client.error(), client.read()), (summary, None))
        self.assertEqual(self.drain(self.queue), ["before"] * len(cases))

    @corelane_only
    def test_frame_before_the_login_must_be_small(self):
        self.assertEqual(self.attempt(content_length=1 << 20).error(), "Frame too large")

    @corelane_only
    def test_client_that_stops_sending_still_gets_its_receipt(self):
        client = self.attempt()
        client.write("SEND", destination=self.queue, receipt=1)
        socket.socket.shutdown(client.socket, socket.SHUT_WR)
        self.assertEqual([frame.command for frame in iter(client.read, None)], ["CONNECTED", "RECEIPT"])

    @slow
    def test_heartbeats_keep_a_connection_open_until_they_stop(self):
        client = self.client(heart_beat="100,200")
        self.assertEqual(client.connected["heart-beat"], "1000,1000")
        for _ in range(9):
            time.sleep(0.5)
            client.socket.sendall(b"\n")
        self.assertGreaterEqual(client.send(self.topic, "alive").heartbeats, 3)
        silent = self.client(heart_beat="1000,0")
        self.assertLessEqual({frame.command for frame in iter(silent.read, None)}, {"ERROR"})
