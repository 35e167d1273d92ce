"""Destinations, headers, acknowledgements and transactions."""

import time

import pika

from testkit.cases import corelane_only
from testkit.raw_stomp import encode

from stomp_harness import StompTest


class Destinations(StompTest):
    def test_queue_is_created_by_its_first_message(self):
        self.client().send(self.queue + "%2Fa", 1).send(self.name + "%2Fa", 2)
        self.channel().queue_declare(self.name + "/a", durable=True)
        client = self.client().subscribe(f"/amq/queue/{self.name}%2Fa")
        self.assertEqual((client.receive().headers["destination"], client.bodies(1)), (self.queue + "%2Fa", ["2"]))

    def test_topic_reaches_each_matching_subscription(self):
        one, every = (self.client().subscribe(f"{self.topic}.{pattern}") for pattern in "*#")
        self.client().send(self.topic + ".a.b", 1).send(self.topic + ".a", 2)
        self.assertEqual((one.receive().headers["destination"], every.bodies(2)), (self.topic + ".a", ["1", "2"]))

    def test_exchange_with_and_without_a_key(self):
        self.channel().exchange_declare(self.name)
        for destination in (f"/exchange/{self.name}", f"/exchange/{self.name}/key"):
            client = self.client().subscribe(destination).send(destination, 1)
            self.assertEqual(client.receive().headers["destination"], destination)

    def test_named_subscription_is_shared_and_ends_with_its_last_subscriber(self):
        options = {"x_queue_name": self.name, "ack": "client", "prefetch_count": 1}
        clients = [self.client().subscribe(self.topic, **options) for _ in range(2)]
        self.client().send(self.topic, 1, 2)
        self.assertCountEqual([client.receive().body for client in clients], [b"1", b"2"])
        clients[0].call("UNSUBSCRIBE", id="s")
        clients[1].close()
        self.eventually(lambda: not self.has_queue(self.name))

    def test_durable_subscription_collects_messages_in_the_queue_that_rabbitmq_names(self):
        options = {"id": "audit", "durable": "true", "auto_delete": "false"}
        queue = "stomp-subscription-RnPrdaI8A1TrtlL19ozYrw"
        self.client().subscribe("/topic/orders.*", **options).disconnect()
        self.assertTrue(self.has_queue(queue))
        client = self.client().send("/topic/orders.eu", "missed").subscribe("/topic/orders.*", **options)
        self.assertEqual(client.bodies(1), ["missed"])
        client.call("UNSUBSCRIBE", **options)
        self.assertFalse(self.has_queue(queue))

    @corelane_only
    def test_failed_subscription_leaves_no_queue(self):
        client = self.client()
        client.write("SUBSCRIBE", destination="/exchange/missing", id=1, durable="true", x_queue_name=self.name)
        self.assertEqual((client.error(), self.has_queue(self.name)), ("not_found", False))

    def test_temporary_queue_receives_replies_over_stomp_and_amqp(self):
        requester = self.client().send(self.queue, 1, 2, reply_to="/temp-queue/replies")
        channel = self.channel(confirm=True)
        channel.basic_publish("", channel.basic_get(self.name, auto_ack=True)[1].reply_to, b"amqp")
        worker = self.client().subscribe(self.queue)
        reply_to = worker.receive().headers["reply-to"]
        self.assertRegex(reply_to, "^/reply-queue/amq.gen-")
        worker.send(reply_to, "stomp")
        self.assertEqual(requester.receive().headers["subscription"], "/temp-queue/replies")
        self.assertEqual(requester.bodies(1), ["stomp"])
        requester.disconnect()
        self.eventually(lambda: not self.has_queue(reply_to.removeprefix("/reply-queue/")))
        worker.send(reply_to, "too late")

    def test_headers_set_the_arguments_of_a_queue(self):
        self.client().send(self.queue, 1, 2, 3, x_max_length=2)
        self.assertEqual(self.client().subscribe(self.queue, x_max_length=2).bodies(2), ["2", "3"])
        client = self.client()
        client.write("SEND", destination=self.queue, x_max_length=3)
        self.assertEqual(client.error(), "precondition_failed")

    def test_stream_is_read_from_an_offset_and_filtered(self):
        for body in "abc":
            self.client().send(self.queue, body, x_queue_type="stream", x_stream_filter_value=body)
        for start, values, offset in (("first", None, 0), ("offset=1", None, 1), ("timestamp=1", "c,d", 2)):
            options = {"ack": "client", "prefetch_count": 9, "x_stream_offset": start, "x_stream_filter": values}
            message = self.client().subscribe(f"/amq/queue/{self.name}", **options).receive()
            self.assertEqual((message.headers["x-stream-offset"], message.body.decode()), (str(offset), "abc"[offset]))

    def test_deleting_the_queue_cancels_the_subscription(self):
        client = self.client().subscribe(self.queue)
        self.channel().queue_delete(self.name)
        self.assertEqual(client.error(), "Server cancelled subscription")


