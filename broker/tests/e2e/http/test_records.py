"""Producing, consuming and group offsets."""

import concurrent.futures
import json
import re
import time

import confluent_kafka

from testkit.environment import ROOT

from proxy import ProxyTest, json_lines, records, values

REST_JSON = {"Content-Type": "application/vnd.kafka.json.v2+json"}
REST_BINARY = {"Content-Type": "application/vnd.kafka.binary.v2+json"}


class Produce(ProxyTest):
    def test_curl_creates_topic_and_round_trips_binary(self):
        topic, value = self.unique(), bytes(range(256))
        sent = self.proxy.curl(f"/topics/{topic}?key=k&header=a=1&header=a=2", "--data-binary", "@-", stdin=value)
        self.assertEqual(json.loads(sent)["offsets"][0]["offset"], 0)
        self.assertEqual(self.proxy.curl(f"/topics/{topic}/records?format=raw"), value)
        [record] = self.read_all(topic)
        self.assertEqual((record["key"], [header["value"] for header in record["headers"]]), ("k", ["1", "2"]))
        self.assertIn(topic, json.loads(self.proxy.curl("/topics")))

    def test_json_lines_match_the_cli(self):
        topic = self.topic()
        lines = [
            {"key": "é\n", "value": {"n": 2**70}, "headers": {"a": None}, "timestamp": int(time.time() * 1000)},
            {"key_base64": "/w==", "value": None, "headers": [{"key": "b", "value_base64": "/g=="}]},
        ]
        self.post(topic, json_lines(lines), headers={"Content-Type": "application/x-ndjson"})
        printed = [json.loads(line) for line in self.broker.cli("consume", topic, "--exit", "--json").splitlines()]
        self.assertEqual(self.read_all(topic), printed)
        self.assertEqual([record["value"] for record in printed], [f'{{"n": {2**70}}}', None])

    def test_rest_proxy_bodies(self):
        topic = self.topic(3)
        body = {"records": [{"key": "k", "value": {"a": 'x" y\\', "b": [1, 2]}, "partition": 2}]}
        offsets = [{"partition": 2, "offset": 0, "error_code": None, "error": None}]
        self.assertEqual(self.post(topic, json.dumps(body), headers=REST_JSON)["offsets"], offsets)
        self.post(f"{topic}/partitions/2", '{"records":[{"key":"aw==","value":"dg=="}]}', headers=REST_BINARY)
        stored = [(record["key"], record["value"]) for record in records(self.get(f"{topic}/partitions/2"))]
        self.assertEqual(stored, [('"k"', r'{"a":"x\" y\\","b":[1,2]}'), ("k", "v")])

    def test_keys_select_the_same_partitions_as_in_kafka_clients(self):
        topic, keys = self.topic(7), [f"key-{number}" for number in range(50)]
        producer = confluent_kafka.Producer(self.broker.kafka_config() | {"partitioner": "murmur2"})
        for key in keys:
            producer.produce(topic, "kafka", key)
        producer.flush()
        self.post(f"{topic}?format=json", json_lines({"key": key, "value": "http"} for key in keys))
        found = self.read_all(topic, limit=9)
        self.assertEqual((len(found), len({(record["key"], record["partition"]) for record in found})), (100, 50))

    def test_large_request_keeps_its_order(self):
        topic, lines = self.topic(3), [f"{number:01000}" for number in range(6000)]
        offsets = self.post(f"{topic}?format=lines", "\n".join(lines) + "\n")["offsets"]
        self.assertEqual([entry["offset"] for entry in offsets], list(range(6000)))
        self.assertEqual([record["value"] for record in self.read_all(topic, limit=100000)], lines)

    def test_invalid_request_writes_nothing(self):
        topic = self.topic(2)
        for status, suffix, body, headers in [
            (400, "?format=json", '{"value":1}\nnot json', {}),
            (400, "?kye=1", "x", {}),
            (400, "?key=%ff", "x", {}),
            (400, "", "", {}),
            (400, "?format=lines&header=x-msg-id=1", "a\nb", {}),
            (400, "", '{"records":[{"value":"dg=="},{"value":"!"}]}', REST_BINARY),
            (404, "", '{"records":[{"value":1},{"value":2,"partition":2}]}', REST_JSON),
            (413, "", b"x" * (9 << 20), {}),
            (413, "", iter([b"x" * (1 << 20)] * 9), {}),
            (413, "?format=lines", "\n" * 100001, {}),
            (413, "?format=lines&key=" + "k" * 30000, "\n" * 99999, {}),
            (415, "", "{}", {"Content-Type": "application/vnd.kafka.avro.v2+json"}),
            (415, "", "x", {"Content-Encoding": "gzip"}),
        ]:
            self.assertEqual(self.post(topic + suffix, body, status, headers=headers)["error_code"], status)
        self.get(topic, 204)
        self.post(f"{topic}-new?format=json", "x", 400)
        self.get(f"{topic}-new", 404)
        self.post("no spaces", "x", 400)
        self.expect(405, "DELETE", f"/topics/{topic}")

    def test_partial_failure_names_the_stored_records(self):
        topic = self.topic()
        result = self.post(f"{topic}?format=lines", f"first\n{'x' * (2 << 20)}\nthird", 413)
        self.assertEqual([entry["offset"] for entry in result["offsets"]], [0, None, None])
        self.post(topic, "next")
        self.assertEqual(values(self.get(topic)), ["first", "next"])

    def test_message_id_makes_retries_safe(self):
        topic = self.topic(8, "--config", "dedup.window.ms=60000")
        for _ in range(5):
            self.post(f"{topic}?header=x-msg-id=order-1", "once")
        self.assertEqual(len(self.read_all(topic)), 1)

    def test_metrics_are_documented(self):
        before = self.proxy.metric("produced_records_total")
        self.post(f"{self.topic()}?format=lines", "a\nb")
        self.assertEqual(self.proxy.metric("produced_records_total"), before + 2)
        page = (ROOT / "docs/reference/http.md").read_text()
        exported = re.findall(r"# TYPE (\S+)", self.expect(200, "GET", "/metrics").text)
        self.assertCountEqual(exported, re.findall(r"\| `(corelane_http_\w+?)(?:_total)?`", page))


