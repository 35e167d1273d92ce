"""Failing nodes, stalled clients and shutdown."""

import concurrent.futures
import pathlib
import re
import threading
import time

from testkit.cases import slow

from proxy import Proxy, ProxyTest, json_lines, records, values


class Failover(ProxyTest):
    nodes = 3

    def test_clients_see_no_error_loss_or_duplicate(self):
        topic, done, acknowledged, received = self.topic(6), threading.Event(), [], []

        def produce():
            while not done.wait(0.02):
                names = [self.unique() for _ in range(12)]
                result = self.post(f"{topic}?format=json", json_lines({"key": name, "value": ""} for name in names))
                acknowledged.extend((at["partition"], at["offset"], name) for at, name in zip(result["offsets"], names))

        def consume():
            cursor = ""
            while True:
                is_last = all(producer.done() for producer in producers)
                response = self.proxy.request("GET", f"/topics/{topic}/records?timeout=1s&cursor={cursor}")
                self.assertTrue(response.ok, response.text)
                received.extend((each["partition"], each["offset"], each["key"]) for each in records(response))
                cursor = response.headers["Corelane-Cursor"]
                if is_last and response.status_code == 204:
                    return

        def await_progress():
            goal = len(acknowledged) + 200
            self.eventually(lambda: len(received) > goal or any(task.done() for task in tasks), timeout=90)

        with concurrent.futures.ThreadPoolExecutor() as pool:
            producers = [pool.submit(produce) for _ in range(2)]
            tasks = [*producers, pool.submit(consume)]
            first, second, third = self.broker.nodes
            try:
                for fault in first.kill, second.pause, third.stop:
                    await_progress()
                    fault()
                    await_progress()
                    self.broker.start()
            finally:
                done.set()
        for task in tasks:
            task.result()
        self.assertEqual(sorted(received), sorted(acknowledged))


class Standalone(ProxyTest):
    secure, nodes = False, 1
    settings = {"auto.create.topics.enable": "false"}

    def test_request_outlasts_a_broker_restart(self):
        self.post(topic := self.topic(), "before")
        self.broker.nodes[0].kill()
        self.expect(503, "GET", "/health/ready")
        self.expect(200, "GET", "/health/live")
        with concurrent.futures.ThreadPoolExecutor() as pool:
            request = pool.submit(self.post, topic, "during")
            self.broker.start()
            request.result()
        self.assertEqual(values(self.get(topic)), ["before", "during"])

    def test_deleted_and_recreated_topic(self):
        self.post(topic := self.topic(), "old")
        self.broker.cli("topic", "delete", topic)
        self.assertIn("topic create", self.post(topic, "lost", 404)["message"])
        self.broker.cli("topic", "create", topic)
        self.post(topic, "new")
        self.assertEqual(values(self.get(topic)), ["new"])

    def test_records_that_a_memory_topic_lost_are_reported(self):
        topic = self.topic(1, "--config", "durability=memory")
        self.post(f"{topic}?format=lines", "read\nlost")
        cursor = self.get(topic, limit=1).headers["Corelane-Cursor"]
        self.broker.nodes[0].restart()
        self.post(topic, "new")
        response = self.get(topic, cursor=cursor)
        self.assertEqual(values(response), ["new"])
        self.assertIn("Corelane-Skipped", response.headers)

    def test_sigterm_completes_long_polls(self):
        topic, proxy = self.topic(), Proxy(self.broker)
        poll = proxy.send_raw(f"GET /topics/{topic}/records?timeout=60s HTTP/1.1\r\n\r\n".encode())
        proxy.request("GET", "/health/ready")
        proxy.stop()
        self.assertIn(b" 204 ", poll.recv(100))

    @slow
    def test_many_long_polls_all_get_the_record(self):
        request = f"GET /topics/{(topic := self.topic())}/records?timeout=60s HTTP/1.1\r\n\r\n".encode()
        polls = [self.proxy.send_raw(request) for _ in range(500)]
        time.sleep(2)
        self.post(topic, "wake up")
        for poll in polls:
            with poll:
                self.assertIn(b"wake up", poll.recv(4096))

    @slow
    def test_stalled_clients_cost_bounded_memory(self):
        topic, silent = self.topic(), self.proxy.send_raw(b"GET / HT")
        upload = f"POST /topics/{topic} HTTP/1.1\r\nContent-Length: {8 << 20}\r\n\r\n".encode() + bytes(7 << 20)
        stalled = [self.proxy.send_raw(upload) for _ in range(80)]
        self.assertGreater(self.proxy.metric("buffered_bytes"), 200 << 20)
        self.post(topic, "small")
        self.assertEqual(values(self.get(topic)), ["small"])
        status = pathlib.Path(f"/proc/{self.proxy.process.pid}/status").read_text()
        self.assertLess(int(re.search(r"VmHWM:\s+(\d+)", status)[1]), 400 << 10)
        for connection in stalled:
            connection.close()
        self.eventually(lambda: self.proxy.metric("buffered_bytes") == 0)
        self.assertEqual(silent.recv(1), b"")
