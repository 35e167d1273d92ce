"""The form that topics and properties take in AMQP messages and Kafka records."""

import base64
import json

import pika

from testkit.cases import corelane_only

from mqtt_harness import MqttTest


@corelane_only
class Mapping(MqttTest):
    def bind(self, pattern, **arguments):
        self.amqp = self.channel(confirm=True)
        self.amqp.queue_declare(self.client_id, durable=True, arguments=arguments)
        self.amqp.queue_bind(self.client_id, "amq.topic", f"{self.topic}.{pattern}")

    def test_amqp_worker_responds_to_an_mqtt_request(self):
        self.bind("v1/0.*")
        client = self.client().subscribe(f"{self.topic}/reply.1")
        values = {"ResponseTopic": f"{self.topic}/reply.1", "CorrelationData": b"7", "ContentType": "text/plain"}
        users = [("unit", "K"), ("CC", "elsewhere")]
        client.publish(f"{self.topic}/v1.0/ask", "ping", MessageExpiryInterval=600, UserProperty=users, **values)
        _, request, body = self.amqp.basic_get(self.client_id, auto_ack=True)
        self.assertEqual((body, request.content_type, request.delivery_mode), (b"ping", "text/plain", 2))
        self.assertEqual(request.headers, {"x-reply-to-topic": f"{self.topic}.reply/1", "unit": "K"})
        self.assertAlmostEqual(int(request.expiration), 600_000, delta=30_000)

        headers = {"count": 3, "nested": {}, "lines": "a\nb"}
        response = pika.BasicProperties(correlation_id=request.correlation_id, headers=headers, expiration="600000")
        self.amqp.basic_publish("amq.topic", request.headers["x-reply-to-topic"], b"pong", response)
        reply = client.receive()
        self.assertEqual((reply.payload, reply.qos, reply.properties.CorrelationData), (b"pong", 1, b"7"))
        self.assertEqual(reply.properties.UserProperty, [("count", "3")])
        self.assertAlmostEqual(reply.properties.MessageExpiryInterval, 600, delta=30)

    def test_long_topic_is_routed_in_full_and_kept_in_a_header(self):
        self.bind("*.end")
        topic = f"{self.topic}/{'x' * 300}/end"
        self.client().publish(topic, "", MessageExpiryInterval=0xFFFFFFFF)
        method, properties, _ = self.amqp.basic_get(self.client_id, auto_ack=True)
        self.assertEqual((len(method.routing_key), properties.headers), (255, {"x-mqtt-topic": topic}))

    def test_other_protocols_cannot_set_the_topic_header(self):
        self.broker.cli("topic", "create", self.topic, "--partitions", 1)
        self.bind("#", **{"x-source": self.topic})
        headers, key = {"x-mqtt-topic": "forged", "unit": "C"}, f"{self.topic}.a"
        for exchange, routing_key in (("amq.topic", key), ("amq.topic", key), ("", self.client_id)):
            self.amqp.basic_publish(exchange, routing_key, b"", pika.BasicProperties(headers=headers))
        body = {"routing_key": key, "properties": {"headers": headers}, "payload": "", "payload_encoding": "string"}
        self.api("POST", "exchanges/%2F/amq.topic/publish", body)
        self.broker.cli("produce", self.topic, "--header", "x-mqtt-topic=forged", "--header", "unit=C", stdin="a\n")
        encoded = base64.b64encode(b"".join(pika.BasicProperties(headers=headers).encode())).decode()
        record = {"value": "", "headers": [{"key": "amqp", "value_base64": encoded}]}
        self.broker.cli("produce", self.topic, "--json-lines", stdin=json.dumps(record))
        shoveled = {"x-shovel-origin": {"exchange": "amq.topic", "routing-key": key}} | headers
        self.amqp.basic_publish("", self.client_id, b"", pika.BasicProperties(headers=shoveled))
        for _ in range(7):
            self.assertEqual(self.amqp.basic_get(self.client_id, auto_ack=True)[1].headers, {"unit": "C"})

    def test_routing_key_that_is_no_topic_name_reaches_no_subscriber(self):
        client, channel = self.client().subscribe(f"{self.topic}/#"), self.channel(confirm=True)
        for word in ("c++", "#", "\0", "*"):
            channel.basic_publish("amq.topic", f"{self.topic}.{word}", word)
        client.expect("*")

    def test_kafka_record_has_the_payload_and_the_user_properties(self):
        self.broker.cli("topic", "create", self.topic)
        self.bind("#", **{"x-source": self.topic})
        self.client().publish(f"{self.topic}/a", "21", UserProperty=[("unit", "C"), ("x-message-group", "a")])
        record = self.broker.json("consume", self.topic, "--from", "start", "-n", 1)
        self.assertEqual((record["key"], record["value"]), ("a", "21"))
        headers = {header["key"]: header.get("value") for header in record["headers"]}
        self.assertEqual((headers["unit"], headers["amqp.key"]), ("C", f"{self.topic}.a"))
