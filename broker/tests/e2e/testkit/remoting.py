"""A client of RocketMQ's remoting protocol that sends single requests, with JSON or binary headers."""

import base64
import dataclasses
import hmac
import itertools
import json
import re
import socket
import ssl
import struct
import time
import uuid
import zlib

from .certificates import authority
from .environment import TIMEOUT, unique

# Request codes.
SEND, PULL, QUERY, QUERY_OFFSET, UPDATE_OFFSET, UPDATE_TOPIC = 10, 11, 12, 14, 15, 17
SEARCH_OFFSET, MAX_OFFSET, MIN_OFFSET, EARLIEST_TIME, VIEW, HEARTBEAT, UNREGISTER = range(29, 36)
SEND_BACK, END_TRANSACTION, MEMBERS, CHECK_TRANSACTION, MEMBERS_CHANGED, LOCK, UNLOCK = range(36, 43)
CHECK_FILTER, ROUTE, CLUSTER, SEND_V2, SEND_BATCH, LITE_PULL = 46, 105, 106, 310, 320, 361
SEND_REPLY, SEND_REPLY_V2, PUSH_REPLY = 324, 325, 326
POP, ACK, CHANGE_INVISIBLE_TIME, BATCH_ACK = 200_050, 200_051, 200_053, 200_151
NAME_SERVER_CODES = (ROUTE, CLUSTER, 206, 216, 224)
# Response codes.
SUCCESS, SYSTEM_ERROR, NOT_SUPPORTED, MESSAGE_ILLEGAL, NOT_AVAILABLE, NO_PERMISSION, NO_TOPIC = 0, 1, 3, 13, 14, 16, 17
PULL_NOT_FOUND, PULL_RETRY, OFFSET_MOVED, QUERY_NOT_FOUND, INVALID_FILTER, NO_SUBSCRIPTION = range(19, 25)
INVALID_PARAMETER, NO_MESSAGE, POLLING_TIMEOUT = 29, 208, 210
# The flags of a frame, and those of a message.
RESPONSE, ONE_WAY = 1, 2
COMPRESSED, PREPARED, COMMIT, ROLLBACK = 1, 4, 8, 12

LANGUAGES = "JAVA CPP DOTNET PYTHON DELPHI ERLANG RUBY OTHER HTTP GO PHP OMS RUST".split()
VERSION_4_9_8, VERSION_5_0, BROKER_NAME = 409, 413, "broker-a"
REPLY_TOPIC = "DefaultCluster_REPLY_TOPIC"
# The properties that a broker adds to every message.
SYSTEM_PROPERTIES = {"CLUSTER": "DefaultCluster", "MSG_REGION": "DefaultRegion", "TRACE_ON": "true"}
# SEND_V2, SEND_REPLY_V2 and SEND_BATCH name these fields a, b, c and so on.
SEND_FIELDS = (
    "producerGroup topic defaultTopic defaultTopicQueueNums queueId sysFlag bornTimestamp flag properties "
    "reconsumeTimes unitMode maxReconsumeTimes batch"
).split()
STORED_HEAD = struct.Struct(">iIIiiqqiq8sq8siq")


@dataclasses.dataclass
class Message:
    """A stored message. `locator` is its commitLogOffset, and the hosts are (IP address, port)."""

    topic: str
    queue: int
    offset: int
    locator: int
    body: bytes
    properties: dict
    flag: int
    sys_flag: int
    born_ms: int
    born_host: tuple
    store_ms: int
    store_host: tuple
    reconsume_times: int
    handle: str = None


