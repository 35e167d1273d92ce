"""One client, and the probes and pages of the others."""

import contextlib
import http.client
import json
import socket
import struct
import threading
import time
import urllib.request

from bed import SECRET, Case, eventually
from talk import Talk, request, sized, text
from traffic import Repeated, admin


def probe(talk):
    talk.request("GET", "/health/live")
    return talk.getresponse().read().strip()


class AdminPort(Case):
    def test_who_floods_it_is_turned_away_and_keeps_no_probe_waiting(self):
        node, is_over = self.started({}), threading.Event()

        def flood(_):
            with contextlib.suppress(OSError), socket.create_connection(admin(node).split(":"), 5, ("127.0.0.2", 0)) as talk:
                talk.sendall(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 2000)
                while talk.recv(1 << 20) and not is_over.is_set():
                    pass

        for _ in range(300):
            Repeated(self, flood, 0.1)
        self.addCleanup(is_over.set)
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
        call = json.dumps({"words": ["group", "list"], "login": {"mechanism": "PLAIN", "user": "pat", "password": SECRET}}).encode()
        told = urllib.request.urlopen(urllib.request.Request(f"http://{admin(node)}/console/call", call, {"content-type": "application/json"}))
        self.assertEqual(json.loads(told.readline()), {"code": 0, "said": ""})
