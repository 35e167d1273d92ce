"""An MQTT 3.1.1 client for a large fleet of devices with persistent sessions, of which few are connected at a time."""

import collections
import contextlib
import socket
import struct

CONNECT, CONNACK, PUBLISH_QOS_1, PUBACK, SUBSCRIBE, SUBACK, DISCONNECT = 0x10, 0x20, 0x32, 0x40, 0x82, 0x90, 0xE0
SERVICES = (b"shadow", b"jobs", b"config", b"ota", b"rpc")
PACKET_ID = b"\0\1"
CONNECTIONS_MAX = 200
TIMEOUT_SECONDS = 120


def string(data):
    return len(data).to_bytes(2, "big") + data


def packet(first_byte, body):
    """Encodes a packet whose body has less than 16 KiB."""
    high, low = divmod(len(body), 128)
    return bytes([first_byte, low | 128, high] if high else [first_byte, low]) + body


def client_id(device):
    return b"device%d" % device


def topic(device, service, last_level):
    return string(b"acme/things/device%d/%b/update/%b" % (device, service, last_level))


def connect(port, name, then=b""):
    """Returns a socket on which a CONNECT has been sent, followed by the packets in `then`."""
    stream = socket.socket()
    # A reset at the end leaves no port in TIME_WAIT. Unlike Python's timeout, the kernel's needs no call to poll.
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", TIMEOUT_SECONDS, 0))
    stream.connect(("127.0.0.1", port))
    stream.sendall(packet(CONNECT, string(b"MQTT") + b"\4\0\0\0" + string(name)) + then)
    return stream


def receives(stream, expected):
    """Returns whether the next bytes from the broker are `expected`."""
    with contextlib.suppress(ConnectionError):
        return stream.recv(len(expected), socket.MSG_WAITALL) == expected
    return False


def enroll(port, count):
    """Creates `count` offline sessions, and returns the numbers of the devices that got all their subscriptions."""
    granted = packet(CONNACK, b"\0\0") + packet(SUBACK, PACKET_ID + b"\1" * len(SERVICES))
    pending, accepted = collections.deque(), []
    for device in range(count):
        filters = b"".join(topic(device, service, b"+") + b"\1" for service in SERVICES)
        pending.append((device, connect(port, client_id(device), packet(SUBSCRIBE, PACKET_ID + filters))))
        while len(pending) > (CONNECTIONS_MAX if device + 1 < count else 0):
            oldest, stream = pending.popleft()
            with stream:
                if receives(stream, granted):
                    accepted.append(oldest)
                    stream.sendall(packet(DISCONNECT, b""))
    return accepted


def resumes(port, device):
    """Returns whether the broker accepts a device and has its session."""
    with connect(port, client_id(device)) as stream:
        return receives(stream, packet(CONNACK, b"\1\0"))


def deliver(port, devices):
    """Publishes to each offline device in turn, and then connects it. Fails unless it receives that message."""
    with connect(port, b"backend") as backend:
        if backend.recv(4, socket.MSG_WAITALL)[3:] != b"\0":
            raise RuntimeError("the broker has refused the publisher")
        for index, device in enumerate(devices):
            name, payload = topic(device, SERVICES[index % len(SERVICES)], b"delta"), b"command %d" % index
            backend.sendall(message := packet(PUBLISH_QOS_1, name + PACKET_ID + payload))
            if not receives(backend, packet(PUBACK, PACKET_ID)):
                raise RuntimeError(f"the publish for device {device} has failed")
            with connect(port, client_id(device)) as stream:
                is_resumed = receives(stream, packet(CONNACK, b"\1\0"))
                delivery = stream.recv(len(message), socket.MSG_WAITALL) if is_resumed else b""
                if name not in delivery or not delivery.endswith(payload):
                    raise RuntimeError(f"device {device} has lost its session or its message")