class Consume(ProxyTest):
    def test_long_poll_wakes_for_any_partition(self):
        topic, start = self.topic(3), time.monotonic()
        cursor = self.get(topic, 204, timeout="500ms", offset="end").headers["Corelane-Cursor"]
        self.assertGreaterEqual(time.monotonic() - start, 0.5)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            for partition in range(3):
                poll = pool.submit(self.get, topic, cursor=cursor, timeout="60s")
                time.sleep(0.3)
                self.post(f"{topic}/partitions/{partition}", str(partition))
                self.assertEqual(values(poll.result(10)), [str(partition)])
                cursor = poll.result().headers["Corelane-Cursor"]

    def test_start_positions_and_deleted_records(self):
        topic = self.topic()
        self.post(f"{topic}?format=lines", "a\nb\nc\nd")
        for start, expected in {"-1": "d", "2": "cd", "1h": "abcd"}.items():
            self.assertEqual(self.get(topic, format="lines", **{"from": start}).text.split(), list(expected))
        self.broker.cli("topic", "trim", topic, "--before", 3, "--yes")
        self.assertNotIn("Corelane-Skipped", self.get(topic).headers)
        response = self.get(topic, cursor="0:1")
        self.assertEqual((values(response), response.headers["Corelane-Skipped"]), (["d"], "2"))
        self.get(topic, 416, cursor="0:99")
        self.get(topic, 404, cursor="5:0")
        self.get(topic, 400, cursor="x")

    def test_partition_missing_from_cursor_is_read_from_its_start(self):
        topic = self.topic(2)
        self.post(f"{topic}/partitions/1", "new")
        self.assertEqual(values(self.get(topic, cursor="0:0", offset="end")), ["new"])

    def test_only_committed_records_are_returned_by_default(self):
        topic = self.topic()
        producer = confluent_kafka.Producer(self.broker.kafka_config() | {"transactional.id": topic})
        producer.init_transactions()
        ends = {"aborted": producer.abort_transaction, "committed": producer.commit_transaction, "open": producer.flush}
        for value, end in ends.items():
            producer.begin_transaction()
            producer.produce(topic, value)
            producer.flush()
            end()
        self.assertEqual(values(self.get(topic)), ["committed"])
        self.assertEqual(values(self.get(topic, isolation="read_uncommitted")), list(ends))

    def test_delayed_record_is_hidden_until_it_is_due(self):
        topic = self.topic(1, "--config", "delay.enable=true")
        self.post(f"{topic}?header=x-delay=3600000", "much later")
        self.assertEqual(self.get(topic, 204).headers["Corelane-Lag"], "0")
        self.post(f"{topic}?header=x-delay=300", "soon")
        self.assertEqual(values(self.get(topic, timeout="30s")), ["soon"])

    def test_memory_topic(self):
        topic = self.topic(2, "--config", "durability=memory")
        self.post(topic, "x")
        self.assertEqual(values(self.get(topic)), ["x"])

    def test_group_offsets_are_shared_with_kafka_consumers(self):
        topic, group = self.topic(), self.unique()
        path = f"/groups/{group}/offsets"
        self.post(f"{topic}?format=lines", "a\nb\nc")
        cursor = self.get(topic, group=group, limit=1).headers["Corelane-Cursor"]
        self.assertEqual(self.expect(200, "GET", path).json(), {"offsets": []})
        self.expect(204, "PUT", f"{path}?topic={topic}&cursor={cursor}")
        self.assertEqual(values(self.get(topic, group=group)), ["b", "c"])
        offsets = {"offsets": [{"topic": topic, "partition": 0, "offset": 2}]}
        self.expect(204, "PUT", path, json.dumps(offsets))
        self.assertEqual(self.expect(200, "GET", path).json(), offsets)
        self.expect(404, "PUT", f"{path}?topic=missing&cursor=0:1")
        self.expect(400, "PUT", f"{path}?topic={topic}&cursor=")
        consumer = confluent_kafka.Consumer(self.broker.kafka_config() | {"group.id": group})
        self.addCleanup(consumer.close)
        consumer.subscribe([topic])
        self.assertEqual(consumer.poll(30).value(), b"c")
        self.expect(409, "PUT", path, json.dumps(offsets))
