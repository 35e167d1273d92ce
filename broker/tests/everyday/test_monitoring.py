"""deploy/monitoring in a real Prometheus, with brokers to which all happens that it warns of. Only its waits are shortened."""

import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import threading
import time
import urllib.parse
import urllib.request

from bed import WORK, Case, command, eventually, file, free_port, openssl
from traffic import admin, await_ready, leave_open, run, small_disk, transactional, values

FOLDER = pathlib.Path("../../../deploy/monitoring")
RULES = (FOLDER / "alerts.yml").read_text()


class Monitoring(Case):
    def watch(self, nodes):
        self.prometheus = f"127.0.0.1:{free_port()}"
        file("alerts.yml", re.sub(r"for: \w+", "for: 0s", RULES))
        settings = (FOLDER / "prometheus.yml").read_text().replace("15s", "500ms").replace('["127.0.0.1:9644"]', json.dumps(list(map(admin, nodes))))
        words = ["--config.file", file("prometheus.yml", settings), "--storage.tsdb.path", WORK / "series", "--web.listen-address", self.prometheus]
        server = subprocess.Popen(["prometheus", *words], stderr=subprocess.DEVNULL)
        self.addCleanup(lambda: (server.kill(), server.wait()))
        eventually(lambda: len(self.query("corelane_ready == 1")) == len(nodes))

    def query(self, text):
        try:
            return json.load(urllib.request.urlopen(f"http://{self.prometheus}/api/v1/query?query={urllib.parse.quote(text)}"))["data"]["result"]
        except OSError:
            return []

    def fired(self):
        return {each["metric"]["alertname"].removeprefix("Corelane") for each in self.query('max_over_time(ALERTS{alertstate="firing"}[1h])')}

    def await_alerts(self, *names):
        with contextlib.suppress(AssertionError):
            eventually(lambda: self.fired() >= set(names))
        self.assertEqual(set(names) - self.fired(), set())

    def test_each_alert_fires_and_each_panel_has_something_to_show(self):
        disk, pem = small_disk(self), WORK / "expiring.pem"
        shutil.copy(WORK / "broker.pem", pem)
        alone = self.started({"log.dirs": disk / "data", "commit.log.bytes": 32 << 20, "cores": 1, "ssl.keystore.location": pem})
        nodes = self.three({"cores": 1}, {})
        await_ready(nodes)
        self.watch([alone, *nodes])
        # These the machine of the test may cause by itself.
        self.assertLessEqual(self.fired(), {"DiskFilling", "DiskSlow", "Down", "NodeFenced"})

        values(nodes[0], "topic create wide -p 3")
        values(nodes[0], "topic create single -p 3 -r 1")
        values(nodes[0], "group reset g -t wide --to 0 -y")
        eventually(lambda: self.query("corelane_group_lag_records == 0"))
        values(nodes[0], "produce wide -k :", "".join(f"{key}:x\n" for key in range(2000)))
        leave_open(transactional(nodes[0], "late", 3000), "single", "x")
        file(pem.name, openssl("req", "-x509", "-key", "broker.key", "-days", 3, "-subj", "/CN=x").decode() + (WORK / "broker.key").read_text())
        values(alone, "produce t", "a")
        run("fsfreeze", "--freeze", disk)
        threading.Timer(2, run, ["fsfreeze", "--unfreeze", disk]).start()
        values(alone, "produce t", "b")
        self.await_alerts("GroupFallsBehind", "TransactionsTimeOut", "CertificateExpires", "DiskSlow")
        eventually(lambda: self.query('corelane_group_lag_records{group="g",topic="wide"} == 2000'))
        self.assertIn("node of a cluster", command("backup", "create", "none", "--data", nodes[0].broker.data)[1])
        for panel in json.loads((FOLDER / "dashboard.json").read_text())["panels"]:
            for target in panel["targets"]:
                self.assertTrue(self.query(target["expr"].replace("$job", "corelane").replace("$instance", ".*").replace("$__rate_interval", "5m")), target)

        nodes[2].broker.stop()
        while "Restarts" not in self.fired():
            self.assertLess(alone.said().count("is ready"), 20)
            alone.broker.stop()
            for segment in disk.glob("data/topics/t-0*/*.log"):
                segment.unlink()
            alone.broker.spawn()
            time.sleep(1.5)
        run("fallocate", "-l", str(shutil.disk_usage(disk).free - (20 << 20)), disk / "filler")
        self.await_alerts(*re.findall(r"alert: Corelane(\w+)", RULES))
        eventually(lambda: self.query(f'ALERTS{{alertname="CorelaneDiskFilling",instance="{admin(alone)}"}}'))

    def test_promtool_takes_the_page_with_the_largest_lags_whatever_groups_are_called(self):
        node = self.started({"metrics.lag.series.max": 2})
        values(node, "topic create t -p 300")
        for partition in (0, 299):
            values(node, f"produce t -p {partition}", "a\nb\nc\n")
        for group, place in (('a"\\\nb', "-3"), ("small", "-1"), ("next", "-2"), ("x" * 300, "-3")):
            node.do("group", "reset", group, "-t", "t", "--to", place, "-y")
        eventually(lambda: (node.metric("corelane_group_lags_left_out"), node.metric("corelane_group_lag_records")) == (2, 10))
        page = urllib.request.urlopen(f"http://{admin(node)}/metrics").read()
        done = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True)
        self.assertEqual((done.returncode, done.stderr), (0, b""))
