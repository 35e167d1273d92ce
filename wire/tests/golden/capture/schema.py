"""Encodes and decodes Kafka messages as dicts, using the JSON schemas in kafka-clients.jar.

This codec is deliberately independent of the `wire` crate, so that the golden frames are not produced by the
code that they test. Field names may start in either case when encoding, and are capitalized when decoding.
"""

import json
import re
import struct
import zipfile

from codes import API_VERSIONS


def versions(text, open_end=10**6):
    """Parses a version range of a schema, such as "0-3", "2+", "5" or "none"."""
    if text in (None, "none"):
        return range(0)
    if text.endswith("+"):
        return range(int(text[:-1]), open_end)
    low, _, high = text.partition("-")
    return range(int(low), int(high or low) + 1)


class Writer:
    def __init__(self):
        self.out = bytearray()

    def pack(self, struct_format, value):
        self.out += struct.pack(">" + struct_format, value)

    def uvarint(self, value):
        while value >= 0x80:
            self.out.append(value & 0x7F | 0x80)
            value >>= 7
        self.out.append(value)


class Reader:
    def __init__(self, data):
        self.data, self.position = data, 0

    def take(self, count):
        if count < 0 or self.position + count > len(self.data):
            raise EOFError(f"{count} bytes at {self.position} of {len(self.data)}")
        self.position += count
        return self.data[self.position - count : self.position]

    def unpack(self, struct_format):
        return struct.unpack(">" + struct_format, self.take(struct.calcsize(">" + struct_format)))[0]

    def uvarint(self):
        shift = value = 0
        while True:
            byte = self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
            shift += 7


NUMBER_FORMATS = {"int8": "b", "int16": "h", "uint16": "H", "int32": "i", "uint32": "I", "int64": "q", "float64": "d"}
ZERO_UUID = "00" * 16


class Message:
    """The schema of one request, response or header."""

    def __init__(self, schema):
        self.name = schema["name"]
        self.key = schema.get("apiKey")
        self.valid_versions = versions(schema["validVersions"])
        self.flexible_versions = versions(schema["flexibleVersions"])
        self.is_latest_unstable = schema.get("latestVersionUnstable", False)
        self.fields = schema["fields"]
        self.structs = {s["name"]: s["fields"] for s in schema.get("commonStructs", [])}
        self._index_structs(self.fields)
        for fields in list(self.structs.values()):
            self._index_structs(fields)

    def _index_structs(self, fields):
        """Capitalizes the field names, and registers nested structs by their type name."""
        for field in list(fields):
            field["name"] = field["name"][0].upper() + field["name"][1:]
            if "fields" in field:
                self.structs[field["type"].removeprefix("[]")] = field["fields"]
                self._index_structs(field["fields"])

    def default(self, field, version):
        field_type, default = field["type"], field.get("default")
        nullable = version in versions(field.get("nullableVersions"))
        if default == "null" and nullable:
            return None
        if field_type.startswith("[]"):
            return []
        if field_type == "bool":
            return default in (True, "true")
        if field_type in NUMBER_FORMATS:
            return float(default or 0) if field_type == "float64" else int(str(default or 0), 0)
        if field_type == "string":
            return default or ""
        if field_type == "uuid":
            return ZERO_UUID
        if field_type in ("bytes", "records"):
            return None if nullable else b""
        return {}

    def encode(self, version, value=None):
        out = Writer()
        self._write_struct(out, self.fields, version, value or {})
        return bytes(out.out)

    def _write_struct(self, out, fields, version, value):
        value = {name[0].upper() + name[1:]: item for name, item in value.items()}
        unknown = set(value) - {f["name"] for f in fields}
        assert not unknown, f"{self.name}: no field {unknown}"
        tagged = []
        for field in fields:
            if version not in versions(field["versions"]):
                continue
            field_value = value.get(field["name"], self.default(field, version))
            if version in versions(field.get("taggedVersions")):
                if field_value != self.default(field, version):
                    tagged.append((field["tag"], field, field_value))
                continue
            self._write(out, field, field["type"], version, field_value)
        if version in self.flexible_versions:
            out.uvarint(len(tagged))
            for tag, field, field_value in sorted(tagged, key=lambda t: t[0]):
                inner = Writer()
                self._write(inner, field, field["type"], version, field_value)
                out.uvarint(tag)
                out.uvarint(len(inner.out))
                out.out += inner.out

    def _write(self, out, field, field_type, version, value):
        compact = (
            version in versions(field["flexibleVersions"])
            if "flexibleVersions" in field
            else version in self.flexible_versions
        )
        if field_type.startswith("[]"):
            count = -1 if value is None else len(value)
            out.uvarint(count + 1) if compact else out.pack("i", count)
            for item in value or []:
                self._write(out, {**field, "nullableVersions": "none"}, field_type[2:], version, item)
        elif field_type == "bool":
            out.pack("b", int(value))
        elif field_type in NUMBER_FORMATS:
            out.pack(NUMBER_FORMATS[field_type], value)
        elif field_type == "uuid":
            out.out += bytes.fromhex(value)
        elif field_type in ("string", "bytes", "records"):
            data = value.encode() if isinstance(value, str) else value
            count = -1 if data is None else len(data)
            if compact:
                out.uvarint(count + 1)
            else:
                out.pack("h" if field_type == "string" else "i", count)
            out.out += data or b""
        else:
            if version in versions(field.get("nullableVersions")):
                out.pack("b", -1 if value is None else 1)
                if value is None:
                    return
            self._write_struct(out, self.structs[field_type], version, value)

    def decode(self, version, data):
        """Returns the decoded message and any trailing bytes."""
        reader = Reader(data)
        value = self._read_struct(reader, self.fields, version)
        return value, reader.data[reader.position :]

    def _read_struct(self, reader, fields, version):
        value = {}
        for field in fields:
            if version in versions(field["versions"]) and version not in versions(field.get("taggedVersions")):
                value[field["name"]] = self._read(reader, field, field["type"], version)
        if version in self.flexible_versions:
            by_tag = {f["tag"]: f for f in fields if version in versions(f.get("taggedVersions"))}
            for _ in range(reader.uvarint()):
                tag, size = reader.uvarint(), reader.uvarint()
                data = reader.take(size)
                if tag in by_tag:
                    value[by_tag[tag]["name"]] = self._read(Reader(data), by_tag[tag], by_tag[tag]["type"], version)
                else:
                    value[f"tag{tag}"] = data
        return value

    def _read(self, reader, field, field_type, version):
        compact = (
            version in versions(field["flexibleVersions"])
            if "flexibleVersions" in field
            else version in self.flexible_versions
        )
        if field_type.startswith("[]"):
            count = reader.uvarint() - 1 if compact else reader.unpack("i")
            if count < 0:
                return None
            return [
                self._read(reader, {**field, "nullableVersions": "none"}, field_type[2:], version) for _ in range(count)
            ]
        if field_type == "bool":
            return reader.unpack("b") != 0
        if field_type in NUMBER_FORMATS:
            return reader.unpack(NUMBER_FORMATS[field_type])
        if field_type == "uuid":
            return reader.take(16).hex()
        if field_type in ("string", "bytes", "records"):
            count = reader.uvarint() - 1 if compact else reader.unpack("h" if field_type == "string" else "i")
            if count < 0:
                return None
            data = reader.take(count)
            return data.decode() if field_type == "string" else data
        if version in versions(field.get("nullableVersions")) and reader.unpack("b") < 0:
            return None
        return self._read_struct(reader, self.structs[field_type], version)


