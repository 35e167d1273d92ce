"""Unit tests for `compare --peers`. They need no broker.

python3 -m unittest discover -s perf-reports/compare/tests
"""

import itertools
import json
import os
import pathlib
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
import unittest
from unittest import mock

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from comparing import host  # noqa: E402
from comparing.peers import broker_metrics, clients, headline, layout, measurement, parse, probes, rounds  # noqa: E402
from comparing.peers.host_probe import HostProbe  # noqa: E402
from comparing.peers.peer import Load, Peer, PeerConfig, PeerError, process_tree  # noqa: E402
from comparing.report import SetupMismatch  # noqa: E402

WORKLOADS = [workload for workload in rounds.WORKLOADS if not workload.variants]
HOST = {"cores": 2, "cpu": "one", "memory_mb": 1000, "kernel": "6", "filesystem": "ext4", "device": "vda", "java": "17"}


def output(name):
    return (HERE / "outputs" / name).read_text(encoding="utf-8")


def run_file(name):
    return json.loads((HERE.parents[1] / "tests" / name).read_text(encoding="utf-8"))


class Parsers(unittest.TestCase):
    def test_loadgen_gives_throughput_and_latency_from_the_intended_time(self):
        metrics = parse.loadgen(json.dumps(run_file("latency_run.json")), 1024)
        self.assertEqual((metrics["p50_ms"], metrics["p99_ms"], metrics["p999_ms"]), (2.585, 85.503, 106.495))
        self.assertEqual(metrics["latency_from"], "intended time")
        self.assertAlmostEqual(metrics["rec_s"], 500.145, 2)
        self.assertAlmostEqual(metrics["MB_s"], 0.512149, 5)

    def test_loadgen_rejects_unknown_format(self):
        with self.assertRaisesRegex(parse.ParseError, "format 2"):
            parse.loadgen(json.dumps({**run_file("latency_run.json"), "format": 2}), 1024)

    def test_loadgen_rejects_failed_or_incomplete_run(self):
        with self.assertRaisesRegex(parse.ParseError, "failed"):
            parse.loadgen(json.dumps({**run_file("latency_run.json"), "failed": True}), 1024)
        run = run_file("latency_run.json")
        run["parts"][0]["results"]["records"] = 1999
        with self.assertRaisesRegex(parse.ParseError, "1999 of 2000"):
            parse.loadgen(json.dumps(run), 1024)

    def test_rkperf_gives_latency_only_end_to_end(self):
        line = {"n": 10, "size": 1024, "s": 2.0, "errors": 0, "requests": 10, "librdkafka": "2"}
        line.update(p50_ms=1, p99_ms=2, p999_ms=3, max_ms=4)
        self.assertEqual(parse.rkperf(json.dumps({**line, "mode": "e2e"}))["p99_ms"], 2)
        self.assertNotIn("p99_ms", parse.rkperf(json.dumps({**line, "mode": "produce"})))

    def test_redis_benchmark_gives_rate_and_percentiles(self):
        metrics = parse.redis_benchmark(output("redis-benchmark.csv"), 50_000, 1024)
        self.assertAlmostEqual(metrics["rec_s"], 161957.87)
        self.assertAlmostEqual(metrics["MB_s"], 165.84, 1)
        self.assertEqual((metrics["p50_ms"], metrics["p99_ms"], metrics["max_ms"]), (2.911, 12.087, 51.391))

    def test_redis_benchmark_rejects_connection_error(self):
        with self.assertRaises(parse.ParseError):
            parse.redis_benchmark("Could not connect to Redis at 127.0.0.1:1: Connection refused", 10, 1)

    def test_bundled_client_rejects_too_few_bytes(self):
        line = {"records": 10, "bytes": 10240, "seconds": 2.0, "p50_ms": 1.5}
        self.assertEqual(parse.bundled_client("noise\n" + json.dumps(line), 1024)["rec_s"], 5)
        with self.assertRaises(parse.ParseError):
            parse.bundled_client(json.dumps({**line, "bytes": 10239}), 1024)
        with self.assertRaises(parse.ParseError):
            parse.bundled_client("panic", 1024)