@dataclasses.dataclass
class Frame:
    """A response, or a request of the broker. `frame["name"]` is a field as an integer."""

    code: int
    opaque: int
    flag: int
    remark: str
    fields: dict
    body: bytes = dataclasses.field(repr=False)
    binary: bool
    version: int

    def __getitem__(self, name):
        return int(self.fields[name])

    def ok(self):
        assert self.code == SUCCESS, self
        return self

    def json(self):
        """Parses the body. Keys that are numbers or objects, which JSON forbids, become strings of their text."""
        pattern = r'"(?:[^"\\]|\\.)*"|(\{[^{}]*\}|-?\d+)(?=:)'
        return json.loads(re.sub(pattern, lambda key: json.dumps(key[1]) if key[1] else key[0], self.body.decode()))

    @property
    def messages(self):
        return list(decode_messages(self.body))

    @property
    def bodies(self):
        return [message.body for message in self.messages]

    @property
    def popped(self):
        """The messages of a pop, with their receipt handles."""
        return [dataclasses.replace(message, handle=self.handle(message)) for message in self.messages]

    def handle(self, message):
        """The receipt handle that a client makes from the response to a pop or to a change of the invisible time."""
        starts = dict(each.split()[1:] for each in self.fields.get("startOffsetInfo", "").split(";") if each)
        start = starts.get(str(message.queue), message.offset)
        lock = " ".join(self.fields[name] for name in ("popTime", "invisibleTime", "reviveQid"))
        return f"{start} {lock} 0 {BROKER_NAME} {message.queue} {message.offset}"

    @property
    def locator(self):
        """The commitLogOffset in the response to a send; for a batch, that of its last message."""
        return int(self.fields["msgId"][-16:], 16)


def now_ms():
    return int(time.time() * 1000)


def as_bytes(value):
    """Encodes a dictionary as JSON, and anything else as text."""
    return (
        value if isinstance(value, bytes) else (json.dumps(value) if isinstance(value, dict) else str(value)).encode()
    )


def as_text(value):
    return str(value).lower() if isinstance(value, bool) else str(value)


def sized(width, data):
    return len(data).to_bytes(width, "big") + data


def split_sized(width, data):
    """Returns a value that follows its length, and the remaining bytes. Lengths are signed, as in Java."""
    end = width + int.from_bytes(data[:width], "big", signed=True)
    assert width <= end <= len(data), f"invalid length {end - width}"
    return data[width:end], data[end:]


def signature(secret, fields, body):
    content = "".join(as_text(fields[name]) for name in sorted(fields)).encode() + body
    return base64.b64encode(hmac.digest(secret.encode(), content, "sha1")).decode()


def encode(code, fields, body=b"", opaque=0, flag=0, binary=False, language="JAVA", version=VERSION_4_9_8):
    """Returns a frame with its length. In a JSON header, the fields keep their types."""
    # The codes of POP do not fit in a binary header.
    binary = binary and code < 1 << 15
    if binary:
        pairs = b"".join(sized(2, name.encode()) + sized(4, as_text(value).encode()) for name, value in fields.items())
        header = struct.pack(">hBhiii", code, LANGUAGES.index(language), version, opaque, flag, 0) + sized(4, pairs)
    else:
        header = as_bytes(
            dict(code=code, language=language, version=version, opaque=opaque, flag=flag, extFields=fields)
        )
    return sized(4, bytes([binary]) + sized(3, header) + body)


def decode(data):
    """Decodes a frame without its length."""
    header, body = split_sized(3, data[1:])
    if data[0]:
        code, _, version, opaque, flag = struct.unpack_from(">hBhii", header)
        remark, rest = split_sized(4, header[13:])
        fields, rest = {}, split_sized(4, rest)[0]
        while rest:
            name, rest = split_sized(2, rest)
            value, rest = split_sized(4, rest)
            fields[name.decode()] = value.decode()
        return Frame(code, opaque, flag, remark.decode(), fields, body, True, version)
    header = json.loads(header)
    fields, remark = header.get("extFields") or {}, header.get("remark") or ""
    assert all(isinstance(value, str) for value in fields.values()), f"the C++ client needs strings: {fields}"
    return Frame(header["code"], header["opaque"], header["flag"], remark, fields, body, False, header["version"])


def encode_properties(properties):
    """Adds a UNIQ_KEY, as clients do, and leaves out properties that are None."""
    properties = {"UNIQ_KEY": uuid.uuid4().hex.upper()} | (properties or {})
    return "".join(f"{name}\1{as_text(value)}\2" for name, value in properties.items() if value is not None)


def decode_properties(text):
    return dict(pair.split("\1") for pair in text.split("\2") if pair)


