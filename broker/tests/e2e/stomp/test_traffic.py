"""The traffic and discards of all four protocols, in the metrics and in `corelane status`."""

import subprocess

from testkit.cases import slow

from stomp_harness import StompTest

BODY = "x" * 1000


@slow
class Traffic(StompTest):
    secure = False

    def metric(self, series):
        return sum(node.metric(series) for node in self.broker.nodes)

    def mqtt(self, program, *options):
        login = ["-u", self.broker.user, "-P", self.broker.password, "-p", str(self.broker.next_node().mqtt_port)]
        command = [program, "-h", "127.0.0.1", *login, "-q", "1", "-t", self.name, *options]
        subprocess.run(command, check=True, capture_output=True, timeout=30)

    def test_each_message_counts_once_for_the_protocol_of_its_client(self):
        channel, stomp = self.channel(confirm=True), self.client()
        for queue in (self.name, self.unique()):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.topic", self.name)
        self.broker.cli("produce", self.name, stdin=f"{BODY}\n" * 4)
        self.mqtt("mosquitto_pub", "-r", "-m", BODY)
        self.mqtt("mosquitto_sub", "-C", "1")
        for _ in range(2):
            channel.basic_publish("amq.topic", self.name, BODY)
        stomp.send(self.topic, BODY, BODY).send("/exchange/amq.direct/unbound", BODY)
        for _ in range(4):
            channel.basic_get(self.name, auto_ack=True)
        stomp.subscribe(f"/amq/queue/{self.name}").bodies(5)
        (row,) = self.broker.json("connection", "list", "--protocol", "stomp")
        self.assertEqual((row["user"], row["vhost"]), (self.broker.user, "/"))
        self.assertIn("stomp", [row["protocol"] for row in self.broker.json("topic", "describe", self.name)["writers"]])
        for protocol, counts in {"kafka": (4, 0), "amqp": (2, 4), "mqtt": (1, 1), "stomp": (3, 5)}.items():
            for direction, count in zip(("in", "out"), counts):
                labels = f'{{protocol="{protocol}",direction="{direction}"'
                self.eventually(lambda: self.metric(f"corelane_protocol_bytes_total{labels}") // len(BODY) == count)
                if count:
                    self.assertEqual(self.metric(f"corelane_protocol_messages_total{labels}"), count, labels)
        self.assertEqual(self.metric('corelane_protocol_discarded_messages_total{protocol="stomp"'), 1)
        self.eventually(lambda: self.metric(f'corelane_topic_fetched_bytes_total{{topic="{self.name}"') > 9000)

        def status_has_the_traffic():
            self.mqtt("mosquitto_pub", "-m", BODY)
            rows = {row["protocol"]: row for row in self.broker.json("status")["protocols"]}
            return rows["mqtt"]["messages_in"] and rows["stomp"]["messages_out"] and rows["stomp"]["discarded"] == 1

        self.eventually(status_has_the_traffic)
        self.assertRegex(self.broker.cli("status"), r"(?s)traffic: [1-9][^\n]*, [1-9].*PROTOCOL.*\n  mqtt .*\n  stomp ")