class Headers(StompTest):
    def test_headers_are_amqp_properties(self):
        shared = {"content_type": "a/b", "content_encoding": "c", "correlation_id": "d", "type": "e", "app_id": "f"}
        shared |= {"priority": 3, "timestamp": 4, "expiration": "600000", "user_id": self.broker.user}
        headers = shared | {"amqp_message_id": "g", "persistent": "true", "color": "grün"}
        client, channel = self.client().send(self.queue, 1, **headers), self.channel()
        properties = channel.basic_get(self.name, auto_ack=True)[1]
        self.assertEqual(vars(properties) | shared | {"message_id": "g", "delivery_mode": 2}, vars(properties))
        properties.headers["count"] = headers["count"] = 7
        channel.basic_publish("", self.name, b"", properties)
        received = client.subscribe(self.queue).receive().headers
        self.assertEqual(received | {name.replace("_", "-"): str(value) for name, value in headers.items()}, received)

    @corelane_only
    def test_publisher_cannot_forge_headers_or_frames(self):
        client = self.client(accept_version="1.0").subscribe(self.queue)
        forged = {"user-id": "a", " user-id": "b", "user-id:c": "", "ack": "d", "note": "\nuser-id:e\n\n\0ERROR"}
        self.channel().basic_publish("", self.name, b"body", pika.BasicProperties(headers=forged))
        _, headers, body = client.receive()
        self.assertEqual(({"user-id", "ack"} & set(map(str.strip, headers)), body), (set(), b"body"))