def encode_batch(*messages):
    """Returns the body of a SEND_BATCH. Each message is a body, or a body and its properties."""
    entries = []
    for message in messages:
        body, properties = message if isinstance(message, tuple) else (message, None)
        rest = bytes(12) + sized(4, as_bytes(body)) + sized(2, encode_properties(properties).encode())
        entries.append(struct.pack(">i", 4 + len(rest)) + rest)
    return b"".join(entries)


def decode_messages(data):
    """Yields stored messages, after checking their sizes, magic numbers and checksums."""

    def host(address):
        return socket.inet_ntoa(address[:4]), int.from_bytes(address[4:], "big")

    while data:
        size, magic, crc, queue, flag, offset, locator, sys_flag, *rest = STORED_HEAD.unpack_from(data)
        born_ms, born_host, store_ms, store_host, reconsume_times, _ = rest
        body, rest = split_sized(4, data[STORED_HEAD.size : size])
        topic, rest = split_sized(1, rest)
        text, rest = split_sized(2, rest)
        assert (magic, crc, rest) == (0xDAA320A7, zlib.crc32(body) & 0x7FFFFFFF, b""), data[:size]
        properties = decode_properties(text.decode())
        origin = born_ms, host(born_host), store_ms, host(store_host)
        yield Message(
            topic.decode(), queue, offset, locator, body, properties, flag, sys_flag, *origin, reconsume_times
        )
        data = data[size:]


