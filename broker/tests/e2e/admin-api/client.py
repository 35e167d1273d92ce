"""A client of the admin API that checks every response against the OpenAPI document."""

import re
import time

import pika
import requests
from testkit.cases import BrokerTest
from testkit.certificates import authority, jwks, signed_token
from testkit.environment import TIMEOUT, WORK

KEYS = WORK / "keys.json"
TYPES = {"string": str, "integer": int, "number": float, "boolean": bool, "array": list, "object": dict}


def bearer(user, seconds=3600, **claims):
    return "Bearer " + signed_token("k", {"sub": user, "exp": int(time.time() + seconds), **claims})


class ApiTest(BrokerTest):
    """Tests against a broker of their own. If it is secure, its admin ports use HTTPS and accept tokens."""

    @classmethod
    def configure(cls, nodes):
        cls.document, cls.succeeded = None, set()
        for node in nodes:
            node.admin_url = f"{'https' if cls.secure else 'http'}://127.0.0.1:{node.admin_port}"
            if cls.secure:
                KEYS.write_text(jwks("k"))
                node.settings |= {
                    "admin.listener": node.admin_url,
                    "sasl.enabled.mechanisms": "OAUTHBEARER,SCRAM-SHA-256,SCRAM-SHA-512",
                    "sasl.oauthbearer.jwks.endpoint.url": f"file://{KEYS}",
                }

    def setUp(self):
        super().setUp()
        self.node = self.broker.nodes[-1]
        type(self).document = self.document or self.send("GET", "/v1/openapi.json", auth=None).json()

    def send(self, method, path, **options):
        if self.secure:
            options = {"auth": (self.broker.user, self.broker.password), "verify": authority()} | options
        return requests.request(method, self.node.admin_url + path, timeout=2 * TIMEOUT, **options)

    def call(self, route, body=None, status=None, **options):
        """Sends a request such as "GET topics", which must succeed or have `status`, and returns its body."""
        method, path = route.split(" ")
        response = self.send(method, f"/v1/{path}", json=body, **options)
        expected = status or (201 if method == "POST" else 200)
        self.assertEqual(response.status_code, expected, f"{route}: {response.text}")
        schema = self.document["components"]["schemas"]["Error"]
        if response.ok:
            (operation,) = (
                methods[method.lower()]
                for template, methods in self.document["paths"].items()
                if re.fullmatch(re.sub("{.*?}", "[^/]+", template), f"/v1/{path.split('?')[0]}")
            )
            schema = operation["responses"][str(expected)]["content"]["application/json"]["schema"]
            self.succeeded.add(operation["operationId"])
        self.check(response.json(), schema, route)
        return response.json()

    def column(self, route, member, **options):
        return [item[member] for item in self.call(route, **options)["items"]]

    def provoke_log_lines(self):
        """Causes an audit event and a debug message, and returns the lines that the node logs meanwhile."""
        start = len(self.node.log_text())
        with self.assertRaises(pika.exceptions.ChannelClosedByBroker):
            self.channel(self.node).queue_declare("missing", passive=True)
        self.call(f"PUT queues/amqp/{self.unique()}")
        return self.node.log_text()[start:]

    def check(self, value, schema, where):
        if "$ref" in schema:
            return self.check(value, self.document["components"]["schemas"][schema["$ref"].split("/")[-1]], where)
        if "anyOf" in schema:
            return value is None or self.check(value, schema["anyOf"][0], where)
        is_whole_number = schema["type"] == "number" and type(value) is int
        self.assertIs(float if is_whole_number else type(value), TYPES[schema["type"]], where)
        for item in value if "items" in schema else ():
            self.check(item, schema["items"], where)
        for name, member in schema.get("properties", {}).items():
            self.check(value.get(name), member, f"{where}: {name}")
