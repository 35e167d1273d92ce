"""Publishers and consumers that reconnect like those of an application, and record what they see in a History."""

import collections
import itertools
import threading
import time

import pika

from history import ROUTES, Delivery, Message, checksum

# Each publisher sends a burst at this interval, in seconds, while it has room for more unconfirmed messages.
BURST_INTERVAL = 0.2
BURST_MESSAGES = 4
UNCONFIRMED_MAX = 100
PREFETCH = 100


class Client(threading.Thread):
    """Keeps one channel open. Subclasses implement `use(channel)`."""

    def __init__(self, name, parameters, history):
        super().__init__(name=name, daemon=True)
        self.parameters, self.history = parameters, history
        self.connection, self.is_stopping, self.should_reconnect = None, False, False
        self.close_reasons = collections.Counter()

    def run(self):
        while not self.is_stopping:
            self.should_reconnect = False
            self.connection = pika.SelectConnection(self.parameters, self.on_open, self.on_closed, self.on_closed)
            self.connection.ioloop.start()
            self.connection.ioloop.close()
            time.sleep(0.2)

    def on_open(self, connection):
        connection.channel(on_open_callback=self.on_channel)
        self.poll_requests()

    def poll_requests(self):
        if self.is_stopping or self.should_reconnect:
            self.close()
        else:
            self.connection.ioloop.call_later(0.1, self.poll_requests)

    def on_channel(self, channel):
        channel.add_on_close_callback(self.on_channel_closed)
        self.use(channel)

    def on_channel_closed(self, _channel, reason):
        if isinstance(reason, pika.exceptions.ChannelClosedByBroker):
            self.close_reasons[f"channel {reason.reply_code}"] += 1
        self.close()

    def close(self):
        if self.connection.is_open:
            self.connection.close()

    def on_closed(self, connection, reason):
        self.close_reasons[f"{type(reason).__name__} {getattr(reason, 'reply_code', '')}".strip()] += 1
        connection.ioloop.stop()


class Publisher(Client):
    """Sends to all routes in turn. A message that has no confirm when its connection ends is not sent again."""

    def __init__(self, *args):
        super().__init__(*args)
        self.plan, self.unconfirmed, self.is_publishing = enumerate(itertools.cycle(ROUTES), 1), {}, True
        # The time at which the latest confirmed message was sent.
        self.progress = 0

    def use(self, channel):
        self.unconfirmed, self.tags = {}, itertools.count(1)
        channel.confirm_delivery(self.on_confirm, lambda _: self.send_burst(channel))

    def send_burst(self, channel):
        if not (channel.is_open and self.is_publishing):
            return
        for number, route in itertools.islice(self.plan, min(BURST_MESSAGES, UNCONFIRMED_MAX - len(self.unconfirmed))):
            message = Message(self.name, number, route, time.monotonic())
            self.history.messages[message.id] = self.unconfirmed[next(self.tags)] = message
            properties = pika.BasicProperties(message_id=message.id, delivery_mode=2)
            exchange, key = ("copies", "") if route == "fanout" else ("", ROUTES[route][0])
            channel.basic_publish(exchange, key, message.body(), properties)
        self.connection.ioloop.call_later(BURST_INTERVAL, lambda: self.send_burst(channel))

    def on_confirm(self, frame):
        last = frame.method.delivery_tag
        assert last in self.unconfirmed, f"{self.name} did not expect {frame.method}"
        for tag in [tag for tag in self.unconfirmed if tag <= last] if frame.method.multiple else [last]:
            message = self.unconfirmed.pop(tag)
            if isinstance(frame.method, pika.spec.Basic.Ack):
                message.confirmed_at, self.progress = time.monotonic(), message.sent_at
            else:
                message.is_nacked = True


class Consumer(Client):
    """Acknowledges every message, except that it rejects those of the queue "rejected"."""

    def __init__(self, queue, *args):
        super().__init__(*args)
        # `progress` is the time at which the newest delivered message was sent.
        self.queue, self.progress = queue, 0

    def use(self, channel):
        channel.add_on_cancel_callback(self.on_cancel)
        channel.basic_qos(prefetch_count=PREFETCH)
        channel.basic_consume(self.queue, self.on_message)

    def on_cancel(self, _frame):
        self.close_reasons["consumer canceled"] += 1
        self.close()

    def on_message(self, channel, method, properties, body):
        id, now = properties.message_id, time.monotonic()
        self.history.deliveries.append(Delivery(self.queue, self.name, id, checksum(body), method.redelivered, now))
        if message := self.history.messages.get(id):
            self.progress = max(self.progress, message.sent_at)
        if self.queue == "rejected":
            channel.basic_reject(method.delivery_tag, requeue=False)
        else:
            channel.basic_ack(method.delivery_tag)
