"""Runs deploy/monitoring in a real Prometheus and provokes every alert. Only the time intervals are
shortened.
"""

import contextlib
import json
import re
import shutil
import subprocess
import tempfile
import threading
import time
import urllib.parse
import urllib.request

import pika

from testkit import remoting
from testkit.certificates import openssl
from testkit.cluster import Cluster
from testkit.disks import small_disk
from testkit.environment import ROOT, WORK
from testkit.ports import free_port
from testkit.security import NODE_PORTS, PROTOCOLS, SECRET, BrokerTestCase, Node, eventually, run_cli, write_file

from helpers import await_ready, cli_json_lines, leave_open, run, settle, share_consumer, transactional

MONITORING_DIR = ROOT / "deploy/monitoring"
RULES = (MONITORING_DIR / "alerts.yml").read_text()


class Monitoring(BrokerTestCase):
    def start_prometheus(self, nodes, other=None):
        self.prometheus = f"127.0.0.1:{free_port()}"
        write_file("alerts.yml", re.sub(r"for: \w+", "for: 0s", RULES))
        settings = (
            (MONITORING_DIR / "prometheus.yml")
            .read_text()
            .replace("15s", "500ms")
            .replace('["127.0.0.1:9644"]', json.dumps([node.admin_address for node in nodes[1:]]))
        )
        # The first node is a cluster of its own, so it needs its own job.
        settings += f"  - job_name: corelane-standalone\n    static_configs: [targets: ['{nodes[0].admin_address}']]\n"
        if other:
            settings += f"  - job_name: corelane-other\n    static_configs: [targets: ['{other.admin_address}']]\n"
        args = [
            "--config.file",
            write_file("prometheus.yml", settings),
            "--storage.tsdb.path",
            tempfile.mkdtemp(dir=WORK),  # The series of an earlier test must not match any query.
            "--web.listen-address",
            self.prometheus,
        ]
        server = subprocess.Popen(["prometheus", *args], stderr=subprocess.DEVNULL)
        self.addCleanup(lambda: (server.kill(), server.wait()))
        eventually(lambda: len(self.query("corelane_ready == 1")) == len(nodes) + bool(other))

    def query(self, text):
        try:
            return json.load(
                urllib.request.urlopen(f"http://{self.prometheus}/api/v1/query?query={urllib.parse.quote(text)}")
            )["data"]["result"]
        except OSError:
            return []

    def fired(self):
        return {
            item["metric"]["alertname"].removeprefix("Corelane")
            for item in self.query('max_over_time(ALERTS{alertstate="firing"}[1h])')
        }

    def await_alerts(self, *names):
        with contextlib.suppress(AssertionError):
            eventually(lambda: self.fired() >= set(names))
        self.assertEqual(set(names) - self.fired(), set())

    def assert_panels_have_data(self, job, amqp):
        """Checks either the AMQP panels of the dashboard or all others."""
        entries = json.loads((MONITORING_DIR / "dashboard.json").read_text())["panels"]
        panels = [panel for entry in entries for panel in entry.get("panels", [entry])]
        self.assertEqual([panel["title"] for panel in panels if not panel.get("description")], [])
        targets = [target for panel in panels if ("AMQP" in panel["title"]) == amqp for target in panel["targets"]]
        self.assertTrue(targets)
        for target in targets:
            text = target["expr"].replace("$job", job).replace("$instance", ".*").replace("$__rate_interval", "5m")
            # A cluster without backups has no such age.
            self.assertTrue(self.query(text) or "backup_last_success" in text, target)

    def provoke_queue_alerts(self, node):
        """Causes one problem in each of several queues, and checks that every alert names the right ones."""
        queues = {
            "healthy": "",
            "idle": "",
            "failing": "--dead-letter-topic dlq.failing",
            "stuck": "--config errors.deadletterqueue.topic.name=dlq.missing",
            "careless": "--dead-letter-topic=",
            "trimmed": "",
            "slow": "--lock-duration 1s --delivery-limit 1000",
            "keyed": "--ordering key --backoff 1h",
        }
        for name, options in queues.items():
            cli_json_lines(node, f"topic create {name} -p 1")
            cli_json_lines(node, f"queue create {name} -t {name} {options}")
        eventually(lambda: len(self.query("corelane_queue_ready_records == 0")) == len(queues))
        two_hours_old = {"value": "x", "timestamp": int(time.time() - 7200) * 1000}
        cli_json_lines(node, "produce idle --json-lines", json.dumps(two_hours_old))
        for name in ("healthy", "failing", "stuck", "careless"):
            cli_json_lines(node, f"produce {name}", "x")
            settle(node, name, name, 1, "ACCEPT" if name == "healthy" else "REJECT")
        cli_json_lines(node, "produce slow", "x")
        with share_consumer(node, "slow", "slow") as consumer:
            eventually(lambda: consumer.poll(0.2))
            eventually(lambda: self.query('corelane_queue_lock_expired_records_total{group="slow"} > 0'))
        settle(node, "slow", "slow", 1, "ACCEPT")
        cli_json_lines(node, "produce trimmed", "x")
        cli_json_lines(node, "topic trim trimmed --before end -y")
        # The blocked records also take 6.4 MB of queue memory.
        cli_json_lines(node, "produce keyed -K :", "hot:x\n" * 100_001)
        settle(node, "keyed", "keyed", 1, "RELEASE")
        expected = {
            ("QueueBacklogOld", "idle"),
            ("DeadLetterRateHigh", "failing"),
            ("DeadLettersWaiting", "stuck"),
            ("QueueDiscardsRecords", "careless"),
            ("QueueLosesRecords", "trimmed"),
            ("QueueLocksExpire", "slow"),
            ("QueueBlockedByKey", "keyed"),
            ("QueueMemoryHigh", None),
        }

        def firing():
            alerts = [item["metric"] for item in self.query('ALERTS{alertname=~"Corelane(Queue|DeadLetter).*"}')]
            return {(labels["alertname"].removeprefix("Corelane"), labels.get("group")) for labels in alerts}

        with contextlib.suppress(AssertionError):
            eventually(lambda: firing() == expected)
        self.assertEqual(firing(), expected)

    def provoke_namespace_alerts(self, node):
        cli_json_lines(node, "namespace create acme --partitions 10 --storage 1kB")
        cli_json_lines(node, "produce acme.orders", "x" * 2000)
        self.await_alerts("NamespaceNearQuota", "NamespaceFull")

    def prepare_timer_alerts(self, node, standalone):
        """Leaves a half message undecided, has one parked, and pins 6% of the standalone node's disk."""
        for name in ("punctual", "undecided"):
            cli_json_lines(node, f"topic create {name} -p 1 -c delay.enable=true")
        cli_json_lines(node, "topic create late -p 1 -r 3 -c delay.enable=true -c min.insync.replicas=3")
        cli_json_lines(node, "produce punctual --delay 1s", "x")
        cli_json_lines(node, "produce punctual --delay 1d", "x")
        cli_json_lines(node, "produce undecided --half nobody", "x")
        cli_json_lines(standalone, "topic create parked -p 1 -c delay.enable=true -c half.check.interval.ms=1")
        cli_json_lines(standalone, "produce parked --half shop", "x")
        cli_json_lines(standalone, "topic create pinned -p 1 -c delay.enable=true -c retention.ms=1s")
        cli_json_lines(standalone, "produce pinned --delay 1d", "x")
        cli_json_lines(standalone, "produce pinned", ("x" * 100_000 + "\n") * 240)

    def test_every_alert_fires_and_every_dashboard_panel_has_data(self):
        disk, pem = small_disk(self), WORK / "expiring.pem"
        shutil.copy(WORK / "broker.pem", pem)
        standalone = self.start_node(
            {"log.dirs": disk / "data", "commit.log.bytes": 32 << 20, "cores": 1, "ssl.keystore.location": pem}
        )
        nodes = self.spawn_cluster({"cores": 1, "queues.bytes": 7_500_000}, {"delete.topic.enable": "false"})
        await_ready(nodes)
        two_disks = self.start_node({"log.dirs": f"{WORK}/first-disk,{WORK}/second-disk"})
        self.start_prometheus([standalone, *nodes], other=two_disks)
        # The state of the test machine alone can trigger these alerts, besides those for the drift.
        self.assertLessEqual(
            self.fired() - {"ConfigDrift", "ClusterDegraded"}, {"DiskFilling", "DiskSlow", "Down", "NodeFenced"}
        )

        cli_json_lines(nodes[0], "config set attention.after.ms=3000")
        cli_json_lines(nodes[0], "topic create wide -p 3")
        cli_json_lines(nodes[0], "topic create single -p 3 -r 1")
        cli_json_lines(nodes[0], "group reset g --force -t wide --to 0 -y")
        eventually(lambda: self.query("corelane_group_lag_records == 0"))
        # A rate needs a sample from before the records.
        eventually(lambda: self.query('corelane_topic_appended_records_total{topic="wide"} == 0'))
        cli_json_lines(nodes[0], "produce wide -K :", "".join(f"{key}:x\n" for key in range(2000)))
        leave_open(transactional(nodes[0], "late", 3000), "single", "x")
        write_file(
            pem.name,
            openssl("req", "-x509", "-key", "broker.key", "-days", 3, "-subj", "/CN=x").decode()
            + (WORK / "broker.key").read_text(),
        )
        cli_json_lines(standalone, "produce t", "a")
        run("fsfreeze", "--freeze", disk)
        threading.Timer(2, run, ["fsfreeze", "--unfreeze", disk]).start()
        cli_json_lines(standalone, "produce t", "b")
        self.await_alerts("NeedsAttention", "TransactionsTimeOut", "CertificateExpires", "DiskSlow")
        # Any earlier, these writes would push the one slow commit out of the 99th percentile.
        self.prepare_timer_alerts(nodes[0], standalone)
        self.provoke_namespace_alerts(nodes[0])
        eventually(lambda: self.query('corelane_group_lag_records{group="g",topic="wide"} == 2000'))
        labels = 'alertname="CorelaneNeedsAttention",symptom="no-consumers",kind="group",name="g"'
        eventually(lambda: self.query(f"ALERTS{{{labels}}}"))
        self.assertIn(
            "not supported on cluster nodes", run_cli("backup", "create", "none", "--data", nodes[0].broker.data)[1]
        )
        eventually(lambda: self.query('rate(corelane_topic_appended_records_total{topic="wide"}[5m]) > 0'))
        self.provoke_queue_alerts(nodes[0])
        eventually(lambda: self.query('ALERTS{alertname="CorelaneNeedsAttention",kind="share-group",name="idle"}'))
        self.assert_panels_have_data("corelane", amqp=False)

        cli_json_lines(two_disks, "topic create unsynced -p 1 -c durability=async")
        cli_json_lines(two_disks, "produce unsynced", "x")
        two_disks.broker.kill()
        two_disks.broker.start()
        self.await_alerts("AsyncUncleanStop")

        # An unclean election loses the records that the second node missed.
        cli_json_lines(nodes[0], "topic create pair -p 3 -r 2 --config min.insync.replicas=1")
        nodes[1].broker.stop()
        for partition in range(3):
            cli_json_lines(nodes[0], f"produce pair -p {partition}", "x")
        nodes[0].broker.stop()
        nodes[1].broker.spawn()
        await_ready(nodes[1:])
        elect = ["cluster", "elect-unclean", "--yes", "-s", nodes[1].address("PLAINTEXT")]
        eventually(lambda: re.search("elected a leader for [1-9]", run_cli(*elect)[1]))
        nodes[0].broker.spawn()
        self.await_alerts("CommittedRecordsTruncated")

        # The record becomes due while its partition has too few replicas.
        cli_json_lines(nodes[1], "produce late --delay 15s", "x")
        nodes[2].broker.stop()
        cli_json_lines(standalone, "config set log.scrubber.interval.ms=1000")
        standalone.broker.stop()
        for segment in disk.glob("data/topics/t-0*/*.log"):
            segment.write_bytes(bytes(segment.stat().st_size))
        standalone.broker.spawn()
        self.await_alerts("CorruptionFound")
        while "Restarts" not in self.fired():
            self.assertLess(standalone.log_text().count("is ready"), 20)
            standalone.broker.stop()
            for segment in disk.glob("data/topics/t-0*/*.log"):
                segment.unlink()
            standalone.broker.spawn()
            time.sleep(1.5)
        run("fallocate", "-l", str(shutil.disk_usage(disk).free - (20 << 20)), disk / "filler")
        (WORK / "second-disk").rename(WORK / "detached-disk")
        in_other_tests = "Backup|Link|Mirror|Tier|Amqp|Jms|Selector|Mqtt|Subscriptions|Rocket|Forward|Traffic"
        self.await_alerts(*re.findall(rf"alert: Corelane(?!{in_other_tests})(\w+)", RULES))
        timer_alerts = self.query('max_over_time(ALERTS{alertname=~"Corelane(Timers.*|Half.*Undecided)"}[1h])')
        self.assertEqual(
            {(item["metric"]["alertname"].removeprefix("Corelane"), item["metric"]["topic"]) for item in timer_alerts},
            {("TimersLate", "late"), ("TimersBlockRetention", "pinned"), ("HalfMessagesUndecided", "undecided")},
        )
        eventually(
            lambda: self.query(f'ALERTS{{alertname="CorelaneDiskFilling",instance="{standalone.admin_address}"}}')
        )

    def test_traffic_alert_fires_for_steady_traffic_that_stops_but_not_for_a_batch_job(self):
        minutes = {"mqtt": "0+9x420 3780x30", "amqp": "0x360 0+9x60 540x30", "kafka": "0+9x450", "stomp": "0x450"}
        series = [
            {"series": f'corelane_protocol_bytes_total{{protocol="{name}",direction="in"}}', "values": values}
            for name, values in minutes.items()
        ]
        check = {
            "expr": 'count by (protocol) (ALERTS{alertname="CorelaneTrafficStopped",alertstate="firing"})',
            "eval_time": "445m",
            "exp_samples": [{"labels": '{protocol="mqtt"}', "value": 1}],
        }
        self.check_rules(series, check)

    def test_jms_alerts_fire_only_while_their_counters_grow(self):
        for alert, metric in {
            "JmsCommitsInDoubt": "amqp10_commits_in_doubt",
            "JmsReceivesTimeOut": "amqp10_drain_timeouts",
            "SelectorStalled": "amqp_stalled_searches",
        }.items():
            jobs = {"failing": "0+1x30", "recovered": "5x30"}
            series = [{"series": f'corelane_{metric}_total{{job="{job}"}}', "values": it} for job, it in jobs.items()]
            firing = f'count by (job) (ALERTS{{alertname="Corelane{alert}",alertstate="firing"}})'
            expected = [{"labels": '{job="failing"}', "value": 1}]
            self.check_rules(series, {"expr": firing, "eval_time": "25m", "exp_samples": expected})

    def check_rules(self, series, check):
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
        document = {"rule_files": [str(MONITORING_DIR / "alerts.yml")], "evaluation_interval": "5m", "tests": [test]}
        run("promtool", "test", "rules", write_file("rules-test.yml", json.dumps(document)))

    def test_every_rocketmq_alert_fires(self):
        cluster = Cluster(1, secure=False, protocols=("ROCKETMQ",))
        self.addCleanup(cluster.destroy)
        (node,) = cluster.start().nodes
        node.admin_address = node.settings["admin.listener"]
        self.start_prometheus([node])
        with contextlib.closing(remoting.Client(node.rocketmq_port)) as client:
            client.send("orders").ok()
            (message,) = client.receive("billing", "orders")
            eventually(lambda: self.query("sum(corelane_rocketmq_requests_total) > 1"))
            self.assertEqual([name for name in self.fired() if "RocketMq" in name], [])
            client.send_back("billing", message, level=-1).ok()
            client.send("orders", queue=99, one_way=True)
            self.await_alerts(*re.findall(r"alert: Corelane(RocketMq\w+)", RULES))

    def test_every_link_alert_fires(self):
        source, target = (self.start_node({"cores": 1, "link.sync.interval.ms": 200}) for _ in range(2))
        self.start_prometheus([target])
        for topic in ("paused", "deleted", "promoted"):
            cli_json_lines(source, f"produce {topic}", "x")
        cli_json_lines(target, f"link create old --from {source.address('PLAINTEXT')} --prefix old.")
        cli_json_lines(target, "link promote old --topics promoted")
        cli_json_lines(target, "link pause old --topics paused")
        self.assertFalse(self.fired() & {"LinkBehind", "MirrorStopped", "LinkSourceWritten"})
        cli_json_lines(source, "produce paused", "x\n" * 2000)
        cli_json_lines(source, "produce promoted", "x")
        cli_json_lines(source, "topic delete deleted")
        self.await_alerts("LinkBehind", "MirrorStopped", "LinkSourceWritten")
        eventually(lambda: self.query("corelane_links_failing == 0"))
        source.broker.stop()
        eventually(lambda: self.query('ALERTS{alertname="CorelaneLinkFailing"}'))

    def test_every_amqp_alert_fires_and_every_amqp_panel_has_data(self):
        disk, port = small_disk(self), free_port(NODE_PORTS)
        listeners = ",".join(f"{name or 'AMQP'}://127.0.0.1:{port + step}" for step, name in enumerate(PROTOCOLS))
        settings = {"listeners": listeners, "advertised.listeners": None, "super.users": "User:ann", "cores": 1}
        node = Node(settings | {"log.dirs": disk / "data", "commit.log.bytes": 32 << 20}, port)
        self.addCleanup(node.destroy)
        self.start_prometheus([node.start()])
        channel = pika.BlockingConnection(pika.URLParameters(f"amqp://ann:{SECRET}@127.0.0.1:{port + 1}")).channel()
        channel.confirm_delivery()
        cli_json_lines(node, "config set attention.after.ms=3000")
        cli_json_lines(node, "topic create events -p 1")
        queues = {
            "healthy": {},
            "idle": {},
            "held": {},
            "overtaken": {"x-source": "events"},
            "stream": {"x-queue-type": "stream"},
            "full": {"x-max-length": 0, "x-overflow": "reject-publish"},
            "stuck": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "full"},
        }
        channel.basic_publish("amq.direct", "unbound", b"x")
        eventually(lambda: self.query('corelane_resource_discarded_messages_total{exchange="amq.direct"}'))
        channel.basic_publish("amq.direct", "unbound", b"x")
        for name, arguments in queues.items():
            channel.queue_declare(name, durable=True, arguments=arguments)
        eventually(lambda: len(self.query("corelane_amqp_queue_ready_messages == 0")) == len(queues))
        for name in ("healthy", "healthy", "healthy", "idle", "held", "stream", "stuck"):
            channel.basic_publish("", name, b"x")
        self.assertRaises(pika.exceptions.NackError, channel.basic_publish, "", "full", b"x")
        channel.basic_ack(channel.basic_get("healthy")[0].delivery_tag)
        channel.basic_get("healthy")
        channel.basic_get("held")
        cli_json_lines(node, "produce events", "x")
        cli_json_lines(node, "topic trim events --before end -y")
        channel.basic_reject(channel.basic_get("stuck")[0].delivery_tag, requeue=False)
        eventually(lambda: self.query("corelane_amqp_queue_dead_letter_waiting_messages == 1"))
        run("fallocate", "-l", str(shutil.disk_usage(disk).free - (20 << 20)), disk / "filler")
        eventually(lambda: self.query("corelane_ready == 0"))
        channel.connection.channel().basic_publish("", "idle", b"x")
        expected = {
            ("PublishersBlocked", None),
            ("PublishesNacked", None),
            ("MessagesUnroutable", None),
            ("QueueLosesMessages", "overtaken"),
            ("DeadLettersWaiting", "stuck"),
        }
        self.assertEqual({name for name, _ in expected}, set(re.findall(r"alert: CorelaneAmqp(\w+)", RULES)))

        def firing():
            alerts = [item["metric"] for item in self.query('ALERTS{alertname=~"CorelaneAmqp.*"}')]
            return {(labels["alertname"].removeprefix("CorelaneAmqp"), labels.get("queue")) for labels in alerts}

        with contextlib.suppress(AssertionError):
            eventually(lambda: firing() == expected)
        self.assertEqual(firing(), expected)
        for symptom, queue in ("no-consumers", "idle"), ("stuck", "held"):
            labels = f'alertname="CorelaneNeedsAttention",symptom="{symptom}",kind="queue",name="{queue}"'
            eventually(lambda: self.query(f"ALERTS{{{labels}}}"))
        self.assert_panels_have_data("corelane-standalone", amqp=True)

    def test_alerts_fire_when_scheduled_backups_fail(self):
        bucket = WORK / "backup-bucket"
        bucket.mkdir()
        node = self.start_node({"remote.log.storage.url": f"file://{bucket}"})
        cli_json_lines(node, "produce saved", "x")
        cli_json_lines(node, "backup create --cluster")
        self.start_prometheus([node])
        self.assertTrue(self.query("corelane_backup_last_success_timestamp_seconds > 0"))
        alerts = {"BackupFailed", "BackupOverdue"}
        self.assertFalse(self.fired() & alerts)
        bucket.rename(WORK / "unmounted-bucket")
        cli_json_lines(node, "config set backup.interval.ms=1000")
        self.await_alerts(*alerts)

    def test_every_alert_about_mqtt_clients_fires(self):
        port = free_port(NODE_PORTS)
        listeners = ",".join(f"{name or 'MQTT'}://127.0.0.1:{port + step}" for step, name in enumerate(PROTOCOLS))
        settings = {"listeners": listeners, "advertised.listeners": None, "cores": 1, "memory.bytes": "512MiB"}
        node = Node(settings | {"mqtt.session.queued.messages.max": 2, "mqtt.session.queued.bytes.max": -1}, port)
        self.addCleanup(node.destroy)
        self.start_prometheus([node.start()])
        cli_json_lines(node, "namespace create acme")
        cli_json_lines(node, "user grant ann write --vhost acme --mqtt-topic allowed/#")
        cli_json_lines(node, "user grant ann read --vhost acme --mqtt-topic #")
        options = ["-h", "127.0.0.1", "-p", str(port + 1), "-q", "1", "-u", "acme:ann", "-P", SECRET]
        run("mosquitto_sub", *options, "-i", "offline", "-c", "-t", "allowed/#", "-E")
        alerts = set(re.findall(r"alert: Corelane(Mqtt(?!Rule)\w+|Subscriptions\w+)", RULES))
        self.assertFalse(self.fired() & alerts)
        run("mosquitto_pub", *options, "-t", "denied", "-m", "value")
        limit = eventually(lambda: self.query('corelane_memory_limit_bytes{kind="mqtt_retained"} > 0'))[0]["value"][1]
        image = write_file("image", "x" * (int(limit) // 25))
        for number in range(17):
            run("mosquitto_pub", *options, "-t", f"allowed/{number}", "-r", "-f", image)
        self.assertEqual(node.metric("corelane_mqtt_queued_messages"), 2)
        # Only a message that must be stored waits for space.
        run("mosquitto_sub", *options, "-i", "late", "-c", "-t", "allowed/late", "-E")
        cli_json_lines(node, "namespace alter acme --storage 1KiB")
        self.await_alerts("NamespaceFull")
        will = ["--will-topic", "allowed/will", "--will-payload", "gone", "--will-retain"]
        with self.assertRaises(subprocess.TimeoutExpired):
            subprocess.run(["mosquitto_pub", *options, *will, "-t", "allowed/late", "-m", "x"], timeout=2, check=False)
        waiting = subprocess.Popen(["mosquitto_pub", *options, "-t", "allowed/late", "-m", "value"])
        self.addCleanup(lambda: (waiting.kill(), waiting.wait()))
        self.await_alerts(*alerts)

    def test_alerts_fire_for_paused_and_stalled_mqtt_rules(self):
        node = self.start_node({})
        cli_json_lines(node, "namespace create acme --storage 1KiB")
        cli_json_lines(node, "topic create acme.commands -p 1")
        cli_json_lines(node, "produce acme.commands", "\n".join(map(str, range(5000))))
        cli_json_lines(node, "user grant ann write --all --vhost acme")
        self.start_prometheus([node])
        self.await_alerts("NamespaceFull")
        cli_json_lines(node, "mqtt rule from-kafka down acme.commands all --from-beginning --owner ann --vhost acme")
        self.await_alerts("MqttRuleStalled")
        self.assertNotIn("ForwardPaused", self.fired())
        cli_json_lines(node, "user revoke ann write --all --vhost acme")
        self.await_alerts("ForwardPaused")

    def test_every_tiering_alert_fires(self):
        bucket, copy = WORK / "tiering-bucket", WORK / "tiering-copy"
        bucket.mkdir()
        settings = {"remote.log.storage.system.enable": "true", "remote.log.storage.url": f"file://{bucket}"}
        node = self.start_node(settings | {"remote.log.claim.interval.ms": 100})
        cli_json_lines(node, "topic create t -p 1 -c remote.storage.enable=true -c local.retention.ms=1")
        node.broker.stop()
        shutil.copytree(node.broker.data, copy, ignore=shutil.ignore_patterns("*.sock"))
        node.broker.start()
        cli_json_lines(node, "produce t", "x\n" * 10)
        eventually(lambda: '"claimed_end":10' in node.cli("remote", "status", "--json"))
        self.start_prometheus([node])
        self.assertFalse(self.fired() & {"TieringFenced", "TieringDiverged", "TieringStalled"})
        node.broker.stop()
        shutil.rmtree(node.broker.data)
        copy.rename(node.broker.data)
        node.broker.start()
        self.await_alerts("TieringFenced")
        cli_json_lines(node, "produce t", "y")
        cli_json_lines(node, "remote adopt --yes --keep bucket")
        bucket.rename(WORK / "unmounted-tiering-bucket")
        self.await_alerts("TieringDiverged", "TieringStalled")

    def test_alerts_fire_for_a_corrupt_tiered_object(self):
        bucket = WORK / "corrupt-bucket"
        bucket.mkdir()
        settings = {"remote.log.storage.system.enable": "true", "remote.log.storage.url": f"file://{bucket}"}
        node = self.start_node(settings | {"remote.log.claim.interval.ms": 100, "log.retention.check.interval.ms": 200})
        self.start_prometheus([node])
        cli_json_lines(node, "topic create cold -p 1 -c remote.storage.enable=true -c local.retention.ms=1")
        cli_json_lines(node, "produce cold", "needle")
        eventually(lambda: list(bucket.rglob("*.manifest")))
        alerts = {"TieredReadsFail", "TieredObjectCorrupt"}
        self.assertFalse(self.fired() & alerts)
        for path in next(bucket.rglob("*.manifest")).parent.iterdir():
            path.write_bytes(path.read_bytes().replace(b"needle", b"noodle"))
        eventually(lambda: "needle" not in run_cli("search", "cold", "--hidden", "-s", node.address("PLAINTEXT"))[1])
        self.await_alerts(*alerts)

    def test_lag_metrics_keep_the_largest_series_and_pass_promtool_for_any_group_name(self):
        node = self.start_node({"metrics.lag.series.max": 2})
        cli_json_lines(node, "topic create t -p 300")
        for partition in (0, 299):
            cli_json_lines(node, f"produce t -p {partition}", "a\nb\nc\n")
        for group, position in (('a"\\\nb', "-3"), ("small", "-1"), ("next", "-2"), ("x" * 300, "-3")):
            node.cli("group", "reset", group, "--force", "-t", "t", "--to", position, "-y")
        node.cli("queue", "create", 'q"\\\nb', "-t", "t")
        eventually(lambda: node.metric("corelane_queue_ready_records") == 6)
        eventually(
            lambda: (
                (node.metric("corelane_group_lag_series_omitted"), node.metric("corelane_group_lag_records")) == (2, 10)
            )
        )
        page = urllib.request.urlopen(f"http://{node.admin_address}/metrics").read()
        result = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True)
        self.assertEqual((result.returncode, result.stderr), (0, b""))
