"""The operations of the admin API, its authorization and audit, and its defence against web pages."""

import re

import pika
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from testkit.cases import slow
from testkit.environment import TIMEOUT

from client import ApiTest, bearer


class Secured(ApiTest):
    secure, settings = True, {"console": "open"}

    def test_every_operation_works(self):
        for part in "topics groups queues exchanges redrives connections limits users acls cluster".split():
            with self.subTest(part):
                getattr(self, f"use_{part}")()
        operations = {each["operationId"] for path in self.document["paths"].values() for each in path.values()}
        self.assertEqual(operations - self.succeeded, set())

    def use_topics(self):
        self.call("POST topics", {"topic": "t-a", "partitions": 2, "settings": {"retention.ms": "1d"}})
        self.call("POST topics", {"topic": "t-a"}, 409)
        self.call("POST topics", {"topic": "t-b"})
        self.assertEqual(self.column("GET topics?contains=t-&limit=1", "topic"), ["t-a"])
        self.assertEqual(self.column("GET topics?contains=t-&after=t-a", "topic"), ["t-b"])
        self.call("POST topics/t-a/partitions", {"count": 1})
        self.call("PATCH topics/t-a/settings", {"settings": {"retention.ms": None, "retention.bytes": "x"}}, 400)
        self.assertEqual(self.column("GET topics/t-a/settings?setting=retention.ms", "value"), ["86400000"])
        self.call("PATCH topics/t-a/settings", {"settings": {"retention.ms": None, "retention.bytes": 5000}})
        topic = self.call("GET topics/t-a")
        self.assertEqual((len(topic["partitions"]), [row["value"] for row in topic["settings"]]), (3, ["5000"]))
        self.use_shards()
        self.call("DELETE topics/t-a")
        self.call("GET topics/t-a", status=404)

    def use_shards(self):
        self.call("PUT topics/t-a/shards/spread", {})
        self.call("PUT topics/t-a/shards/packed", {})
        self.call("PUT topics/t-a/shards/pinned", {})
        topic = self.call("GET topics/t-a/shards")
        held = topic["shards"][0]
        self.assertEqual((topic["pinned"], held["partitions"]), (True, [0, 1, 2]))
        self.call("DELETE topics/t-a/shards/pinned")
        move = {"partition": 1, "node": held["node"]}
        self.call("PATCH topics/t-a/shards", move | {"shard": held["shard"]}, 400)
        self.call("PATCH topics/t-a/shards", move | {"shard": 1 - held["shard"]})
        self.assertEqual(self.column("GET moves?topic=t-a", "target")[-1], 1 - held["shard"])

    def use_groups(self):
        self.call("POST topics", {"topic": "events"})
        self.broker.cli("produce", "events", stdin="a\nb\nc\n")
        self.call("PATCH groups/a%2Fb/offsets", {"topic": "events", "to": "-1", "force": True})
        self.assertEqual(self.column("GET groups/a%2Fb/offsets/preview?shift_by=-2", "new_position"), [0])
        self.assertEqual(self.call("GET groups/a%2Fb")["partitions"][0]["position"], 2)
        self.assertIn("a/b", self.column("GET groups", "group"))
        self.call("PATCH groups/a%2Fb/settings", {"settings": {"consumer.session.timeout.ms": "50s"}})
        self.assertIn("50000", self.column("GET groups/a%2Fb/settings", "value"))
        self.call("DELETE groups/a%2Fb")
        self.call("GET groups/a%2Fb", status=404)

    def use_queues(self):
        self.call("POST topics", {"topic": "work"})
        self.call("PUT queues/kafka/workers", {"topic": "work", "dead_letter_topic": "dlq.work"})
        self.assertEqual(self.call("GET queues/kafka/workers")["dead_letter_topic"], "dlq.work")
        self.call("PUT queues/amqp/jobs", {"arguments": {"x-max-length": 5, "note": "5"}})
        self.call("PUT queues/amqp/feed", {"source": "work"})
        self.channel(confirm=True).basic_publish("", "jobs", "x")
        arguments = self.call("GET queues/amqp/jobs")["arguments"]
        self.assertEqual((arguments["x-max-length"], arguments["note"]), (5, "5"))
        self.assertCountEqual(self.column("GET queues", "queue"), ["feed", "jobs", "workers"])
        self.assertEqual(self.column("GET queues?protocol=kafka", "queue"), ["workers"])
        self.assertEqual(self.column("GET queues?after=feed", "queue"), ["jobs"])
        self.assertIn("feed", [reader["name"] for reader in self.call("GET topics/work")["readers"]])
        self.assertIn("feed", str(self.call("DELETE topics/work", status=409)))
        self.call("DELETE queues/amqp/jobs?if_empty=true", status=400)
        self.call("DELETE queues/amqp/jobs/messages")
        self.call("DELETE queues/amqp/jobs?if_empty=true")
        self.call("DELETE queues/kafka/workers/messages")
        self.call("DELETE queues/kafka/workers")
        self.call("DELETE topics/work?force=true")
        for queue in "amqp/jobs", "kafka/workers":
            self.call(f"GET queues/{queue}", status=404)

    def use_exchanges(self):
        self.call("PUT exchanges/paid", {"type": "topic"})
        self.call("PUT queues/amqp/invoices")
        self.call("POST bindings", {"exchange": "paid", "destination": "invoices", "key": "order.#"})
        self.assertEqual(self.call("GET exchanges/paid")["type"], "topic")
        self.assertEqual(self.column("GET exchanges?contains=paid", "exchange"), ["paid"])
        self.assertEqual(self.column("GET bindings?exchange=paid", "routing_key"), ["order.#"])
        self.call("DELETE exchanges/paid?if_unused=true", status=400)
        for status in 200, 404:
            self.call("DELETE bindings?exchange=paid&destination=invoices&key=order.%23", status=status)
        self.call("DELETE exchanges/paid")
        self.call("GET exchanges/paid", status=404)

    def use_redrives(self):
        for name in "failed", "retried":
            self.call("POST topics", {"topic": name})
            self.call(f"PUT queues/amqp/{name}-jobs")
        self.broker.cli("produce", "failed", stdin="a\nb\nc\n")
        channel = self.channel(confirm=True)
        for body in "abc":
            channel.basic_publish("", "failed-jobs", body)
        for source, target in ("topics/failed", "retried"), ("amqp/failed-jobs", "retried-jobs"):
            first = self.call(f"POST redrives/{source}", {"to": target, "max": 1})
            rest = self.call(f"POST redrives/{source}", {"to": target, "cursor": first["cursor"]})
            self.assertEqual([first["redriven"], first["remaining"], rest["redriven"], rest["cursor"]], [1, 2, 2, None])
        self.call("PUT queues/kafka/retriers", {"topic": "retried"})
        self.assertEqual(self.call("POST redrives/kafka/retriers")["redriven"], 0)
        self.call("PUT queues/kafka/retriers", {"dead_letter_topic": ""})
        self.assertEqual(self.call("POST redrives/kafka/retriers")["revived"], 0)
        self.call("POST redrives/kafka/retriers", {"record": "retried/0/0"}, status=404)
        single = self.call("POST redrives/amqp/retried-jobs", {"to": "failed-jobs", "record": "1"})
        self.assertEqual(single["redriven"], 1)
        for source in "topics", "amqp", "kafka":
            self.call(f"POST redrives/{source}/missing", status=404)

    def use_connections(self):
        self.call("POST users", {"user": "carol", "password": "x"})
        self.call("POST users/carol/grants", {"rights": ["read"], "queue": "invoices"})
        amqp = self.connect(self.node, user="carol", password="x", client_properties={"connection_name": "till"})
        (row,) = self.call("GET connections?protocol=amqp&contains=till")["items"]
        self.call("GET client-load", status=403, auth=("carol", "x"))
        self.call("GET client-load?by=user&sort=throttled&limit=5")
        self.call(f"DELETE connections/{row['id']}", status=403, auth=("carol", "x"))
        self.call(f"DELETE connections/{row['id']}0", status=404)
        self.assertIn("did you mean 'carol'?", self.call("DELETE users/Carol/connections", status=404)["message"])
        self.assertEqual(self.call(f"DELETE connections/{row['id']}?reason=maintenance")["closed"], 1)
        with self.assertRaisesRegex(pika.exceptions.ConnectionClosedByBroker, "maintenance"):
            amqp.sleep(TIMEOUT)
        self.assertRegex(self.node.log_text(), f'audit: closed user="admin".*{row["address"]} of carol')

        kafka = AdminClient(self.broker.kafka_config() | {"sasl.username": "carol", "sasl.password": "x"})
        # librdkafka closes its bootstrap connection after the first metadata. This request opens one that stays.
        kafka.describe_cluster().result(TIMEOUT)
        before = set(self.column("GET connections?protocol=kafka&contains=carol", "id"))
        self.assertGreater(self.call("DELETE users/carol/connections")["closed"], 0)
        self.eventually(lambda: before.isdisjoint(self.column("GET connections", "id")))
        # The request's own connection stays open for the response.
        self.call("DELETE users/admin/connections")

    def use_limits(self):
        self.call("PATCH quotas", {"client_id": "importer", "produce": "1MiB/s"})
        self.assertEqual(self.column("GET quotas", "producer_byte_rate"), [1 << 20])
        for status in 200, 404:
            self.call("DELETE quotas?client_id=importer", status=status)
        self.call("POST namespaces", {"namespace": "acme", "partitions": "5", "defaults": {"retention.ms": "1d"}})
        self.call("PATCH namespaces/acme", {"partitions": "unlimited", "storage": "1GiB"})
        acme = self.call("GET namespaces/acme")
        self.assertEqual((acme["max_partitions"], acme["max_storage_bytes"]), (None, 1 << 30))
        self.assertEqual(acme["defaults"], {"retention.ms": "86400000"})
        self.assertIn("acme", self.column("GET namespaces", "namespace"))
        self.call("DELETE namespaces/acme")
        self.call("GET namespaces/acme", status=404)

    def use_users(self):
        login = "ann", "new: \N{SNOWMAN}".encode()
        self.call("POST users", {"user": "ann", "password": "old"})
        self.call("PUT users/ann/password", {"password": "interim"})
        self.call("PUT users/ann/password", {"password": login[1].decode(), "keep_old": True})
        self.call("GET topics", auth=("ann", b"interim"))
        self.call("DELETE users/ann/old-password")
        self.assertFalse(self.call("GET users/ann")["has_old_password"])
        self.call("POST topics", {"topic": "orders"})
        for topic in "orders", "paid":
            self.call("POST users/ann/grants", {"rights": ["read", "manage"], "topic": topic})
        self.assertTrue(self.column("GET users/ann/can?operation=read&topic=orders", "allowed")[0])
        self.call("POST topics", {"topic": "paid", "view_of": "orders", "filter": "a = 1"}, auth=login)
        self.assertEqual(self.column("GET forwards?owner=ann", "state"), ["running"])
        self.assertIn("orders", [right["object"]["name"] for right in self.call("GET users/ann")["rights"]])
        self.assertIn("did you mean 'ann'?", self.call("PUT users/Ann/disabled", status=404)["message"])
        self.assertEqual(len(self.call("PUT users/ann/disabled")["paused"]), 1)
        self.call("GET topics", status=401, auth=login)
        self.call("DELETE users/ann/disabled")
        self.call("DELETE users/ann", status=409)
        self.call("PATCH forwards", {"from": "ann", "to": "admin"})
        self.call("DELETE users/ann/grants?rights=read,manage&topic=orders")
        self.call("GET topics/orders", status=403, auth=login)
        self.call("DELETE users/ann")
        self.assertNotIn("ann", self.column("GET users", "user"))
        self.call("DELETE users/ann", status=404)
        self.call("PUT users/admin/disabled", status=409)

    def use_acls(self):
        for effect in "allow", "deny":
            acl = {"user": "bob", "operations": ["read"], "topic": "x", "prefix": True}
            self.call(f"POST acls/{effect}", acl, 404)
            self.call(f"POST acls/{effect}", acl | {"force": True})
            self.assertEqual(self.column("GET acls?user=bob", "permission"), [effect.title()])
            for status in 200, 404:
                self.call(f"DELETE acls/{effect}?user=bob&operations=read&topic=x&prefix=true", status=status)

    def use_cluster(self):
        self.call("GET openapi.json")
        self.call("PATCH settings", {"settings": {"log.retention.ms": "2d"}})
        self.eventually(lambda: self.column("GET settings?setting=log.retention.ms", "from") == ["cluster"])
        self.assertEqual(len(self.call("GET health")["brokers"]), len(self.broker.nodes))
        version = self.document["info"]["version"]
        self.assertEqual(self.column("GET nodes", "version"), [version] * len(self.broker.nodes))
        self.eventually(lambda: self.call("GET nodes/1")["cpu_percent"] is not None)
        node = self.call("GET nodes/1")
        self.assertTrue(node["uptime_ms"] > 0 and 1 << 20 < node["memory_bytes"] < node["memory_limit_bytes"], node)
        self.call("GET nodes/9", status=404)
        self.call("GET attention")

    def test_caller_can_choose_the_mechanism_of_its_password(self):
        admin, info = AdminClient(self.broker.kafka_config()), ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
        admin.alter_user_scram_credentials([UserScramCredentialUpsertion("sam", info, b"secret")])["sam"].result()
        for mechanism, status in (None, 401), ("PLAIN", 400), ("SCRAM-SHA-512", 200):
            self.call("GET topics", status=status, auth=("sam", "secret"), headers={"Sasl-Mechanism": mechanism})

    def test_requests_have_the_permissions_of_their_caller_and_are_audited(self):
        def create(status, authorization):
            self.call("POST topics", {"topic": "audited"}, status, auth=None, headers={"Authorization": authorization})

        for authorization in None, "Basic !", "Basic YWRtaW46eA==", bearer("admin", -600):
            create(401, authorization)
        create(403, bearer("unprivileged"))
        create(201, bearer("admin", groups="g" * 47_000))
        # These exceed the limit on the other audit events of a user.
        for number in range(21):
            self.call(f"PUT queues/amqp/audited-{number}")
        self.call("POST users", {"user": "eve", "password": "planted-secret"})
        eve = {"auth": ("eve", "planted-secret")}
        self.assertEqual(self.column("GET topics", "topic", headers={"Host": "any.example"}, **eve), [])
        for route, body in [
            ("DELETE topics/audited", None),
            ("GET users", None),
            ("GET connections", None),
            ("GET nodes", None),
            ("PUT queues/amqp/q", None),
            ("PUT users/admin/password", {"password": "x"}),
            ("POST users/eve/grants", {"rights": ["read"], "topic": "audited"}),
            ("PATCH settings", {"settings": {"log.level": "off"}}),
        ]:
            self.call(route, body, 403, **eve)
        log = self.node.log_text()
        self.assertRegex(log, r'audit: admin API request user="admin".*POST /v1/users')
        self.assertRegex(log, r'audit: refused user="eve".*DELETE /v1/topics/audited')
        self.assertNotIn("planted-secret", log)


