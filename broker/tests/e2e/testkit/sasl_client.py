"""A minimal Kafka client that sends hand-built frames, including malformed ones."""

import base64
import hashlib
import hmac
import socket
import ssl
import struct

from .security import CA_CERT, SECRET


def string(value):
    return struct.pack(">h", len(value)) + value.encode()


def sized(value):
    return struct.pack(">i", len(value)) + value


def request(key, version, body=b"", client="talk"):
    return sized(struct.pack(">hhi", key, version, 1) + string(client) + body)


class RawClient:
    def __init__(
        self, node, protocol="SASL_SSL", client_cert=None, max_version=ssl.TLSVersion.TLSv1_3, source="127.0.0.1"
    ):
        self.socket = socket.create_connection(("127.0.0.1", node.ports[protocol]), 30, (source, 0))
        if protocol.endswith("SSL"):
            context = ssl.create_default_context(cafile=CA_CERT)
            context.maximum_version = max_version
            if client_cert:
                context.load_cert_chain(client_cert)
            self.socket = context.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.reader, self.lifetime_ms = self.socket.makefile("rb"), None

    def exchange(self, data=b""):
        """Sends `data` and returns the next response frame, or None if the connection was closed."""
        try:
            self.socket.sendall(data)
            prefix = self.reader.read(4)
            return self.reader.read(int.from_bytes(prefix, "big")) if prefix else None
        except (ConnectionError, ssl.SSLError):
            return None

    def is_served(self):
        """Returns whether the broker responds to a Metadata request on this connection."""
        return self.exchange(request(3, 1, bytes(4))) is not None

    def sasl_handshake(self, mechanism, version=1):
        return struct.unpack_from(">h", self.exchange(request(17, version, string(mechanism))), 4)[0]

    def sasl_authenticate(self, message):
        """Sends SaslAuthenticate. Returns the error code, and either the SASL response or the error message."""
        response = self.exchange(request(36, 1, sized(message.encode())))
        code, length = struct.unpack_from(">hh", response, 4)
        self.lifetime_ms = int.from_bytes(response[-8:], "big")
        return code, (response[8 : 8 + length] if code else response[12 + max(length, 0) : -8]).decode()

    def plain(self, user="pat", password=SECRET):
        assert self.sasl_handshake("PLAIN") == 0
        return self.sasl_authenticate(f"\0{user}\0{password}")

    def bearer(self, token):
        assert self.sasl_handshake("OAUTHBEARER") == 0
        code, reply = self.sasl_authenticate(f"n,,\1auth=Bearer {token}\1\1")
        return self.sasl_authenticate("\1") if reply and not code else (code, reply)

    def scram(self, user="ann", password=SECRET, bits=256, mid_exchange=lambda: None):
        """Authenticates with SCRAM, and calls `mid_exchange` between the two round trips."""
        assert self.sasl_handshake(f"SCRAM-SHA-{bits}") == 0
        code, challenge = self.sasl_authenticate(f"n,,n={user},r=abc")
        if code:
            return code, challenge
        mid_exchange()
        self.server_first, sha = dict(part.split("=", 1) for part in challenge.split(",")), f"sha{bits}"
        salted = hashlib.pbkdf2_hmac(
            sha, password.encode(), base64.b64decode(self.server_first["s"]), int(self.server_first["i"])
        )
        key, final_message = hmac.digest(salted, b"Client Key", sha), f"c=biws,r={self.server_first['r']}"
        signed = f"n={user},r=abc,{challenge},{final_message}".encode()
        proof = bytes(a ^ b for a, b in zip(key, hmac.digest(hashlib.new(sha, key).digest(), signed, sha)))
        code, reply = self.sasl_authenticate(f"{final_message},p={base64.b64encode(proof).decode()}")
        assert code or base64.b64decode(reply[2:]) == hmac.digest(hmac.digest(salted, b"Server Key", sha), signed, sha)
        return code, reply if code else ""
