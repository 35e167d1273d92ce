"""An MQTT client that sends and expects single packets, for behavior that client libraries hide or prevent."""

import collections
import contextlib
import struct

from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties, VariableByteIntegers

# The first byte of each packet type.
CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = 0x10, 0x20, 0x30, 0x40, 0x50, 0x62, 0x70
SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK, PINGREQ, PINGRESP, DISCONNECT = 0x82, 0x90, 0xA2, 0xB0, 0xC0, 0xD0, 0xE0

Delivery = collections.namedtuple("Delivery", "topic payload qos dup retain packet_id")


def properties(packet_type, **values):
    """Returns MQTT 5 properties. Their names are Paho's, such as SessionExpiryInterval."""
    result = Properties(packet_type)
    for name, value in values.items():
        setattr(result, name, value)
    return result


def u16(number):
    return struct.pack(">H", number)


def string(text):
    data = text.encode() if isinstance(text, str) else text
    return u16(len(data)) + data


def packet(first_byte, body=b""):
    return bytes([first_byte]) + VariableByteIntegers.encode(len(body)) + body


class RawClient:
    """Speaks protocol `level` 4 (MQTT 3.1.1) or 5. Methods raise ConnectionError once the broker has closed."""

    def __init__(self, stream, level):
        self.stream, self.level, self.buffer = stream, level, b""

    def properties(self, packet_type, **values):
        return properties(packet_type, **values).pack() if self.level == 5 else b""

    def send(self, first_byte, body=b""):
        self.stream.sendall(packet(first_byte, body))

    def read(self):
        """Returns the first byte and the body of the next packet. A timeout loses no input."""
        while True:
            if any(byte < 0x80 for byte in self.buffer[1:5]):
                size, size_bytes = VariableByteIntegers.decode(self.buffer[1:5])
                if len(self.buffer) >= (end := 1 + size_bytes + size):
                    first_byte, body, self.buffer = self.buffer[0], self.buffer[end - size : end], self.buffer[end:]
                    return first_byte, body
            if not (data := self.stream.recv(1 << 16)):
                raise ConnectionResetError("the broker has closed the connection")
            self.buffer += data

    def expect(self, first_byte):
        """Returns the body of the next packet, which must be of the given type."""
        actual, body = self.read()
        assert actual == first_byte, f"expected packet {first_byte:#x}, got {actual:#x} {body[:100]}"
        return body

    def expect_silence(self, seconds=0.3):
        timeout = self.stream.gettimeout()
        self.stream.settimeout(seconds)
        with contextlib.suppress(TimeoutError):
            raise AssertionError(f"unexpected packet {self.read()}")
        self.stream.settimeout(timeout)

    def expect_close(self):
        """Waits until the broker closes the connection, and returns the reason code of its DISCONNECT, if any."""
        reason = None
        with contextlib.suppress(ConnectionError):
            reason = self.expect(DISCONNECT)[0]
            assert self.level == 5, "only MQTT 5 lets a server send DISCONNECT"
            raise AssertionError(f"{self.read()} follows DISCONNECT")
        return reason

    def connect_packet(self, client_id, login, clean=True, keepalive=0, will_topic=None, **values):
        flags = clean << 1 | (0xC0 if login else 0) | (0x0C if will_topic else 0)
        body = string("MQTT") + bytes([self.level, flags]) + u16(keepalive)
        body += self.properties(PacketTypes.CONNECT, **({} if clean else {"SessionExpiryInterval": 3600}) | values)
        body += string(client_id)
        if will_topic:
            body += self.properties(PacketTypes.WILLMESSAGE) + string(will_topic) + string("gone")
        return packet(CONNECT, body + b"".join(map(string, login or ())))

    def connect(self, *args, **options):
        """Sends CONNECT, and returns the reason code of the CONNACK."""
        self.stream.sendall(self.connect_packet(*args, **options))
        self.session_present, reason = self.expect(CONNACK)[:2]
        return reason

    def send_subscribe(self, topic_filter, options):
        self.send(SUBSCRIBE, u16(1) + self.properties(PacketTypes.SUBSCRIBE) + string(topic_filter) + bytes([options]))

    def subscribe(self, topic_filter, qos):
        self.send_subscribe(topic_filter, qos)
        assert self.expect(SUBACK)[-1] == qos
        return self

    def publish(self, topic, payload, qos=0, packet_id=1, dup=False, retain=False, **values):
        body = string(topic) + (u16(packet_id) if qos else b"")
        body += self.properties(PacketTypes.PUBLISH, **values) if values else b"\0" * (self.level == 5)
        self.send(PUBLISH | dup << 3 | qos << 1 | retain, body + payload)

    def receive(self):
        """Returns the next packet, which must be a PUBLISH, without acknowledging it."""
        return self.parse_publish(*self.read())

    def parse_publish(self, first_byte, body):
        assert first_byte & 0xF0 == PUBLISH, f"expected PUBLISH, got {first_byte:#x} {body}"
        qos, topic_end = first_byte >> 1 & 3, 2 + int.from_bytes(body[:2], "big")
        start = topic_end + (2 if qos else 0)
        packet_id = int.from_bytes(body[topic_end:start], "big")
        if self.level == 5:
            start += sum(VariableByteIntegers.decode(body[start : start + 4]))
        dup, retain = bool(first_byte & 8), bool(first_byte & 1)
        return Delivery(body[2:topic_end].decode(), body[start:], qos, dup, retain, packet_id)

    def ping(self):
        self.send(PINGREQ)
        self.expect(PINGRESP)

    def close(self):
        self.stream.close()