class StubPeer(Peer):
    """A peer whose broker process only sleeps."""

    name = "stub"
    recommended_settings, durable_settings = "defaults", "fsync"
    command = ["sleep", "60"]

    def version(self):
        return "stub 1"

    def spawn(self):
        self.launch(self.command)

    def send_first_message(self):
        if self.command[0] != "sleep":
            raise OSError("connection refused")

    def warm_ups(self, workloads):
        return []

    def produce(self, row, size):
        return Load(
            ["echo", json.dumps({"records": 1000, "bytes": 1000 * size, "seconds": 1.0})], self.parser(size), size
        )

    def consume(self):
        raise PeerError("consuming is not supported")

    def fixed_rate(self, topic, rate, records):
        return Load(["sh", "-c", "echo broken; exit 3"], self.parser(1024), 1024)

    def parser(self, size):
        return lambda text: parse.bundled_client(text, size)


def alive(stat):
    """Returns whether the process with this /proc stat file is running. A zombie is not."""
    try:
        return stat.read_text(encoding="utf-8").rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


class PeerRuns(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = pathlib.Path(directory.name)
        self.peer = StubPeer(PeerConfig(self.directory, 26390, scale=0.01))
        self.addCleanup(self.peer.wipe)
        self.probe = self.patch(measurement, "HostProbe").return_value.__enter__.return_value
        self.patch(host, "page_reports", return_value=None)
        self.patch(os, "sync")
        self.patch(rounds, "SETTLE_SECONDS", new=0.1)

    def patch(self, module, name, **options):
        patcher = mock.patch.object(module, name, **options)
        self.addCleanup(patcher.stop)
        return patcher.start()

    def run_peer(self, workloads=WORKLOADS):
        return rounds.PeerRun(self.peer, lambda _: None).run(workloads)

    def test_failed_workloads_do_not_stop_the_others(self):
        run = self.run_peer()
        measured = {sample["row"]: sample for sample in run.samples}
        self.assertEqual(set(measured), {"start", "memory", "produce-1k", "produce-100b"})
        self.assertEqual(measured["produce-1k"]["rec_s"], 1000)
        self.assertGreater(measured["memory"]["start_mb"], 0)
        self.assertEqual(run.failures["consume"], "consuming is not supported")
        self.assertEqual(run.failures["end-to-end"], "the load generator failed with exit code 3: broken")

    def test_startup_failure_fails_every_workload(self):
        self.peer.command = ["sh", "-c", "echo no such disk; exit 1"]
        run = self.run_peer()
        self.assertEqual(run.samples, [])
        self.assertEqual(list(run.failures), [workload.name for workload in WORKLOADS])
        self.assertIn("no such disk", run.failures["start"])

    def test_run_leaves_no_process_or_directory(self):
        seen = []
        self.peer.send_first_message = lambda: seen.extend(self.peer.pids())
        self.run_peer()
        self.assertEqual(len(seen), 1)
        self.assertFalse(pathlib.Path(f"/proc/{seen[0]}").exists())
        self.assertFalse(self.peer.directory.exists())

    def test_wipe_kills_child_processes(self):
        self.peer.command = ["sh", "-c", "sleep 61 & wait"]
        self.peer.send_first_message = lambda: None
        self.peer.start()
        deadline = time.monotonic() + 10
        while len(pids := process_tree(self.peer.pids())) < 2 and time.monotonic() < deadline:
            time.sleep(0.01)
        self.assertEqual(len(pids), 2)
        self.peer.wipe()
        states = [pathlib.Path(f"/proc/{pid}/stat") for pid in pids]
        while any(alive(state) for state in states) and time.monotonic() < deadline:
            time.sleep(0.01)
        self.assertFalse(any(alive(state) for state in states))

    def test_latency_is_measured_after_a_warm_up_of_the_same_kind(self):
        self.probe.stop.return_value = {}
        self.peer.fixed_rate = mock.Mock(return_value=self.peer.produce("", 1))
        run = self.run_peer([workload for workload in WORKLOADS if workload.name == "end-to-end"])
        topics = [call.args[0] for call in self.peer.fixed_rate.call_args_list]
        self.assertEqual((topics, len(run.samples)), (["warm-up-small", "end-to-end"], 1))

    def test_kafka_has_its_default_heap_where_memory_is_compared(self):
        self.peer, heaps = rounds.Kafka(self.peer.config), []
        self.peer.start = mock.Mock(side_effect=PeerError)
        for name in "produce-1k", "end-to-end", "memory", "consume":
            self.run_peer([workload for workload in WORKLOADS if workload.name == name])
            heaps.append(self.peer.broker.command()[1])
        self.assertEqual(heaps, ["-Xmx1g", "-Xmx4g", "-Xmx1g", "-Xmx1g"])

    def test_rehearsals_repeat_until_the_jvm_stops_compiling(self):
        def count_rehearsals(jit_increases):
            totals = itertools.accumulate(seconds for increase in jit_increases for seconds in (0, increase))
            self.patch(measurement, "cpu_seconds", side_effect=itertools.count())
            self.patch(measurement, "jit_seconds", side_effect=totals)
            return len(list(measurement.until_compiled([], lambda: ["load"])))

        self.assertEqual(count_rehearsals([0.5, 0.2, 0.05, 0.5]), 3)
        self.assertEqual(count_rehearsals([-1, 0.05]), 2)
        self.assertEqual(count_rehearsals([0.5] * 10), measurement.REHEARSALS_MAX)

    def test_every_kafka_deployment_can_rehearse(self):
        for deployment in rounds.Kafka, *rounds.KAFKA_DEPLOYMENTS:
            peer = deployment(self.peer.config)
            peer.java = lambda mode, topic, count, records: records
            self.assertGreater(min(peer.rehearsal({"java"})), 0, deployment.__name__)

    def test_broker_that_warmed_up_a_client_is_not_measured(self):
        started = []
        self.peer.send_first_message = lambda: started.extend(self.peer.pids())
        self.peer.client_warm_ups = lambda workloads: [self.peer.produce("", 1)]
        run = self.run_peer([workload for workload in WORKLOADS if workload.name == "produce-1k"])
        self.assertEqual((len(run.samples), len(set(started))), (1, 2))

    def test_warm_broker_is_suspended_between_runs_and_replaced_after_a_failure(self):
        self.peer.warm_ups, self.peer.discard_messages = mock.Mock(return_value=[]), mock.Mock()
        self.peer.wait_until_idle = mock.Mock()

        def run(name):
            rows = [workload for workload in WORKLOADS if workload.name == name]
            rounds.WarmRun(self.peer, lambda _: None, WORKLOADS).run(rows)
            return self.peer.pids()

        pids = run("produce-1k")
        self.assertEqual(os.waitid(os.P_PID, pids[0], os.WSTOPPED).si_status, signal.SIGSTOP)
        self.assertEqual(run("produce-100b"), pids)
        self.assertEqual((self.peer.warm_ups.call_count, self.peer.discard_messages.call_count), (1, 2))
        self.assertEqual(run("consume"), [])
        self.assertNotIn(run("produce-1k"), ([], pids))
        self.assertEqual(self.peer.warm_ups.call_count, 2)

    def test_memory_is_touched_except_before_a_latency_load(self):
        touch_memory, self.peer.config.touched_gb = self.patch(host, "touch_memory"), 3
        self.probe.stop.return_value = {}
        self.peer.start()
        for probed in False, True:
            measurement.measure(self.peer, self.peer.produce("", 1), probed=probed)
        touch_memory.assert_called_once_with(3)

    def resident_load(self, script):
        client = clients.ResidentClient(["sh", "-c", f"while read line; do {script}; done"])
        self.addCleanup(client.stop)
        self.peer.start()
        line = json.dumps({"records": 8, "bytes": 8, "requests": 4, "seconds": 1.0})
        return Load(["name", line], self.peer.parser(1), 1, client=client)

    def test_measurement_starts_after_the_warm_up_of_a_load(self):
        load, started = self.resident_load("sleep 0.5; echo warmed up; echo $line"), time.monotonic()
        self.assertLess(measurement.measure(self.peer, load)["wall_s"], time.monotonic() - started - 0.5)

    def test_counts_are_differences_per_request(self):
        totals = iter([100, 120])
        self.peer.scrape = lambda: {'corelane_reactor_allocations_total{shard="0"}': next(totals)}
        metrics = measurement.measure(self.peer, self.resident_load("echo warmed up; echo $line"))
        self.assertEqual((metrics["allocations_per_request"], metrics["records_per_request"]), (5, 2))

    def test_broker_cpu_includes_kernel_workers_until_the_final_sync(self):
        workers = {"7": 10.0}
        self.patch(host, "kernel_workers_cpu_seconds", side_effect=workers.copy)
        # Each sync costs a worker 2 s, and starts another that takes 1 s.
        os.sync.side_effect = lambda: workers.update({"7": workers["7"] + 2, str(len(workers)): 1.0})
        self.peer.start()
        self.assertAlmostEqual(measurement.measure(self.peer, self.peer.produce("", 1))["broker_cpu_s"], 3, 1)

    def test_use_of_a_limited_disk_excludes_the_writes_after_the_load(self):
        totals = ({"flushes": 0, "written_bytes": mb * 1e6} for mb in (10, 60, 1000))
        self.patch(host, "Device").return_value.counters.side_effect = totals
        self.peer.disk_limit_mb_s = 200
        self.peer.start()
        metrics = measurement.measure(self.peer, self.peer.produce("", 1))
        self.assertAlmostEqual(metrics["device_used_percent"] * metrics["wall_s"], 25)

    def test_probed_load_waits_for_page_reporting_and_keeps_the_probe_figures(self):
        host.page_reports.side_effect = itertools.chain([1, 2, 3, 4], itertools.repeat(5))
        self.probe.stop.return_value = {"syncs": 3, "sync_max_ms": 250.0}
        self.peer.start()
        metrics = measurement.measure(self.peer, self.peer.produce("", 1), probed=True)
        self.assertEqual((metrics["page_reports"], metrics["probe_sync_max_ms"]), (0, 250))

    def test_load_fails_if_its_background_load_ends_first(self):
        load = self.resident_load("sleep 0.2; echo $line")
        load.background = Load(["true"], str, 1)
        with self.assertRaisesRegex(PeerError, "ended early"):
            measurement.measure(self.peer, load)

    def test_resident_client_reports_its_failure_and_restarts(self):
        load = self.resident_load("echo broken; exit 1")
        for _ in range(2):
            with self.assertRaisesRegex(PeerError, "broken"):
                measurement.execute(load)

    def test_passes_combine_like_one_long_load(self):
        passes = [{"MB_s": 300, "cpu_s_per_gb": 1, "read_mb": 7}, {"MB_s": 100, "cpu_s_per_gb": 3, "read_mb": 2}]
        combined = measurement.combine(passes)
        names = "MB_s", "cpu_s_per_gb", "read_mb", "pass_2_cpu_s_per_gb"
        self.assertEqual([round(combined[name]) for name in names], [150, 2, 9, 3])

    def test_missing_load_generator_raises_os_error(self):
        with self.assertRaises(OSError):
            measurement.execute(Load(["/no/such/tool"], str, 1))


class StallAttribution(unittest.TestCase):
    @staticmethod
    def scrape(fast, slow, zero_copy):
        """Returns the metrics of a broker whose first shard has fast commits, and whose second has slow ones."""
        return broker_metrics.parse(
            "# TYPE corelane_commit_latency_seconds histogram\n"
            f'corelane_commit_latency_seconds_bucket{{le="0.001",shard="0"}} {fast}\n'
            f'corelane_commit_latency_seconds_bucket{{le="0.25",shard="0"}} {fast}\n'
            f'corelane_commit_latency_seconds_bucket{{le="+Inf",shard="0"}} {fast}\n'
            'corelane_commit_latency_seconds_bucket{le="0.001",shard="1"} 0\n'
            f'corelane_commit_latency_seconds_bucket{{le="0.25",shard="1"}} {slow}\n'
            f'corelane_commit_latency_seconds_bucket{{le="+Inf",shard="1"}} {slow}\n'
            'corelane_commit_log_size_bytes{shard="0"} 4096\n'
            f'corelane_fetch_read_bytes_total{{source="tail"}} {fast}\n'
            f'corelane_fetch_read_bytes_total{{source="page_cache"}} {zero_copy}\n'
            f"corelane_fetch_zero_copy_bytes_total {zero_copy}\n"
        )

    def test_broker_figures_cover_only_the_sample_and_all_shards(self):
        figures = broker_metrics.figures(broker_metrics.changes(self.scrape(10, 50, 7), self.scrape(210, 51, 607)))
        self.assertEqual((figures["commit_p99_ms"], figures["commit_max_ms"]), (1, 250))
        self.assertEqual(figures["zero_copy_percent"], 75)
        self.assertEqual(figures["broker_metrics"]['corelane_commit_log_size_bytes{shard="0"}'], 4096)

    def test_probe_reports_a_pause_of_the_machine_as_timer_delay(self):
        # /tmp may be a tmpfs without direct I/O.
        with tempfile.TemporaryDirectory(dir="/var/tmp") as name, HostProbe(*[pathlib.Path(name)] * 2) as probe:
            time.sleep(0.1)
            probe.process.send_signal(signal.SIGSTOP)
            time.sleep(0.2)
            probe.process.send_signal(signal.SIGCONT)
            self.assertGreater(probe.stop()["timer_delay_max_ms"], 100)


class Report(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = pathlib.Path(directory.name)

    def open_report(self, scale=1.0, profile="release"):
        setup = {"scale": scale, "host": HOST, "profile": profile}
        return layout.open_report(self.directory, "2026-11-21", setup, "go 1")

    def read(self, name):
        return json.loads((self.directory / name).read_text(encoding="utf-8"))

    def test_written_files_have_the_format_of_published_reports(self):
        sample = {"MB_s": 5.0, "p999_ms": 2, "p50_ms": None, "latency_from": "sending"}
        sample.update(command="XADD " + "x" * 1024, started=1.5)
        self.open_report().add_sample("consume", "nats", 1, sample)
        run, published = self.read("runs/consume.nats.1.json"), HERE.parent.parent / "reports/current"
        self.assertEqual(run["parts"][0]["results"], {"value_mb_per_s": 5.0, "latency_p99.9_ms": 2})
        self.assertEqual(run["notes"], {"row": "consume", "broker": "nats", "round": "1", "latency_from": "sending"})
        self.assertEqual((run["command_line"], run["started_at"]), (["XADD", "<1024B>"], "1970-01-01T00:00:01.500Z"))
        self.assertEqual(run.keys(), self.read(next(published.glob("runs/*"))).keys())
        # The script adds "absent" once it has set up the peers.
        self.assertEqual(self.read("report.json").keys() | {"absent"}, self.read(published / "report.json").keys())

    def test_reopening_keeps_variants_and_rejects_a_different_setup(self):
        self.open_report().add_sample("consume", "nats", 1, {})
        reopened = self.open_report()
        layout.add_variant(reopened, "corelane", "", [])
        self.assertEqual([side["name"] for side in reopened.manifest["sides"]], ["corelane", "nats"])
        with self.assertRaisesRegex(SetupMismatch, "different scale"):
            self.open_report(0.1)
        with self.assertRaisesRegex(SetupMismatch, "different profile"):
            self.open_report(profile="dist")

    def test_rounds_alternate_and_resume_with_the_missing_samples(self):
        peers = [StubPeer(PeerConfig(self.directory, 26390), durable) for durable in (False, True)]

        def run(failing):
            report, calls = self.open_report(), []

            def run_peer(peer, workloads, round_number):
                calls.append((peer.variant, round_number, len(workloads)))
                for sample in {(workload.name, peer.variant, round_number) for workload in workloads} - {failing}:
                    report.add_sample(*sample, {})

            return rounds.run_rounds(report, rounds.WORKLOADS, peers, 2, run_peer), calls

        def both_rounds(count):
            return [("stub", 1, count), ("stub-durable", 1, count), ("stub-durable", 2, count), ("stub", 2, count)]

        # Each call starts a broker: for startup and memory, end-to-end, produce-100b, and produce-1k with consume.
        everything = [("stub", 1, 2), ("stub", 2, 2), *both_rounds(1), *both_rounds(1), *both_rounds(2)]
        self.assertEqual(run(("consume", "stub", 2)), (1, everything))
        self.assertEqual(run(None), (0, [("stub", 2, 1)]))
        self.assertEqual(run(None), (0, []))

    def test_headline_has_at_most_a_dozen_rows_whose_variants_all_run(self):
        entries = headline.manifest_entries()
        workloads = {each.name: headline.shortened(each) for each in rounds.WORKLOADS}
        self.assertLessEqual(len(entries), 12)
        self.assertLessEqual(headline.WORKLOAD_NAMES, workloads.keys())
        for entry in entries:
            workload, sides = workloads[entry["row"]], {entry["ours"], entry["default"], entry["durable"]}
            sides -= {entry["durable"]} & set(workload.skipped)
            self.assertLessEqual(sides, set(workload.variants or sides) - set(workload.skipped), entry["label"])

    def test_published_report_has_the_current_headline(self):
        published = self.read(HERE.parents[1] / "reports/current/report.json")
        if published["sides"][0]["about"].startswith("corelane 0.1.0"):
            self.skipTest("the published report is that of 0.1.0, whose first screen had other rows")
        self.assertEqual(published["headline"], headline.manifest_entries())

    def test_targets_name_existing_rows_and_columns(self):
        self.assertLessEqual(set(layout.TARGETS), {workload.name for workload in rounds.WORKLOADS})
        figures = {target.figure for targets in layout.TARGETS.values() for target in targets}
        self.assertLessEqual(figures, {metric for metric, _, _ in layout.COLUMNS})

    def test_discarding_a_row_keeps_rows_with_the_same_prefix(self):
        report = self.open_report()
        for row in ("end-to-end", "end-to-end-1000"):
            report.add_sample(row, "nats", 1, {})
        report.discard_samples("end-to-end")
        self.assertEqual([path.name for path in self.directory.glob("runs/*")], ["end-to-end-1000.nats.1.json"])

    def test_successful_retry_removes_only_its_own_failure(self):
        run = rounds.PeerRun(StubPeer(PeerConfig(self.directory, 26390)), lambda _: None)
        run.failures = {"consume": "broken"}
        for round_number in 1, 2, 2:
            layout.add_run(self.open_report(), run, round_number, "abc")
        run.samples, run.failures = [{"row": "consume"}], {}
        layout.add_run(self.open_report(), run, 1, "abc")
        self.assertEqual(self.open_report().entry("rows", "consume")["remarks"], ["stub, round 2: broken"])

    def test_local_paths_are_replaced_with_placeholders(self):
        peer = StubPeer(PeerConfig(self.directory, 26390))
        peer.binary = pathlib.Path("/some/bin/stub")
        peer.commands = [["/some/bin/stub", "--data", str(self.directory / "stub-run")]]
        run = rounds.PeerRun(peer, lambda _: None)
        run.samples = [{"row": "start", "command": f"load {self.directory}/x"}]
        run.failures = {"consume": f"no {self.directory}"}
        layout.add_run(self.open_report(), run, "a", "abc")
        self.assertEqual(self.open_report().entry("sides", "stub")["commands"], ["stub --data WORK/stub-run"])
        self.assertEqual(self.open_report().entry("rows", "consume")["remarks"], ["stub, round a: no WORK"])
        self.assertEqual(self.read("runs/start.stub.a.json")["command_line"], ["load", "WORK/x"])


class FakeServer(threading.Thread):
    """Accepts one connection and sends the given responses in order, regardless of the requests."""

    def __init__(self, *responses):
        super().__init__(daemon=True)
        self.responses, self.received = responses, b""
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.start()

    def run(self):
        connection, _ = self.listener.accept()
        for response in self.responses:
            self.received += connection.recv(65536)
            connection.sendall(response)
        connection.close()
        self.listener.close()


def rocketmq_response(code, fields):
    header = json.dumps({"code": code, "remark": "why", "extFields": fields}).encode()
    return struct.pack(">II", 4 + len(header), len(header)) + header


class Probes(unittest.TestCase):
    def test_redis_returns_responses_and_raises_errors(self):
        server = FakeServer(b"$3\r\n1-0\r\n")
        self.assertIn("1-0", probes.redis(server.port, "XADD", "s", "*", "v", "a"))
        self.assertEqual(server.received, b"*5\r\n$4\r\nXADD\r\n$1\r\ns\r\n$1\r\n*\r\n$1\r\nv\r\n$1\r\na\r\n")
        with self.assertRaisesRegex(probes.ProbeError, "LOADING"):
            probes.redis(FakeServer(b"-LOADING Redis is loading\r\n").port, "XADD")

    def test_rocketmq_returns_fields_and_raises_errors(self):
        self.assertEqual(
            probes.rocketmq(FakeServer(rocketmq_response(0, {"offset": "7"})).port, 30, {}), {"offset": "7"}
        )
        with self.assertRaisesRegex(probes.ProbeError, "14: why"):
            probes.rocketmq(FakeServer(rocketmq_response(14, {})).port, 10, {}, b"body")

    def test_closed_connection_raises_os_error(self):
        with self.assertRaises(OSError):
            probes.amqp(FakeServer(b"").port, "q", "classic")


if __name__ == "__main__":
    unittest.main()