class Schemas:
    """The request schemas, response schemas and API names of a kafka-clients jar, each by API key."""

    def __init__(self, jar):
        self.requests, self.responses, self.names, self.headers = {}, {}, {}, {}
        with zipfile.ZipFile(jar) as archive:
            for path in archive.namelist():
                if not re.fullmatch(r"common/message/\w+\.json", path):
                    continue
                text = re.sub(r"(?m)^\s*//.*$", "", archive.read(path).decode())
                schema = json.loads(text)
                if schema["type"] == "header":
                    self.headers[schema["name"]] = Message(schema)
                if schema["type"] not in ("request", "response") or schema["validVersions"] == "none":
                    continue
                by_key = self.requests if schema["type"] == "request" else self.responses
                by_key[schema["apiKey"]] = Message(schema)
                if schema["type"] == "request":
                    self.names[schema["apiKey"]] = schema["name"].removesuffix("Request")

    def key(self, name):
        return next(k for k, v in self.names.items() if v == name)

    def request_frame(self, key, version, correlation_id, value, client_id="golden"):
        """Encodes a request with its header, but without the length prefix."""
        request = self.requests[key]
        header_version = 2 if version in request.flexible_versions else 1
        fields = {
            "RequestApiKey": key,
            "RequestApiVersion": version,
            "CorrelationId": correlation_id,
            "ClientId": client_id,
        }
        return self.headers["RequestHeader"].encode(header_version, fields) + request.encode(version, value)

    def decode_response(self, key, version, frame):
        """Decodes a response frame that has no length prefix, and returns its body."""
        response = self.responses[key]
        position = 4  # Skip the correlation ID.
        # An ApiVersions response always has header v0, which has no tagged fields.
        if version in response.flexible_versions and key != API_VERSIONS:
            assert frame[4] == 0, "tagged fields in a response header"
            position = 5
        value, trailing = response.decode(version, frame[position:])
        assert not trailing, f"{self.names[key]} v{version}: {len(trailing)} bytes left"
        return value

    def decode_request(self, frame):
        """Decodes a request frame that has no length prefix, and returns its API key, version and body."""
        key, version = struct.unpack(">hh", frame[:4])
        request = self.requests[key]
        header, rest = self.headers["RequestHeader"].decode(2 if version in request.flexible_versions else 1, frame)
        value, trailing = request.decode(version, rest)
        assert not trailing, f"{self.names[key]} v{version}: {len(trailing)} bytes left"
        return key, version, value
