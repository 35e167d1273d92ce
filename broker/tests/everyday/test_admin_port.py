"""One client, and the probes and pages of the others."""

import contextlib
import http.client
import json
import socket
import struct
import threading
import time
import urllib.request

from bed import SECRET, Case, command, eventually
from talk import Talk, request, sized, text
from traffic import admin, await_ready


def probe(talk):
    talk.request("GET", "/health/live")
    return talk.getresponse().read().strip()


def listing(password):
    return json.dumps({"words": ["group", "list"], "login": {"mechanism": "PLAIN", "user": "pat", "password": password}}).encode()


class AdminPort(Case):
    def test_who_floods_it_keeps_no_probe_waiting(self):
        self.probe_beside(300, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 2000)

    def test_calls_that_wait_with_a_byte_behind_them_keep_no_probe_waiting(self):
        call = listing("wrong")
        self.probe_beside(600, b"POST /console/call HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%bG" % (len(call), call))

    def probe_beside(self, count, sent):
        node, is_over = self.started({}), threading.Event()

        def flood():
            while not is_over.wait(0.1):
                with contextlib.suppress(OSError), socket.create_connection(admin(node).split(":"), 5, ("127.0.0.2", 0)) as talk:
                    talk.sendall(sent)
                    while talk.recv(1 << 20):
                        pass

        self.addCleanup(is_over.set)
        for _ in range(count):
            threading.Thread(target=flood, daemon=True).start()
        time.sleep(3)
        for _ in range(6):
            # As long as the chart's probe waits.
            self.assertEqual(probe(http.client.HTTPConnection(admin(node), timeout=5)), b"ok")

    def test_idle_connections_give_way_to_another_of_their_address(self):
        node = self.started({})
        kept = [http.client.HTTPConnection(admin(node), timeout=30) for _ in range(65)]
        self.assertEqual({probe(talk) for talk in kept}, {b"ok"})

    def test_groups_are_listed_whatever_their_members_assign_to_themselves(self):
        node, one = self.started({"group.initial.rebalance.delay.ms": 0}), struct.pack(">i", 1)
        made_up = bytes(2) + one + text("t") + struct.pack(">2000002i", 2_000_000, *range(2_000_000), -1)
        for group in map(text, "ab"):
            talk, told = Talk(node, "PLAINTEXT"), []
            join = request(11, 0, group + struct.pack(">i", 600_000) + text("") + text("consumer") + one + text("range") + sized(bytes(10)))
            talk.exchange(request(10, 0, group))
            eventually(lambda: told.append(talk.exchange(join)) or told[-1][4:6] == bytes(2))
            generation, member = told[-1][6:10], told[-1][17 : 19 + told[-1][18]]
            self.assertEqual(talk.exchange(request(14, 0, group + generation + member + one + member + sized(made_up)))[4:6], bytes(2))
        told = urllib.request.urlopen(urllib.request.Request(f"http://{admin(node)}/console/call", listing(SECRET), {"content-type": "application/json"}))
        self.assertEqual(json.loads(told.readline()), {"code": 0, "said": ""})

    def test_a_node_that_waits_for_its_cluster_says_so(self):
        first, second, _ = nodes = self.three({"cores": 1}, {})
        await_ready(nodes)
        first.broker.wipe()
        first.broker.spawn()
        eventually(lambda: "waits for its place" in command("health", "--ready", "-a", admin(first))[1])
        self.assertEqual(command("health", "-a", admin(first))[0], 0)
        self.assertIn(b"\ncorelane_ready 0\n", urllib.request.urlopen(f"http://{admin(first)}/metrics").read())
        eventually(lambda: command("cluster", "replace", 1, "-s", second.at("PLAINTEXT"))[0] == 0)
        await_ready([first])
