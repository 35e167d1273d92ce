"""The types, frames and messages of AMQP 1.0 (OASIS, parts 1 to 5), independent of the broker's codec.

None, bool, int (long), float (double), str, bytes, UUID, list and dict stand for themselves. The other types are
subclasses of these, such as UInt and Symbol, so a decoded value equals the plain one and `type` gives its AMQP type.
"""

import collections
import io
import struct
import uuid

UByte, UShort, UInt, ULong, Byte, Short, Int, Char, Timestamp = (
    type(name, (int,), {}) for name in "UByte UShort UInt ULong Byte Short Int Char Timestamp".split()
)
Float, Symbol, Array = type("Float", (float,), {}), type("Symbol", (str,), {}), type("Array", (list,), {})
# Bytes that are written unchanged, for unusual or invalid encodings.
Encoded = type("Encoded", (bytes,), {})
Described = collections.namedtuple("Described", "descriptor value")

NUMBERS = {
    **{0x50: (UByte, "B"), 0x51: (Byte, "b"), 0x52: (UInt, "B"), 0x53: (ULong, "B"), 0x54: (Int, "b")},
    **{0x55: (int, "b"), 0x56: (bool, "?"), 0x60: (UShort, "H"), 0x61: (Short, "h"), 0x70: (UInt, "I")},
    **{0x71: (Int, "i"), 0x72: (Float, "f"), 0x73: (Char, "I"), 0x80: (ULong, "Q"), 0x81: (int, "q")},
    **{0x82: (float, "d"), 0x83: (Timestamp, "q")},
}
WIDEST = {kind: (code, layout) for code, (kind, layout) in NUMBERS.items()}
CONSTANTS = {0x40: None, 0x41: True, 0x42: False, 0x43: UInt(0), 0x44: ULong(0)}
DECIMAL_BYTES = {0x74: 4, 0x84: 8, 0x94: 16}

# The conversions of plain values for the fields below, which are written as NAME:CONVERSION.
CONVERSIONS = {"B": UByte, "H": UShort, "I": UInt, "L": ULong, "T": Timestamp, "s": Symbol} | {
    "S": lambda names: Symbol(names) if isinstance(names, str) else Array(map(Symbol, names)),
    "M": lambda fields: {Symbol(key) if isinstance(key, str) else key: value for key, value in fields.items()},
    "": lambda value: value,
}
CAPABILITIES = "offered_capabilities:S desired_capabilities:S properties:M"
TERMINUS = "address durable:I expiry_policy:s timeout:I dynamic dynamic_node_properties:M"
DEFINITIONS = {
    0x10: "open container_id hostname max_frame_size:I channel_max:H idle_time_out:I outgoing_locales:S "
    f"incoming_locales:S {CAPABILITIES}",
    0x11: f"begin remote_channel:H next_outgoing_id:I incoming_window:I outgoing_window:I handle_max:I {CAPABILITIES}",
    0x12: "attach name handle:I role snd_settle_mode:B rcv_settle_mode:B source target unsettled "
    f"incomplete_unsettled initial_delivery_count:I max_message_size:L {CAPABILITIES}",
    0x13: "flow next_incoming_id:I incoming_window:I next_outgoing_id:I outgoing_window:I handle:I delivery_count:I "
    "link_credit:I available:I drain echo properties:M",
    0x14: "transfer handle:I delivery_id:I delivery_tag message_format:I settled more rcv_settle_mode:B state resume "
    "aborted batchable",
    0x15: "disposition role first:I last:I settled state batchable",
    0x16: "detach handle:I closed error",
    0x17: "end error",
    0x18: "close error",
    0x1D: "error condition:s description info:M",
    0x23: "received section_number:I section_offset:L",
    0x24: "accepted",
    0x25: "rejected error",
    0x26: "released",
    0x27: "modified delivery_failed undeliverable_here message_annotations:M",
    0x28: f"source {TERMINUS} distribution_mode:s filter:M default_outcome outcomes:S capabilities:S",
    0x29: f"target {TERMINUS} capabilities:S",
    0x30: "coordinator capabilities:S",
    0x31: "declare global_id",
    0x32: "discharge txn_id fail",
    0x33: "declared txn_id",
    0x34: "transactional_state txn_id outcome",
    0x40: "sasl_mechanisms mechanisms:S",
    0x41: "sasl_init mechanism:s initial_response hostname",
    0x42: "sasl_challenge challenge",
    0x43: "sasl_response response",
    0x44: "sasl_outcome code:B additional_data",
    0x70: "header durable priority:B ttl:I first_acquirer delivery_count:I",
    0x73: "properties message_id user_id to subject reply_to correlation_id content_type:s content_encoding:s "
    "absolute_expiry_time:T creation_time:T group_id group_sequence:I reply_to_group_id",
}
KINDS = {code: text.split()[0] for code, text in DEFINITIONS.items()}
CODES = {kind: code for code, kind in KINDS.items()}
FIELDS = {
    KINDS[code]: dict(field.partition(":")[::2] for field in text.split()[1:]) for code, text in DEFINITIONS.items()
}
DELIVERY_ANNOTATIONS, ANNOTATIONS, PROPERTIES, APPLICATION_PROPERTIES, DATA, SEQUENCE, VALUE, FOOTER = range(0x71, 0x79)


