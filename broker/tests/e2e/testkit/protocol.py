"""A minimal blocking Kafka client for managing topics, producing single records and reading batch headers.

Wherever possible, it uses old API versions, which have no tagged fields.
"""

import socket
import struct

from .polling import eventually

CRC32C_POLYNOMIAL = 0x82F63B78
TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC = 36, 3
PRODUCE, FETCH, LIST_OFFSETS, METADATA = 0, 1, 2, 3
CREATE_TOPICS, DELETE_TOPICS, DESCRIBE_CONFIGS, INCREMENTAL_ALTER_CONFIGS = 19, 20, 32, 44
BATCH_HEADER_BYTES = 61
# The special timestamps of ListOffsets.
LATEST, EARLIEST, EARLIEST_LOCAL, LATEST_TIERED = -1, -2, -4, -5


class ProtocolError(Exception):
    """The broker returned a Kafka error code."""

    def __init__(self, operation, code):
        super().__init__(f"{operation}: error {code}")
        self.code = code


# What a client can raise while its broker starts or fails over.
CLIENT_ERRORS = (OSError, ProtocolError)


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (CRC32C_POLYNOMIAL if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def string(text):
    raw = text.encode()
    return struct.pack(">h", len(raw)) + raw


def record_batch(value, key=None, timestamp_ms=0):
    """Encodes a v2 record batch (KIP-98) that holds one small record."""
    # The record has zero attributes and deltas, and no headers. Every length must fit in a one-byte varint.
    assert len(value) + len(key or b"") < 50
    key = b"\x01" if key is None else bytes([len(key) << 1]) + key
    body = b"\x00\x00\x00" + key + bytes([len(value) << 1]) + value + b"\x00"
    record = bytes([len(body) << 1]) + body
    after_crc = struct.pack(">hiqqqhii", 0, 0, timestamp_ms, timestamp_ms, -1, -1, -1, 1) + record
    head = struct.pack(">ibI", -1, 2, crc32c(after_crc))
    return struct.pack(">qi", 0, len(head) + len(after_crc)) + head + after_crc


class ResponseReader:
    """Decodes the fields of a response in order."""

    def __init__(self, data):
        self.data, self.position = data, 0

    def take(self, layout):
        values = struct.unpack_from(">" + layout, self.data, self.position)
        self.position += struct.calcsize(">" + layout)
        return values[0] if len(values) == 1 else values

    def string(self):
        length = self.take("h")
        if length < 0:
            return None
        self.position += length
        return self.data[self.position - length : self.position].decode()

    def array(self, item):
        return [item() for _ in range(self.take("i"))]


class Client:
    """A connection to a broker on the loopback interface."""

    def __init__(self, port, timeout=60.0):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.correlation_id = 0

    def close(self):
        self.socket.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def call(self, key, version, body):
        self.correlation_id += 1
        frame = struct.pack(">hhi", key, version, self.correlation_id) + string("compare") + body
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)
        response = ResponseReader(self.read_exactly(struct.unpack(">i", self.read_exactly(4))[0]))
        if response.take("i") != self.correlation_id:
            raise ProtocolError("response has the wrong correlation ID", 0)
        return response

    def read_exactly(self, count):
        out = bytearray()
        while len(out) < count:
            part = self.socket.recv(count - len(out))
            if not part:
                raise ConnectionError("the broker closed the connection")
            out += part
        return out

    def create_topic(self, name, partitions, configs=(), may_exist=False, replicas=1):
        settings = b"".join(string(key) + string(value) for key, value in configs)
        topic = string(name) + struct.pack(">ihii", partitions, replicas, 0, len(configs)) + settings
        response = self.call(CREATE_TOPICS, 2, struct.pack(">i", 1) + topic + struct.pack(">ib", 60_000, 0))
        response.take("i")
        for _, code, message in response.array(lambda: (response.string(), response.take("h"), response.string())):
            if code and not (may_exist and code == TOPIC_ALREADY_EXISTS):
                raise ProtocolError(f"create topic {name}: {message}", code)

    def delete_topics(self, names):
        body = struct.pack(">i", len(names)) + b"".join(map(string, names)) + struct.pack(">i", 60_000)
        response = self.call(DELETE_TOPICS, 1, body)
        response.take("i")
        for name, code in response.array(lambda: (response.string(), response.take("h"))):
            if code:
                raise ProtocolError(f"delete topic {name}", code)

    def partitions(self, name):
        """Returns (leader, replicas, ISR) for each partition of a topic, in partition order."""
        response = self.call(METADATA, 4, struct.pack(">i", 1) + string(name) + b"\x00")
        response.take("i")
        response.array(lambda: (response.take("i"), response.string(), response.take("i"), response.string()))
        response.string()
        response.take("iih")
        response.string()
        response.take("b")

        def nodes():
            return response.array(lambda: response.take("i"))

        entries = response.array(lambda: (response.take("hii"), nodes(), nodes()))
        return [(leader, replicas, isr) for (_, _, leader), replicas, isr in sorted(entries)]

    def topic_configs(self, name):
        """Returns a topic's effective configuration. Retries while a newly created topic is still unknown."""

        def describe():
            try:
                return self.describe_topic(name)
            except ProtocolError as error:
                if error.code != UNKNOWN_TOPIC:
                    raise
                return None

        return eventually(describe, f"topic {name} to be known")

    def describe_topic(self, name):
        body = struct.pack(">ib", 1, 2) + string(name) + struct.pack(">ib", -1, 0)
        response = self.call(DESCRIBE_CONFIGS, 1, body)
        response.take("i")

        def config():
            name, value = response.string(), response.string()
            response.take("bbb")
            response.array(lambda: (response.string(), response.string(), response.take("b")))
            return name, value

        def resource():
            code, message = response.take("h"), response.string()
            if code:
                raise ProtocolError(f"describe topic {name}: {message}", code)
            response.take("b"), response.string()
            return response.array(config)

        return dict(response.array(resource)[0])

    def alter_topic(self, name, configs):
        settings = b"".join(string(key) + b"\x00" + string(value) for key, value in configs)
        body = struct.pack(">ib", 1, 2) + string(name) + struct.pack(">i", len(configs)) + settings + b"\x00"
        response = self.call(INCREMENTAL_ALTER_CONFIGS, 0, body)
        _, _, code = response.take("iih")
        if code:
            raise ProtocolError(f"alter topic {name}: {response.string()}", code)

    def batches(self, topic, offset, bytes_max):
        """Fetches from partition 0 and returns (base offset, last offset, record count) for each complete batch."""
        partition = struct.pack(">i", 1) + string(topic) + struct.pack(">iiqi", 1, 0, offset, bytes_max)
        response = self.call(FETCH, 4, struct.pack(">iiiib", -1, 0, 0, bytes_max, 0) + partition)
        response.take("ii"), response.string()
        if code := response.take("iihqq")[2]:
            raise ProtocolError(f"fetch from {topic}", code)
        response.array(lambda: response.take("qq"))
        entries, length = [], response.take("i")
        position, end = response.position, response.position + length
        while position + BATCH_HEADER_BYTES <= end:
            first, length, last_delta, count = struct.unpack_from(">qi11xi30xi", response.data, position)
            position += 12 + length
            if position <= end:
                entries.append((first, first + last_delta, count))
        return entries

    def produce(self, topic, value, key=None, timestamp_ms=0):
        """Produces one record to partition 0 with acks=all and returns its offset."""
        return self.produce_batch(topic, record_batch(value, key, timestamp_ms))

    def end_offset(self, topic):
        """Returns the high watermark of partition 0."""
        partition = struct.pack(">i", 1) + string(topic) + struct.pack(">iiq", 1, 0, -1)
        response = self.call(LIST_OFFSETS, 1, struct.pack(">i", -1) + partition)
        response.take("i"), response.string()
        _, _, code, _, offset = response.take("iihqq")
        if code:
            raise ProtocolError(f"list the offsets of {topic}", code)
        return offset

    def offsets(self, topic, partitions, timestamp):
        """Returns the offset at `timestamp` in each of a few partitions. The tiered timestamps need version 9."""
        entries = b"".join(struct.pack(">iiqx", partition, -1, timestamp) for partition in partitions)
        name = bytes([len(topic) + 1]) + topic.encode()
        body = struct.pack(">xibb", -1, 0, 2) + name + bytes([len(partitions) + 1]) + entries + bytes(2)
        response, found = self.call(LIST_OFFSETS, 9, body), {}
        response.take(f"xib{len(name)}xb")
        for _ in partitions:
            partition, code, _, offset, _ = response.take("ihqqix")
            if code:
                raise ProtocolError(f"list the offsets of {topic}-{partition}", code)
            found[partition] = offset
        return [found[partition] for partition in partitions]

    def produce_batch(self, topic, batch):
        """Produces an encoded batch to partition 0 with acks=all and returns its base offset."""
        partition = struct.pack(">ii", 0, len(batch)) + batch
        topics = struct.pack(">i", 1) + string(topic) + struct.pack(">i", 1) + partition
        response = self.call(PRODUCE, 3, struct.pack(">hhi", -1, -1, 30_000) + topics)

        def partition_response():
            return response.take("ihqq")

        ((_, partitions),) = response.array(lambda: (response.string(), response.array(partition_response)))
        if partitions[0][1]:
            raise ProtocolError(f"produce to {topic}", partitions[0][1])
        return partitions[0][2]