class Anonymous(ApiTest):
    secure = False

    def test_invalid_request_changes_nothing(self):
        for extra in {"partition": 3}, {"partitions": "3"}, {"partitions": 0}, {"settings": {"retention.ms=1": ""}}:
            self.call("POST topics", {"topic": "invalid"} | extra, 400)
        for data in "{", "[]", "{}", b"\xff":
            self.call("POST topics", status=400, data=data)
        self.call("POST topics", status=413, data=" " * (256 * 1024 + 1))
        self.call("POST topics?partitions=3", {"topic": "invalid"}, 400)
        self.call("POST topics", {"topic": "invalid"}, 400, auth=("made", "up"))
        self.call("DELETE users/ann", {"dry_run": True}, 400)
        self.call("DELETE users/ann?dryrun=true", status=400)
        self.call("GET topics/invalid", status=404)
        self.call("GET nothing", status=404)
        self.assertEqual(self.send("PUT", "/v1/topics").headers["Allow"], "GET, POST")

    def test_client_never_reuses_a_connection_that_the_port_would_drop(self):
        self.assertEqual(self.send("GET", "/v1/topics").headers["Connection"], "close")

    def test_value_is_never_an_option(self):
        self.call("POST topics", {"topic": "--dry-run"})
        self.assertEqual(self.call("GET topics/--dry-run")["topic"], "--dry-run")
        self.call("GET topics/--dry-run/settings")

    def test_web_pages_are_rejected(self):
        own = {"Origin": self.node.admin_url}
        for path in "/v1/topics", "/metrics", "/health/ready", "/console/about":
            for headers in {"Origin": "http://a.example"}, {"Sec-Fetch-Site": "same-site"}, {"Host": "a.example"}, own:
                status = self.send("GET", path, headers=headers).status_code
                self.assertEqual(status, 200 if headers is own else 403, f"{path} {headers}")
        self.assertTrue(self.send("GET", "/", headers={"Sec-Fetch-Site": "cross-site"}).ok)
        self.call("GET topics", status=403, headers={"X-Forwarded-For": "10.0.0.1"})

    def test_guest_needs_a_literal_host_in_the_management_api(self):
        self.api("PUT", "users/operator", {"password": "x", "tags": "management"})
        for auth, host, status in (None, "a.example", 403), (None, "localhost", 200), (("operator", "x"), "a", 200):
            response = self.request("GET", "whoami", node=self.broker.nodes[0], auth=auth, headers={"Host": host})
            self.assertEqual(response.status_code, status)

    def test_log_level_changes_on_all_nodes_but_keeps_the_audit_log(self):
        def set_level(level, status=None):
            self.call("PATCH settings", {"settings": {"log.level": level}}, status)

        for invalid in "debgu", "info,audit=off":
            set_level(invalid, 400)
        set_level("debug")
        self.assertIn(" DEBUG ", self.provoke_log_lines())
        for node in self.broker.nodes:
            self.eventually(lambda node=node: re.search("log level changed.*debug", node.log_text()))
        set_level("off")
        self.assertEqual({line.split()[2] for line in self.provoke_log_lines().splitlines()}, {"audit:"})
        set_level(None)
        self.assertIn('log level changed filter="info"', self.node.log_text())
        self.assertNotIn(" DEBUG ", self.provoke_log_lines())


@slow
class Restarts(ApiTest):
    secure, nodes = False, 1

    def restart(self, **settings):
        self.node.kill()
        self.node.settings |= settings
        self.broker.start()

    def test_console_setting_decides_who_is_admitted(self):
        self.restart(console="off")
        self.call("GET topics", status=403)
        self.restart(console="open")
        self.call("GET topics", headers={"X-Forwarded-For": "10.0.0.1"})
        self.call("GET topics", status=403, headers={"Host": "a.example"})

    def test_log_level_survives_a_restart(self):
        self.call("PATCH settings", {"broker": 1, "settings": {"log.level": "debug"}})
        self.restart()
        self.assertIn(" DEBUG ", self.provoke_log_lines())


class Outage(ApiTest):
    secure, nodes = False, 3

    def test_health_fails_only_when_the_cluster_is_unavailable(self):
        self.broker.nodes[0].kill()
        self.eventually(lambda: self.send("GET", "/v1/health").json().get("health") == "degraded")
        self.broker.nodes[1].kill()
        self.eventually(lambda: self.send("GET", "/v1/health").status_code == 503)
        self.assertEqual(self.call("GET health", status=503)["details"]["health"], "unavailable")
