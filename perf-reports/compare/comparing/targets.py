"""Performance targets for each workload. The report states whether each one was met."""


class Target:
    """A bound on the median of the metric `figure` for the variant `of`.

    If `to` names another variant, the bound applies to the median of the per-round ratios `of` / `to`.
    The attribute names are the keys of a target in report.json.
    """

    def __init__(self, text, figure, at_least=None, at_most=None, to=None, of="corelane"):
        self.text, self.figure, self.to, self.of = text, figure, to, of
        self.at_least, self.at_most = at_least, at_most


def min_throughput(ratio, to="kafka"):
    return Target(f"throughput >= {ratio:g} x {to}", "MB_s", at_least=ratio, to=to)


def max_cpu(ratio, to="kafka", figure="cpu_s_per_gb"):
    return Target(f"broker CPU <= {ratio:g} x {to}", figure, at_most=ratio, to=to)


TARGETS = {
    "produce-1k": [
        min_throughput(1.5),
        min_throughput(4, "kafka-sync"),
        Target("broker CPU <= 0.7 s/GB", "cpu_s_per_gb", at_most=0.7),
        Target("memory <= 400 MB", "peak_mb", at_most=400),
    ],
    "produce-lz4": [min_throughput(1), max_cpu(0.5)],
    "produce-100b": [min_throughput(1), max_cpu(0.5)],
    "ping-pong": [
        Target("p50 <= 0.5 ms", "p50_ms", at_most=0.5),
        max_cpu(1, figure="cpu_s_per_million"),
        max_cpu(0.5, "kafka-sync", "cpu_s_per_million"),
    ],
    "partitions-1000": [min_throughput(1), max_cpu(0.5)],
    "partitions-5000": [
        min_throughput(3),
        max_cpu(0.125, figure="cpu_s_per_million"),
        Target("broker CPU <= 6.25 s per million records", "cpu_s_per_million", at_most=6.25),
    ],
    "tail": [min_throughput(1), max_cpu(1)],
    "hot": [min_throughput(1), max_cpu(1)],
    "cold": [min_throughput(1), max_cpu(1.3)],
    "beside-cold": [
        Target("p99 <= 1.5 x p99 without the catch-up read", "p99_ms", at_most=1.5, to="corelane", of="corelane-beside")
    ],
    "end-to-end": [
        Target("p50 <= 0.6 ms", "p50_ms", at_most=0.6),
        Target("p99 <= 5 ms", "p99_ms", at_most=5),
        Target("p99 <= 1/5 x kafka", "p99_ms", at_most=0.2, to="kafka"),
        max_cpu(0.75, figure="cpu_s_per_million"),
    ],
    "start": [Target("<= 0.3 s", "s", at_most=0.3)],
    "kill": [Target("<= 1 s", "s", at_most=1)],
    "idle": [
        Target("<= 40 MB after startup", "start_mb", at_most=40),
        Target("an idle connection <= 20 KB", "connection_kb", at_most=20),
        Target("100,000 idle partitions <= 200 MB", "partitions_mb", at_most=200),
    ],
}