class Connection:
    """A blocking connection that signs its requests if it has a `user`. The attributes can change at any time.

    `name_server` is a second connection for NAME_SERVER_CODES, which only Apache RocketMQ needs.
    """

    version = VERSION_4_9_8

    def __init__(self, port, secure=False, user=None, secret=None, binary=False, language="JAVA", host="127.0.0.1"):
        self.socket = socket.create_connection((host, port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if secure:
            self.socket = ssl.create_default_context(cafile=authority()).wrap_socket(self.socket, server_hostname=host)
        self.secure, self.user, self.secret, self.binary, self.language = secure, user, secret, binary, language
        self.id, self.name_server, self.opaques, self.received = unique("client"), None, itertools.count(1), []

    def close(self):
        self.socket.close()
        if self.name_server:
            self.name_server.close()

    def call(self, code, body=b"", *, wait=True, one_way=False, **fields):
        """Sends a request without the fields that are None, and returns the response, whatever its code.

        With `wait=False` or `one_way=True`, it returns the request's opaque instead. See `response`.
        """
        if self.name_server and code in NAME_SERVER_CODES:
            return self.name_server.call(code, body, **fields)
        fields = {name: as_text(value) for name, value in fields.items() if value is not None}
        body, opaque = as_bytes(body), next(self.opaques)
        if self.user:
            fields.setdefault("AccessKey", self.user)
            fields.setdefault("Signature", signature(self.secret, fields, body))
        self.socket.sendall(
            encode(code, fields, body, opaque, ONE_WAY * one_way, self.binary, self.language, self.version)
        )
        return self.response(opaque) if wait and not one_way else opaque

    def response(self, opaque, timeout=TIMEOUT):
        """Waits for the response to a request. Raises TimeoutError, after which the connection is still usable."""
        return self.take(lambda frame: frame.flag & RESPONSE and frame.opaque == opaque, timeout)

    def pushed(self, code, timeout=TIMEOUT):
        """Like `response`, for the oldest request of the broker with this code."""
        return self.take(lambda frame: not frame.flag & RESPONSE and frame.code == code, timeout)

    def wait_until_closed(self, timeout=TIMEOUT):
        try:
            self.take(lambda _: False, timeout)
        except (ConnectionError, ssl.SSLError):
            pass

    def take(self, matches, timeout):
        """Returns the first matching frame. Other frames stay in `received`."""
        deadline = time.monotonic() + timeout
        for index in itertools.count():
            if index == len(self.received):
                self.received.append(self.read(deadline - time.monotonic()))
            if matches(self.received[index]):
                return self.received.pop(index)

    def read(self, timeout=TIMEOUT):
        """Reads the next frame. Raises ConnectionError if the broker has closed the connection."""
        self.socket.settimeout(max(timeout, 0.001))
        try:
            first = self.read_exactly(1)
        finally:
            self.socket.settimeout(TIMEOUT)
        return decode(self.read_exactly(int.from_bytes(first + self.read_exactly(3), "big")))

    def read_exactly(self, count):
        data = bytearray()
        while len(data) < count:
            if not (part := self.socket.recv(count - len(data))):
                raise ConnectionError("the broker closed the connection")
            data += part
        return bytes(data)


class Client(Connection):
    """Sends requests with the fields of the Java client. Keyword arguments replace fields or are options of `call`."""

    def route(self, topic):
        return self.call(ROUTE, topic=topic)

    def create_topic(self, topic, queues=1, **fields):
        defaults = dict(topic=topic, defaultTopic="TBW102", readQueueNums=queues, writeQueueNums=queues, perm=6)
        return self.call(
            UPDATE_TOPIC, **defaults | dict(topicFilterType="SINGLE_TAG", topicSysFlag=0, order=False) | fields
        )

    def send(self, topic, body=b"body", properties=None, queue=0, code=SEND_V2, **fields):
        """Fields have the long names of SEND_FIELDS with every code."""
        values = ["producers", topic, "TBW102", 4, queue, 0, now_ms(), 0, encode_properties(properties), 0, False]
        fields = dict(zip(SEND_FIELDS, values), batch=code == SEND_BATCH) | fields
        letters = {} if code in (SEND, SEND_REPLY) else dict(zip(SEND_FIELDS, "abcdefghijklm"))
        return self.call(code, body, **{letters.get(name, name): value for name, value in fields.items()})

    def send_batch(self, topic, *messages, **fields):
        return self.send(topic, encode_batch(*messages), code=SEND_BATCH, **fields)

    def send_half(self, topic, group, body=b"body", properties=None, **fields):
        properties = {"TRAN_MSG": True, "PGROUP": group} | (properties or {})
        return self.send(topic, body, properties, **dict(producerGroup=group, sysFlag=PREPARED) | fields)

    def reply(self, client_id, body=b"body", properties=None, code=SEND_REPLY_V2, **fields):
        properties = {"MSG_TYPE": "reply", "REPLY_TO_CLIENT": client_id} | (properties or {})
        return self.send(REPLY_TOPIC, body, properties, code=code, **fields)

    def end_transaction(self, group, sent, decision=COMMIT, **fields):
        """Decides the half message whose response was `sent`. Real clients use `one_way=True`."""
        defaults = dict(producerGroup=group, tranStateTableOffset=sent["queueOffset"], commitLogOffset=sent.locator)
        defaults |= dict(commitOrRollback=decision, fromTransactionCheck=False, msgId=sent.fields["transactionId"])
        return self.call(END_TRANSACTION, **defaults | fields)

    def pull(self, group, topic, offset=0, queue=0, expression="*", wait_ms=0, commit=None, code=PULL, **fields):
        """With `expression=None`, the heartbeat's subscription applies. For SQL, add `expressionType="SQL92"`."""
        flags = (commit is not None) | (wait_ms > 0) << 1 | (expression is not None) << 2
        defaults = dict(
            consumerGroup=group, topic=topic, queueId=queue, queueOffset=offset, maxMsgNums=32, sysFlag=flags
        )
        defaults |= dict(commitOffset=commit or 0, suspendTimeoutMillis=wait_ms, subscription=expression)
        return self.call(code, **defaults | dict(subVersion=0, expressionType="TAG") | fields)

    def receive(self, group, topic, count=1, offset=0, **options):
        """Pulls from `offset` until it has at least `count` messages, and returns them all."""
        messages, deadline = [], time.monotonic() + TIMEOUT
        while len(messages) < count:
            assert time.monotonic() < deadline, f"received {len(messages)} of {count} messages from {topic}"
            pulled = self.pull(group, topic, offset, wait_ms=1000, **options)
            assert pulled.code in (SUCCESS, PULL_NOT_FOUND, PULL_RETRY), pulled
            messages, offset = messages + pulled.messages, pulled["nextBeginOffset"]
        return messages

    def pop(self, group, topic, **fields):
        defaults = dict(consumerGroup=group, topic=topic, queueId=-1, maxMsgNums=32, invisibleTime=60_000, pollTime=0)
        defaults |= dict(bornTime=now_ms(), initMode=0, expType="TAG", exp="*", order=False)
        return self.call(POP, **defaults | fields)

    def ack(self, group, message, code=ACK, **fields):
        """Sends a request with the handle of a popped message."""
        defaults = dict(consumerGroup=group, topic=message.topic, queueId=message.queue, offset=message.offset)
        return self.call(code, **defaults | dict(extraInfo=message.handle) | fields)

    def send_back(self, group, message, level=0, **fields):
        topic = message.properties.get("RETRY_TOPIC", message.topic)
        defaults = dict(group=group, offset=message.locator, delayLevel=level, originTopic=topic, unitMode=False)
        defaults |= dict(originMsgId=message.properties.get("UNIQ_KEY"), maxReconsumeTimes=16)
        return self.call(SEND_BACK, **defaults | fields)

    def heartbeat(self, group=None, topics=None, producers=(), expression_type="TAG", sub_version=1, **consumer):
        """Registers `self.id`. `topics` maps names to expressions; `consumer` replaces members such as messageModel."""
        data = dict(groupName=group, consumeType="CONSUME_PASSIVELY", messageModel="CLUSTERING", unitMode=False)
        subscriptions = [subscription(*each, expression_type, sub_version) for each in (topics or {}).items()]
        data |= dict(consumeFromWhere="CONSUME_FROM_LAST_OFFSET", subscriptionDataSet=subscriptions) | consumer
        body = dict(clientID=self.id, consumerDataSet=[data] if group else [])
        return self.call(HEARTBEAT, body | dict(producerDataSet=[{"groupName": name} for name in producers]))

    def unregister(self, group, **fields):
        return self.call(UNREGISTER, **dict(clientID=self.id, consumerGroup=group) | fields)

    def members(self, group):
        """Returns the sorted client IDs, or None after an error."""
        response = self.call(MEMBERS, consumerGroup=group)
        return None if response.code else sorted(response.json()["consumerIdList"])

    def commit(self, group, topic, offset, queue=0, **fields):
        return self.call(UPDATE_OFFSET, consumerGroup=group, topic=topic, queueId=queue, commitOffset=offset, **fields)

    def query_offset(self, group, topic, queue=0, **fields):
        return self.call(QUERY_OFFSET, consumerGroup=group, topic=topic, queueId=queue, **fields)

    def lock(self, group, topic, *queues):
        """Returns the sorted numbers of the granted queues, or None after a lasting error."""
        body, deadline = self.lock_body(group, topic, queues), time.monotonic() + TIMEOUT
        while (response := self.call(LOCK, body)).code == SYSTEM_ERROR and time.monotonic() < deadline:
            time.sleep(0.05)
        return None if response.code else sorted(queue["queueId"] for queue in response.json()["lockOKMQSet"])

    def unlock(self, group, topic, *queues):
        return self.call(UNLOCK, self.lock_body(group, topic, queues))

    def lock_body(self, group, topic, queues):
        queues = [dict(topic=topic, brokerName=BROKER_NAME, queueId=queue) for queue in queues]
        return dict(consumerGroup=group, clientId=self.id, mqSet=queues)

    def query(self, topic, key, **fields):
        return self.call(
            QUERY, **dict(topic=topic, key=key, maxNum=32, beginTimestamp=0, endTimestamp=2**63 - 1) | fields
        )


def subscription(topic, expression, expression_type="TAG", version=1):
    """Returns a SubscriptionData, for a heartbeat or CHECK_FILTER."""
    tags = [tag.strip() for tag in expression.split("||")] if expression_type == "TAG" and expression != "*" else []
    # Java's String.hashCode, by which Apache RocketMQ filters.
    sums = [sum(ord(letter) * 31**power for power, letter in enumerate(reversed(tag))) for tag in tags]
    data = dict(topic=topic, subString=expression, expressionType=expression_type, subVersion=version, tagsSet=tags)
    return data | dict(codeSet=[(each + 2**31) % 2**32 - 2**31 for each in sums], classFilterMode=False)
