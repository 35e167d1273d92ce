"""The Python clients of faults.py. A body is "STREAM NUMBER [ATTEMPT]".

Proton publishes to "orders", from which Workload.java relays to "invoices", and consumes those.
"""

import contextlib
import itertools
import os
import sys
import threading
import time
import traceback

import proton
import rabbitmq_amqp_python_client as rabbit
from proton.utils import BlockingConnection
from rabbitmq_amqp_python_client.qpid import proton as bundled_proton

from testkit.amqp10 import Connection, Ended, selector, source
from testkit.environment import log

PORT, USER, PASSWORD = sys.argv[1:]
# Qpid JMS waits this long for the response to a drain. No operation may take longer.
RESPONSE_SECONDS = 60
finishing = threading.Event()


def event(kind, body):
    os.write(1, f"event {kind} {body}\n".encode())


def keep_running(function, *arguments, tolerate=(proton.ProtonException, Ended, OSError)):
    """Calls a function in a thread until it returns. A timeout or an unexpected exception ends the program."""

    def run():
        while True:
            try:
                return function(*arguments)
            except Exception as error:
                if isinstance(error, (TimeoutError, proton.Timeout, bundled_proton.Timeout)) or not isinstance(error, tolerate):
                    traceback.print_exc()
                    os._exit(1)
                log(f"{function.__name__}{arguments}: {error!r}")
                time.sleep(0.3)

    threading.Thread(target=run).start()


def connect():
    options = {"user": USER, "password": PASSWORD, "allowed_mechs": "PLAIN"}
    return contextlib.closing(BlockingConnection(f"127.0.0.1:{PORT}", RESPONSE_SECONDS, **options))


def publish(address, streams, numbers):
    with connect() as connection:
        sender = connection.create_sender(address)
        while not finishing.wait(0.1):
            pending, started_at = {}, time.monotonic()
            for number in itertools.islice(numbers, 4):
                event("sent", body := f"{streams[number % len(streams)]} {number}")
                pending[body] = sender.link.send(proton.Message(body, durable=True, properties={"parity": number % 2}))
            for body, delivery in pending.items():
                connection.wait(lambda delivery=delivery: delivery.settled)
                if delivery.remote_state == proton.Delivery.ACCEPTED:
                    event("acknowledged", body)
                delivery.settle()
            # The consumers must keep up on a slow machine too.
            time.sleep(min(3 * (time.monotonic() - started_at), 3))


def consume(address):
    with connect() as connection:
        receiver = connection.create_receiver(address, credit=20)
        while True:
            event("consumed", receiver.receive(timeout=None).body)
            receiver.accept()


def drain(address, parity):
    """Pulls with the client that detects a transfer beyond its credit."""
    with (connection := Connection(int(PORT))).socket:
        connection.socket.settimeout(RESPONSE_SECONDS)
        session = connection.login(USER, PASSWORD).open().session()
        receiver = session.receiver(source(address, filter=selector(f"parity = {parity}")))
        while True:
            for delivery in receiver.drain(10):
                event("consumed" if delivery.headers["parity"] == parity else "not-selected", delivery.body)
                delivery.settle()
            time.sleep(0.05)


class RabbitMqHandler(rabbit.AMQPMessagingHandler):
    def on_amqp_message(self, received):
        event("consumed", bytes(received.message.body).decode())
        self.delivery_context.accept(received)


def use_rabbitmq_client(stream, numbers):
    """Publishes and consumes with RabbitMQ's client, whose own recovery does not cover a broken socket."""
    uri = rabbit.AmqpUri("amqp", "127.0.0.1", int(PORT), USER, PASSWORD).to_uri()
    (connection := rabbit.Connection(uri, recovery_configuration=rabbit.RecoveryConfiguration(False))).dial()
    connection.consumer(f"/queues/{stream}", RabbitMqHandler())
    publisher = connection.publisher(f"/queues/{stream}")
    while not finishing.wait(0.1):
        event("sent", body := f"{stream} {next(numbers)}")
        with contextlib.suppress(rabbit.AmqpMessageRejectedException):
            if publisher.publish(rabbit.Message(body.encode())).remote_state == rabbit.OutcomeState.ACCEPTED:
                event("acknowledged", body)
    # Consumers run only during a call.
    while connection.management().queue_info(stream):
        time.sleep(0.1)


def main():
    keep_running(use_rabbitmq_client, "rabbitmq-python", itertools.count(), tolerate=bundled_proton.ProtonException)
    keep_running(publish, "/queues/proton", ["proton"], itertools.count())
    keep_running(consume, "/queues/proton")
    keep_running(publish, "orders", ["even", "odd"], itertools.count())
    keep_running(consume, "invoices")
    keep_running(publish, "/queues/drained", ["drained"], itertools.count())
    for parity in 0, 1:
        keep_running(drain, "/queues/drained", parity)
    sys.stdin.read()
    finishing.set()


if __name__ == "__main__":
    main()
