"""A minimal blocking Kafka client, and a record batch encoder, for the probe scripts."""

import gzip
import socket
import struct
import time

from schema import Writer


def crc32c_table():
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 if crc & 1 else crc >> 1
        table.append(crc)
    return table


CRC32C_TABLE = crc32c_table()


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ CRC32C_TABLE[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def zigzag(value):
    """Encodes a signed integer as a zigzag varint."""
    out = Writer()
    out.uvarint((value << 1 ^ value >> 63) & (1 << 64) - 1)
    return bytes(out.out)


def varint_bytes(data):
    """Encodes bytes with a varint length, which is -1 for None."""
    return zigzag(-1) if data is None else zigzag(len(data)) + data


def record(offset_delta, key=None, value=b"value", timestamp_delta=0, headers=(), body_only=False):
    """Encodes one record. With `body_only`, the length prefix is omitted."""
    body = (
        b"\0"
        + zigzag(timestamp_delta)
        + zigzag(offset_delta)
        + varint_bytes(key)
        + varint_bytes(value)
        + zigzag(len(headers))
    )
    for name, data in headers:
        body += varint_bytes(name) + varint_bytes(data)
    return body if body_only else zigzag(len(body)) + body


def batch(
    records=None,
    count=None,
    last_offset_delta=None,
    base_timestamp=None,
    max_timestamp=None,
    attributes=0,
    base_offset=0,
    magic=2,
    producer=(-1, -1, -1),
    crc=None,
    codec=0,
    leader_epoch=-1,
    trailing=b"",
):
    """Encodes a v2 record batch. Any field can be overridden to make the batch invalid.

    `producer` is (producer ID, producer epoch, base sequence). Only codec 1 (gzip) compresses the records.
    """
    records = [record(0)] if records is None else records
    base_timestamp = int(time.time() * 1000) if base_timestamp is None else base_timestamp
    count = len(records) if count is None else count
    body = b"".join(records) + trailing
    if codec == 1:
        body = gzip.compress(body)
    checksummed = (
        struct.pack(
            ">hiqqqhii",
            attributes | codec,
            count - 1 if last_offset_delta is None else last_offset_delta,
            base_timestamp,
            base_timestamp if max_timestamp is None else max_timestamp,
            *producer,
            count,
        )
        + body
    )
    crc = crc32c(checksummed) if crc is None else crc
    # The batch length also counts the leader epoch (4 bytes), the magic byte and the CRC (4 bytes).
    return struct.pack(">qiibI", base_offset, len(checksummed) + 9, leader_epoch, magic, crc) + checksummed


class Connection:
    """A connection that sends one request at a time and waits for its response."""

    def __init__(self, schemas, port, host="127.0.0.1"):
        self.schemas = schemas
        self.socket = socket.create_connection((host, port), timeout=20)
        self.correlation_id = 100

    def send(self, frame):
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)

    def receive(self):
        """Returns the next frame without its length prefix, None if the peer closed, or "timeout"."""
        data = b""
        expected_bytes = 4  # The length prefix, until the length is known.
        while len(data) < expected_bytes:
            try:
                chunk = self.socket.recv(1 << 16)
            except (ConnectionResetError, TimeoutError) as error:
                return None if isinstance(error, ConnectionResetError) else "timeout"
            if not chunk:
                return None
            data += chunk
            if expected_bytes == 4 and len(data) >= 4:
                expected_bytes = 4 + struct.unpack(">i", data[:4])[0]
        return data[4:expected_bytes]

    def call(self, name, version, value=None):
        """Sends a request and returns the decoded response, None if the peer closed, or "timeout"."""
        key = self.schemas.key(name) if isinstance(name, str) else name
        self.correlation_id += 1
        self.send(self.schemas.request_frame(key, version, self.correlation_id, value))
        frame = self.receive()
        if frame is None or frame == "timeout":
            return frame
        return self.schemas.decode_response(key, version, frame)
