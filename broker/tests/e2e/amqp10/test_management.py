"""RabbitMQ's management links."""

import time

import pika

from testkit.amqp10 import Management
from testkit.amqp10_types import Array, Composite, Encoded, UInt, ULong, encode
from testkit.cases import corelane_only, quote, slow
from testkit.certificates import jwks, signed_token
from testkit.environment import WORK

from amqp10_harness import Amqp10Test, like_rabbitmq

KEYS = WORK / "amqp10-keys.json"


@like_rabbitmq
class ManagementLinks(Amqp10Test):
    def setUp(self):
        super().setUp()
        self.name += " /é;+&="
        self.queue, self.exchange = (f"/{kind}/{quote(self.name)}" for kind in ("queues", "exchanges"))
        self.call = Management(self.session()).call

    def expect(self, status, *request):
        found, body = self.call(*request)
        self.assertEqual(found, status, (request, body))
        return body

    def test_queue_is_described_with_the_types_that_clients_expect(self):
        declaration = {"arguments": {"x-queue-type": "quorum", "x-max-length": 5}}
        self.expect(201, "PUT", self.queue, declaration)
        self.send(self.queue, b"a", b"b")
        self.session().receiver(self.queue).echo()
        info = self.expect(200, "GET", self.queue)
        self.assertEqual(self.expect(200, "PUT", self.queue, declaration), info)
        self.assertEqual({type(key) for key in [*info, *info["arguments"], *info["replicas"]]}, {str})
        self.assertEqual([type(info[key]) for key in ("message_count", "consumer_count", "replicas")], [ULong, UInt, Array])
        nodes = [self.client(node).remote.properties["node"] for node in self.broker.nodes]
        self.assertCountEqual(info.pop("replicas"), nodes)
        self.assertIn(info.pop("leader"), nodes)
        flags = {"durable": True, "auto_delete": False, "exclusive": False, "message_count": 2, "consumer_count": 1}
        self.assertEqual(info, {"name": self.name, "vhost": "/", "type": "quorum"} | flags | declaration)
        self.assertEqual(self.expect(200, "DELETE", f"{self.queue}/messages"), {"message_count": 2})
        self.send(self.queue, b"c")
        self.assertEqual([self.expect(200, "DELETE", self.queue)["message_count"] for _ in range(2)], [1, 0])

    @corelane_only
    def test_protected_queue_is_neither_purged_nor_deleted(self):
        self.expect(201, "PUT", self.queue, {})
        self.send(self.queue, b"a")
        self.api("PUT", f"queues/%2F/{quote(self.name)}/protection")
        for path in self.queue, f"{self.queue}/messages":
            self.assertIn("is protected", self.expect(400, "DELETE", path))
        for request in self.channel().queue_delete, self.channel().queue_purge:
            self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "406.*is protected", request, self.name)
        self.api("DELETE", f"queues/%2F/{quote(self.name)}/protection")
        self.assertEqual(self.expect(200, "DELETE", self.queue)["message_count"], 1)

    def test_bindings_are_deleted_by_their_locations(self):
        self.expect(201, "PUT", self.queue, {"exclusive": True})
        self.expect(204, "PUT", self.exchange, {})
        for field, kind in (("destination_queue", "dstq"), ("destination_exchange", "dste")):
            for arguments in ({}, {"a": 1}, {"a": 2}):
                binding = {"source": "amq.direct", field: self.name, "binding_key": "k 1", "arguments": arguments}
                self.expect(204, "POST", "/bindings", binding)

            def locations():
                found = self.expect(200, "GET", f"/bindings?src=amq.direct&{kind}={quote(self.name)}&key=k+1")
                return {it["arguments"].get("a"): it["location"] for it in found}

            before = locations()
            self.assertEqual(before[None], f"/bindings/src=amq.direct;{kind}={quote(self.name)};key=k%201;args=")
            for value in (None, 1, 1):
                self.expect(204, "DELETE", before[value])
            self.assertEqual(locations(), {2: before[2]})

    def test_failures_have_rabbitmqs_statuses(self):
        self.expect(201, "PUT", self.queue, {})
        self.expect(204, "PUT", self.exchange, {})
        binding = {"source": self.name, "destination_queue": self.name, "binding_key": "", "arguments": {}}
        for case in [
            (404, "GET", "/queues/missing"),
            (404, "DELETE", "/queues/missing/messages"),
            (409, "PUT", self.queue, {"auto_delete": True}),
            (409, "PUT", "/queues/missing", {"arguments": {"x-max-length": -1}}),
            (409, "PUT", self.exchange, {"type": "topic"}),
            (400, "PUT", "/queues/", {}),
            (400, "PUT", "/queues/a%0Ab", {}),
            (400, "PUT", "/queues/missing", {"durable": "no"}),
            (400, "PUT", "/queues/missing", {"misspelled": True}),
            (400, "PUT", "/exchanges/missing", {"type": "unknown"}),
            (400, "POST", "/bindings", binding | {"destination_queue": "missing"}),
            (400, "DELETE", "/bindings/src=a"),
            (403, "POST", "/bindings", binding | {"source": ""}),
            (403, "PUT", "/queues/amq.new", {}),
            (403, "PUT", "/exchanges/amq.delayed-too", {}),
            (403, "DELETE", "/exchanges/amq.topic"),
        ]:
            with self.subTest(case):
                self.assertIsInstance(self.expect(*case), str)

    def test_exclusive_queue_is_visible_but_locked_until_its_connection_ends(self):
        Management(owner := self.session()).call("PUT", self.queue, {"exclusive": True})
        self.assertTrue(self.expect(200, "GET", self.queue)["exclusive"])
        self.expect(400, "PUT", self.queue, {"exclusive": True})
        self.expect(400, "DELETE", self.queue)
        owner.connection.abort()
        self.eventually(lambda: self.call("GET", self.queue)[0] == 404, "the deletion")

    def test_null_body_may_precede_the_properties_as_in_the_python_client(self):
        pair, fields = Management(self.session()), Composite("properties", to=self.queue, subject="GET", reply_to="$me")
        pair.requests.start(Encoded(b"\x00\x53\x77\x40" + encode(fields)), settled=True)
        self.assertEqual(pair.responses.receive().properties.subject, "404")

    @slow
    def test_denial_ends_only_the_session(self):
        client = self.client(**self.create_user(configure="^$"))
        ended = self.refused("unauthorized-access", Management(client.session()).call, "PUT", self.queue, {})
        self.assertEqual(ended.kind, "end")
        self.assertEqual(Management(client.session()).call("GET", self.queue)[0], 404)

    @corelane_only
    def test_unread_responses_withhold_credit(self):
        pair = Management(self.session(), credit=0)
        sent = [pair.start("GET", self.queue) for _ in range(8)]
        self.assertEqual(pair.requests.echo().link_credit, 0)
        self.assertEqual([pair.responses.receive().properties.correlation_id for _ in sent], sent)
        self.assertEqual(pair.call("GET", self.queue)[0], 404)

    @corelane_only
    def test_unsupported_requests_are_refused(self):
        self.expect(400, "PUT", "/auth/tokens", b"token")
        self.expect(400, "PATCH", self.queue)
        self.refused("link:message-size-exceeded", self.session().sender("/management").attempt, "x" * 200_000)
        self.refused("precondition-failed", self.session().sender("/management").attempt, None)


@corelane_only
class Tokens(Amqp10Test):
    secure = True
    settings = {"amqp.jwt.enable": "true", "sasl.oauthbearer.jwks.endpoint.url": f"file://{KEYS}"}

    @classmethod
    def configure(cls, nodes):
        KEYS.write_text(jwks("key"))

    def test_new_token_replaces_the_scopes_and_an_invalid_one_is_refused(self):
        def token(scope):
            claims = {"sub": "ann", "exp": time.time() + 600, "scope": f"rabbitmq.{scope}"}
            return signed_token("key", claims | {"groups": "g" * 47_000})  # Near the size limit of tokens.

        client, queue = self.client(user="ignored", password=token("read:*/*")), f"/queues/{self.name}"
        self.refused("unauthorized-access", Management(client.session()).call, "PUT", queue, {})
        call = Management(client.session()).call
        self.assertEqual(call("PUT", "/auth/tokens", token("configure:*/*"))[0], 204)
        self.assertEqual(call("PUT", queue, {})[0], 201)
        self.refused("unauthorized-access", call, "PUT", "/auth/tokens", "invalid")
