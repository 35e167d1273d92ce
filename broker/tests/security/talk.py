"""A client that says exactly what it is told to."""

import base64
import hashlib
import hmac
import socket
import ssl
import struct

from bed import SECRET, TRUSTED


def text(value):
    return struct.pack(">h", len(value)) + value.encode()


def sized(value):
    return struct.pack(">i", len(value)) + value


def request(key, version, body=b"", client="talk"):
    return sized(struct.pack(">hhi", key, version, 1) + text(client) + body)


class Talk:
    def __init__(self, node, protocol="SASL_SSL", own=None, newest=ssl.TLSVersion.TLSv1_3, source="127.0.0.1"):
        self.socket = socket.create_connection(("127.0.0.1", node.ports[protocol]), 30, (source, 0))
        if protocol.endswith("SSL"):
            context = ssl.create_default_context(cafile=TRUSTED)
            context.maximum_version = newest
            if own:
                context.load_cert_chain(own)
            self.socket = context.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.reader, self.lifetime_ms = self.socket.makefile("rb"), None

    def exchange(self, sent=b""):
        """The next frame; None when the connection has ended."""
        try:
            self.socket.sendall(sent)
            prefix = self.reader.read(4)
            return self.reader.read(int.from_bytes(prefix, "big")) if prefix else None
        except (ConnectionError, ssl.SSLError):
            return None

    def is_served(self):
        return self.exchange(request(3, 1, bytes(4))) is not None

    def choose(self, mechanism, version=1):
        return struct.unpack_from(">h", self.exchange(request(17, version, text(mechanism))), 4)[0]

    def say(self, message):
        """The code, and the broker's message or its sentence."""
        answer = self.exchange(request(36, 1, sized(message.encode())))
        code, length = struct.unpack_from(">hh", answer, 4)
        self.lifetime_ms = int.from_bytes(answer[-8:], "big")
        return code, (answer[8 : 8 + length] if code else answer[12 + max(length, 0) : -8]).decode()

    def plain(self, user="pat", password=SECRET):
        assert self.choose("PLAIN") == 0
        return self.say(f"\0{user}\0{password}")

    def bearer(self, token):
        assert self.choose("OAUTHBEARER") == 0
        code, said = self.say(f"n,,\1auth=Bearer {token}\1\1")
        return self.say("\1") if said and not code else (code, said)

    def scram(self, user="ann", password=SECRET, bits=256, meanwhile=lambda: None):
        assert self.choose(f"SCRAM-SHA-{bits}") == 0
        code, challenge = self.say(f"n,,n={user},r=abc")
        if code:
            return code, challenge
        meanwhile()
        self.told, sha = dict(part.split("=", 1) for part in challenge.split(",")), f"sha{bits}"
        salted = hashlib.pbkdf2_hmac(sha, password.encode(), base64.b64decode(self.told["s"]), int(self.told["i"]))
        key, last = hmac.digest(salted, b"Client Key", sha), f"c=biws,r={self.told['r']}"
        signed = f"n={user},r=abc,{challenge},{last}".encode()
        proof = bytes(a ^ b for a, b in zip(key, hmac.digest(hashlib.new(sha, key).digest(), signed, sha)))
        code, said = self.say(f"{last},p={base64.b64encode(proof).decode()}")
        assert code or base64.b64decode(said[2:]) == hmac.digest(hmac.digest(salted, b"Server Key", sha), signed, sha)
        return code, said if code else ""