class Composite:
    """A value of DEFINITIONS, such as Composite("detach", closed=True). Fields are attributes, and None if absent."""

    def __init__(self, kind, **fields):
        assert fields.keys() <= FIELDS[kind].keys(), f"{kind} has no {fields.keys() - FIELDS[kind].keys()}"
        vars(self).update(dict.fromkeys(FIELDS[kind]) | fields, kind=kind)

    def __eq__(self, other):
        return isinstance(other, Composite) and vars(self) == vars(other)

    def __repr__(self):
        fields = (f"{name}={value!r}" for name in FIELDS[self.kind] if (value := getattr(self, name)) is not None)
        return f"{self.kind}({', '.join(fields)})"

    def described(self):
        values = []
        for name, conversion in FIELDS[self.kind].items():
            value = getattr(self, name)
            values.append(CONVERSIONS[conversion](value) if type(value) in (int, str, list, tuple, dict) else value)
        while values and values[-1] is None:
            values.pop()
        return Described(CODES[self.kind], values)


def encode(value):
    """Returns the widest encoding of a value. Descriptors, and Booleans outside arrays, use the usual short ones."""
    kind = type(value)
    if value is None or kind is bool:
        return {None: b"\x40", True: b"\x41", False: b"\x42"}[value]
    if kind is Encoded:
        return bytes(value)
    if kind is Composite:
        return encode(value.described())
    if kind is Described:
        name = Symbol(value.descriptor) if isinstance(value.descriptor, str) else ULong(value.descriptor)
        is_small = isinstance(name, int) and name < 256
        return b"\0" + (bytes([0x53, name]) if is_small else encode(name)) + encode(value.value)
    if kind in WIDEST:
        return struct.pack(f">B{WIDEST[kind][1]}", WIDEST[kind][0], value)
    if kind is uuid.UUID:
        return b"\x98" + value.bytes
    if kind is Array:
        items = [bytes([0x56, item]) if type(item) is bool else encode(item) for item in value]
        content = struct.pack(">IB", len(items), items[0][0] if items else 0xB3) + b"".join(item[1:] for item in items)
    elif kind in (list, dict):
        items = value if kind is list else [item for pair in value.items() for item in pair]
        content = struct.pack(">I", len(items)) + b"".join(map(encode, items))
    else:
        content = value if kind is bytes else value.encode()
    code = {bytes: 0xB0, str: 0xB1, Symbol: 0xB3, list: 0xD0, dict: 0xD1, Array: 0xF0}[kind]
    return struct.pack(">BI", code, len(content)) + content


def decode(stream, code=None):
    """Reads one value from a BytesIO. `code` is its constructor, if that was already read."""
    code = stream.read(1)[0] if code is None else code
    if code == 0:
        descriptor, value = decode(stream), decode(stream)
        kind = KINDS.get(descriptor)
        return Composite(kind, **dict(zip(FIELDS[kind], value))) if kind else Described(descriptor, value)
    if code in CONSTANTS or code == 0x45:
        return CONSTANTS.get(code, [])
    if code in NUMBERS:
        kind, layout = NUMBERS[code]
        return kind(*struct.unpack(f">{layout}", stream.read(struct.calcsize(layout))))
    if code in DECIMAL_BYTES:
        return Encoded(bytes([code]) + stream.read(DECIMAL_BYTES[code]))
    if code == 0x98:
        return uuid.UUID(bytes=stream.read(16))
    width, code = 4 if code & 0x10 else 1, code & ~0x10
    content = stream.read(size := int.from_bytes(stream.read(width), "big"))
    assert len(content) == size, "a value is truncated"
    if code < 0xC0:
        return content if code == 0xA0 else {0xA1: str, 0xA3: Symbol}[code](content.decode())
    stream = io.BytesIO(content)
    count = int.from_bytes(stream.read(width), "big")
    element = stream.read(1)[0] if code == 0xE0 else None
    items = [decode(stream, element) for _ in range(count)]
    assert not stream.read(), "a compound value is longer than its elements"
    return dict(zip(items[::2], items[1::2], strict=True)) if code == 0xC1 else {0xC0: list, 0xE0: Array}[code](items)


def frame(kind, channel=0, payload=b"", **fields):
    """Returns a frame with the performative `kind`."""
    body = encode(Composite(kind, **fields)) + payload
    return struct.pack(">IBBH", 8 + len(body), 2, kind.startswith("sasl"), channel) + body


def message(body=b"", headers=None, annotations=None, **fields):
    """Returns an encoded message, which is durable by default.

    A `body` of bytes becomes a data section, and any other an amqp-value. `headers` are the application properties.
    `fields` belong to the header and properties sections, such as `ttl` and `reply_to`.
    """
    header = {name: fields.pop(name) for name in FIELDS["header"] if name in fields}
    sections = [
        Composite("header", **{"durable": True} | header),
        annotations and Described(ANNOTATIONS, CONVERSIONS["M"](annotations)),
        fields and Composite("properties", **fields),
        headers and Described(APPLICATION_PROPERTIES, headers),
        Described(DATA if type(body) is bytes else VALUE, body),
    ]
    return Encoded(b"".join(encode(section) for section in sections if section))


class Message:
    """A decoded `payload`. `bare` has the bytes of the bare message, and `sections` the values by descriptor."""

    def __init__(self, payload):
        self.payload, self.bare, self.sections, stream = payload, b"", {}, io.BytesIO(payload)
        while (start := stream.tell()) < len(payload):
            section = decode(stream)
            code, value = (CODES[section.kind], section) if isinstance(section, Composite) else section
            self.sections[code] = self.sections[code] + value if code in self.sections else value
            if code in range(PROPERTIES, FOOTER):
                self.bare += payload[start : stream.tell()]
        self.header, self.properties = (self.sections.get(CODES[it], Composite(it)) for it in ("header", "properties"))
        self.annotations, self.headers = (self.sections.get(it, {}) for it in (ANNOTATIONS, APPLICATION_PROPERTIES))
        self.body = next((self.sections[it] for it in (DATA, SEQUENCE, VALUE) if it in self.sections), None)

    def __repr__(self):
        return f"Message{list(self.sections.values())}"[:500]