class Acknowledgements(StompTest):
    def hold(self, mode, count=3, **headers):
        """Returns a client that holds the messages 0, 1, ..., and their `ack` headers."""
        client = self.client().subscribe(self.queue, ack=mode, **headers).send(self.queue, *range(count), **headers)
        return client, [client.receive().headers["ack"] for _ in range(count)]

    def test_only_client_mode_is_cumulative(self):
        for mode, remaining in (("client", ["2"]), ("client-individual", ["0", "2"])):
            client, ids = self.hold(mode)
            client.call("ACK", id=ids[1]).disconnect()
            self.assertEqual(self.drain(self.queue), remaining)

    @corelane_only
    def test_cumulative_acknowledgement_covers_one_subscription(self):
        client, _ = self.hold("client", 1)
        client.subscribe(self.topic, id="other", ack="client").send(self.topic, 1)
        client.call("ACK", id=client.receive().headers["ack"]).disconnect()
        self.assertEqual(self.drain(self.queue), ["0"])

    def test_nack_requeues_or_dead_letters(self):
        dead = self.client().subscribe(self.topic)
        client, ids = self.hold("client", 1, x_dead_letter_exchange="amq.topic")
        again = client.call("NACK", id=ids[0]).receive().headers
        client.call("NACK", id=again["ack"], requeue="false")
        self.assertEqual((again["redelivered"], dead.bodies(1)), ("true", ["0"]))

    def test_prefetch_limits_unacknowledged_messages(self):
        client, ids = self.hold("client", 2, prefetch_count=2)
        client.send(self.queue, "third")
        time.sleep(0.2)
        self.assertEqual(self.drain(self.queue), ["third"])
        self.assertEqual(client.send(self.queue, "fourth").call("ACK", id=ids[0]).bodies(1), ["fourth"])

    def test_only_a_committed_transaction_takes_effect(self):
        client, ids = self.hold("client-individual")
        for name, id in zip(("aborted", "committed", "open"), ids):
            client.write("BEGIN", transaction=name)
            client.write("ACK", id=id, transaction=name)
            client.write("SEND", name, destination=self.queue, transaction=name)
        client.call("ABORT", transaction="aborted").call("COMMIT", transaction="committed").disconnect()
        self.assertEqual(self.drain(self.queue), ["0", "2", "committed"])

    @corelane_only
    def test_full_queue_rolls_the_commit_back(self):
        arguments = {"x-max-length": 1, "x-overflow": "reject-publish"}
        self.channel().queue_declare(full := self.unique(), durable=True, arguments=arguments)
        client, [id] = self.hold("client-individual", 1)
        client.send(f"/queue/{full}", "first").write("BEGIN", transaction="t")
        client.write("ACK", id=id, transaction="t")
        for destination in self.queue, f"/queue/{full}":
            client.write("SEND", "output", destination=destination, transaction="t")
        client.write("COMMIT", transaction="t")
        self.assertEqual(client.error(), "Transaction rolled back")
        self.assertIsNone(client.read())
        self.assertCountEqual(self.client().subscribe(self.queue).send(self.queue, "end").bodies(2), ["0", "end"])

    def test_message_in_a_transaction_gets_its_receipt_after_the_commit(self):
        client = self.client().call("BEGIN", transaction="t")
        client.write("SEND", destination=self.queue, transaction="t", receipt="held")
        client.send(self.queue, "outside").write("COMMIT", transaction="t")
        self.assertEqual(client.expect("RECEIPT").headers["receipt-id"], "held")

    @corelane_only
    def test_transaction_waits_for_the_sync_of_an_asynchronous_queue(self):
        def early_batches():
            return sum(node.metric("corelane_async_batches_total") for node in self.broker.nodes)

        self.api("PUT", f"policies/%2F/{self.name}", {"pattern": self.name, "definition": {"durability": "async"}})
        client, before = self.client(), early_batches()
        self.eventually(lambda: client.send(self.queue, "plain") and early_batches() > before)
        before = early_batches()
        client.call("BEGIN", transaction="t").write("SEND", destination=self.queue, transaction="t")
        client.call("COMMIT", transaction="t")
        self.assertEqual(early_batches(), before)

    @corelane_only
    def test_receipts_keep_their_order_and_stop_at_a_rejected_message(self):
        arguments = {"x-max-length": 2, "x-overflow": "reject-publish"}
        self.channel().queue_declare(self.name, durable=True, arguments=arguments)
        client, destinations = self.client(), [self.queue, self.topic] * 3
        client.socket.sendall(b"".join(encode("SEND", destination=to, receipt=n) for n, to in enumerate(destinations)))
        responses = [(frame.command, int(frame.headers["receipt-id"])) for frame in iter(client.read, None)]
        self.assertEqual(responses, [("RECEIPT", n) for n in range(4)] + [("ERROR", 4)])

    @corelane_only
    def test_full_temporary_queue_of_another_user_does_not_disconnect_the_publisher(self):
        self.api("PUT", f"users/{self.name}", {"password": self.name, "tags": ""})
        self.api("PUT", f"permissions/%2F/{self.name}", dict.fromkeys(("configure", "write", "read"), ".*"))
        channel = self.channel(user=self.name, password=self.name)
        limit = {"x-max-length": 1, "x-overflow": "reject-publish"}
        queue = channel.queue_declare("", exclusive=True, arguments=limit).method.queue
        channel.queue_bind(queue, "amq.topic", self.name)
        subscriber, publisher = self.client().subscribe(self.topic), self.client().send(self.topic, "fits")
        publisher.write("SEND", "without a receipt", destination=self.topic)
        publisher.send(self.topic, "with a receipt").disconnect()
        self.assertEqual(subscriber.bodies(3), ["fits", "without a receipt", "with a receipt"])
        self.assertEqual([channel.basic_get(queue, True)[2] for _ in range(2)], [b"fits", None])
