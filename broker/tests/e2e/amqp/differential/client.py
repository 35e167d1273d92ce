"""Applies operations to one virtual host of one broker, and returns results that can be compared."""

import pika

from testkit.cases import close_quietly

QUEUES = ("q1", "q2")
# The dead-letter exchange, and the queue that is bound to it.
DEAD = "dead"
BARRIER = "barrier"


class Client:
    def __init__(self, broker, vhost):
        self.broker, self.vhost, self.connection = broker, vhost, None
        self.published, self.delivered = set(), set()
        broker.request("PUT", f"vhosts/{vhost}", {}).raise_for_status()
        self.connect()
        self.declare_exchange(DEAD, "fanout", True)
        self.declare_queue(DEAD, "classic", {})
        self.bind(DEAD, DEAD, "")
        self.declare_queue(BARRIER, "quorum", {"x-max-length": 1})

    def connect(self):
        if self.connection:
            close_quietly(self.connection)
        self.connection = pika.BlockingConnection(self.broker.parameters(vhost=self.vhost, heartbeat=0))
        self.channels, self.unsettled, self.published_before_restart = {}, [], set(self.published)

    def channel(self, role="main"):
        """Returns an open channel. Deliveries have their own, so that a failed declaration does not requeue them."""
        if role not in self.channels or self.channels[role].is_closed:
            self.channels[role] = self.connection.channel()
            self.channels[role].confirm_delivery()
        return self.channels[role]

    def apply(self, name, *arguments):
        """Calls a method, and returns its result or the broker's error."""
        try:
            return getattr(self, name)(*arguments)
        except pika.exceptions.ChannelClosedByBroker as error:
            return f"error {error.reply_code}"
        except pika.exceptions.NackError:
            return "nacked"
        except pika.exceptions.UnroutableError:
            return "returned"

    def depth(self, queue, role="main"):
        return self.channel(role).queue_declare(queue, passive=True).method.message_count

    def depths(self):
        return {queue: self.apply("depth", queue) for queue in (*QUEUES, DEAD)}

    def flush(self):
        """Waits for operations that have no response. All quorum queues of a RabbitMQ node share one write-ahead log,
        so a confirm from one of them follows the commands that the others have received."""
        self.depth(DEAD, "deliveries")
        self.depths()
        self.channel().basic_publish("", BARRIER, b"")

    def declare_queue(self, queue, kind, arguments):
        is_exclusive = kind == "exclusive"
        arguments = arguments | {"x-queue-type": "classic" if is_exclusive else kind}
        self.channel().queue_declare(queue, durable=not is_exclusive, exclusive=is_exclusive, arguments=arguments)

    def delete_queue(self, queue):
        return self.channel().queue_delete(queue).method.message_count

    def purge(self, queue):
        return self.channel().queue_purge(queue).method.message_count

    def declare_exchange(self, name, kind, is_durable):
        self.channel().exchange_declare(name, kind, durable=is_durable)

    def delete_exchange(self, name):
        self.channel().exchange_delete(name)

    def bind(self, queue, exchange, key):
        self.channel().queue_bind(queue, exchange, key)

    def unbind(self, queue, exchange, key):
        self.channel().queue_unbind(queue, exchange, key)

    def set_policy(self, name, pattern, priority, definition):
        policy = {"pattern": pattern, "priority": priority, "definition": definition, "apply-to": "queues"}
        return self.broker.request("PUT", f"policies/{self.vhost}/{name}", policy).status_code

    def delete_policy(self, name):
        return self.broker.request("DELETE", f"policies/{self.vhost}/{name}").status_code

    def publish(self, exchange, key, body, properties):
        self.published.add(body.encode())
        properties = pika.BasicProperties(delivery_mode=2, **properties)
        self.channel().basic_publish(exchange, key, body, properties, mandatory=True)

    def get(self, queue, auto_ack):
        method, properties, body = self.channel("deliveries").basic_get(queue, auto_ack)
        if not method:
            return "empty"
        if not auto_ack:
            self.unsettled.append(method.delivery_tag)
        message = {"body": body.decode(), "route": (method.exchange, method.routing_key)}
        message |= {"redelivered": method.redelivered} | vars(properties)
        message |= message.pop("headers") or {}
        if body in self.published_before_restart and (queue, body) not in self.delivered:
            del message["redelivered"]  # Intended difference (7).
        self.delivered.add((queue, body))
        for death in message.get("x-death", ()):
            del death["time"]
        return {key: value for key, value in message.items() if value is not None}

    def drain(self, queue):
        """Removes all ready messages, and returns them sorted by body."""
        return sorted(iter(lambda: self.get(queue, True), "empty"), key=lambda it: (it["body"], source_of(it)))

    def settle(self, outcome, index, is_multiple):
        """Settles the delivery at `index` modulo the number of unsettled ones, and returns its tag."""
        if not self.unsettled:
            return None
        index %= len(self.unsettled)
        channel, tag = self.channel("deliveries"), self.unsettled[index]
        del self.unsettled[0 if is_multiple else index : index + 1]
        if outcome == "ack":
            channel.basic_ack(tag, is_multiple)
        elif is_multiple:
            channel.basic_nack(tag, True, outcome == "requeue")
        else:
            channel.basic_reject(tag, outcome == "requeue")
        return tag

    def close_channel(self):
        # Intended difference (9).
        if shorter := [tag for tag in self.unsettled if len(str(tag)) < len(str(self.unsettled[-1]))]:
            self.settle("requeue", len(shorter) - 1, True)
            self.flush()
        self.channel("deliveries").close()
        self.unsettled = []


def source_of(message):
    return message.get("x-last-death-queue", "")
