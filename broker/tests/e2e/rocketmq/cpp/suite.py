"""Tests a broker with rocketmq-client-cpp, which the Python package `rocketmq` contains.

../other_clients.py sets the variables, and creates a topic with four queues for each scenario.
"""

import collections
import concurrent.futures
import os
import queue
import time
import traceback

from rocketmq.client import Message, Producer, PullConsumer, PushConsumer, RecvMessage
from rocketmq.ffi import MessageModel, dll

TIMEOUT = 90
Received = collections.namedtuple("Received", "body topic id tags keys region reconsume_times")
# The library can hang while it shuts a client down, so none is ever released.
clients = []


def start(client):
    client.set_namesrv_addr(os.environ["SUITE_NAME_SERVERS"])
    if user := os.environ.get("SUITE_USER"):
        client.set_session_credentials(user, os.environ["SUITE_SECRET"], "LOCAL")
    clients.append(client)
    client.start()
    return client


def message(topic, body, tags="plain"):
    result = Message(topic)
    result.set_body(body)
    result.set_tags(tags)
    return result


def subscribe(name, expression="*", **options):
    """Starts a push consumer that fails the first delivery of the body "flaky". Returns a function that takes messages."""
    consumer, inbox = PushConsumer(name, **options), queue.Queue()

    def listener(_, handle):
        it = RecvMessage(handle)
        inbox.put(Received(it.body.decode(), it.topic, it.id, it.tags, it.keys, it["region"], it.reconsume_times))
        return int(it.body == b"flaky" and not it.reconsume_times)

    # PushConsumer.subscribe loses the result of a listener that fails.
    dll.Subscribe(consumer._handle, name.encode(), expression.encode())
    consumer._register_callback(listener)
    start(consumer)
    return lambda count=1, timeout=TIMEOUT: [inbox.get(timeout=timeout) for _ in range(count)]


def equal(actual, expected):
    assert actual == expected, f"got {actual}, expected {expected}"


def test_send_modes(name, producer):
    compressed = "compressed " * 1000
    producer.send_sync(message(name, compressed))
    producer.send_oneway(message(name, "one-way"))
    # RocketMQ 5.5 stores a batch of this client as one message.
    batch = [] if os.environ.get("ROCKETMQ") else ["batch 1", "batch 2"]
    if batch:
        producer.send_batch([message(name, body) for body in batch])
    take = subscribe(name)
    return lambda: equal(sorted(each.body for each in take(2 + len(batch))), [*batch, compressed, "one-way"])


def test_filter_and_retry(name, producer):
    flaky = message(name, "flaky", "paid")
    flaky.set_keys("order-1")
    flaky.set_property("region", "été")
    producer.send_sync(message(name, "other"))
    first = Received("flaky", name, producer.send_sync(flaky).msg_id, b"paid", b"order-1", "été".encode(), 0)
    take = subscribe(name, "paid || sent")
    return lambda: equal(take(2), [first, first._replace(reconsume_times=1)])


def test_orderly(name, producer):
    bodies = [str(number) for number in range(40)]
    for body in bodies:
        producer.send_orderly(message(name, body), 1)
    take = subscribe(name, orderly=True)
    return lambda: equal([each.body for each in take(40)], bodies)


def test_delay_level(name, producer):
    take, delayed = subscribe(name), message(name, "delayed")
    delayed.set_delay_time_level(2)

    def check():
        sent = time.monotonic()
        producer.send_sync(delayed)
        equal((take()[0].body, time.monotonic() - sent > 4.99), ("delayed", True))

    return check


def test_broadcasting(name, producer):
    take = subscribe(name, message_model=MessageModel.BROADCASTING)

    def check():
        # The consumer starts at the end of each queue, at an unknown time.
        for _ in range(TIMEOUT):
            producer.send_sync(message(name, "news"))
            try:
                return equal(take(timeout=1)[0].body, "news")
            except queue.Empty:
                pass
        raise AssertionError("no message arrived")

    return check


def test_pull_from_new_topic(name, producer):
    for body in "abcdefgh":
        producer.send_sync(message(f"{name}-new", body))
    consumer = start(PullConsumer(name))

    def check():
        # RocketMQ's name server learns of a new topic after the send has returned.
        time.sleep(3)
        equal(b"".join(sorted(each.body for each in consumer.pull(f"{name}-new"))), b"abcdefgh")

    return check


def main():
    """Starts the clients of one scenario after another, and runs the checks that they return concurrently."""
    prefix, pool = os.environ["SUITE_PREFIX"], concurrent.futures.ThreadPoolExecutor(16)
    producer = start(Producer(prefix, timeout=TIMEOUT * 1000))
    scenarios = {name: function for name, function in globals().items() if name.startswith("test_")}
    checks = {name: pool.submit(function(f"{prefix}-{name}", producer)) for name, function in scenarios.items()}
    for name, check in checks.items():
        print(name, repr(check.exception()) if check.exception() else "passed", flush=True)
    return any(check.exception() for check in checks.values())


try:
    os._exit(main())
except Exception:
    traceback.print_exc()
    os._exit(1)
