"""The workloads of a capacity profile. perf-reports/PROFILE_FORMAT.md describes their fields."""

import dataclasses

KIB = 1024
# In a list of rates, this stands for as many records as the broker accepts.
MAX = 0


@dataclasses.dataclass(frozen=True)
class Workload:
    """A load as its user knows it. The defaults are those of Kafka's Java producer."""

    record_bytes: int
    # The records per second at which the workload runs.
    rates: tuple
    protocol: str = "kafka"
    client: str = "java"
    producers: int = 1
    in_flight: int = 5
    batch_bytes: int = 16 * KIB
    linger_ms: int = 5
    keyed: bool = False
    partitions: int = 6
    fan_out: int = 0
    queue_groups: int = 0
    consumers: int = 1
    replicas: int = 1
    tls: bool = False

    @property
    def name(self):
        """Lists the fields that differ from their defaults."""
        fields = [(field, getattr(self, field.name)) for field in dataclasses.fields(self)[3:]]
        changed = [(field.name, value) for field, value in fields if value != field.default]
        words = [name if value is True else f"{name}={value}" for name, value in changed]
        return " ".join([self.protocol, f"{self.record_bytes}B", *words])


def kafka(record_bytes, *rates, **fields):
    return Workload(record_bytes, rates, **fields)


def loadgen(record_bytes, **fields):
    """A Kafka workload whose client is cheap enough to saturate a shard."""
    return Workload(record_bytes, (MAX,), client="loadgen", keyed=True, **fields)


def amqp(record_bytes, *rates, queues, **fields):
    return Workload(record_bytes, rates, "amqp", partitions=queues, fan_out=1, **fields)


def mqtt(record_bytes, *rates, **fields):
    return Workload(record_bytes, rates, "mqtt", "mqtt_load", **fields)


def with_feature(**feature):
    """Returns the workloads that calibrate the cost of replication, TLS or share groups."""
    return [
        kafka(KIB, 1000, linger_ms=0, **feature),
        kafka(100, 100_000, producers=2, **feature),
        kafka(KIB, 10_000, keyed=True, partitions=48, **feature),
        kafka(8 * KIB, 6000, batch_bytes=256 * KIB, linger_ms=20, **feature),
    ]


CALIBRATION = [
    kafka(KIB, 200, 1000, 8000, MAX, linger_ms=0),
    kafka(100, 2000, 100_000, MAX, partitions=3),
    kafka(100, 20_000, MAX, keyed=True, partitions=32, producers=2, fan_out=1),
    kafka(400, 50_000, MAX, partitions=1),
    kafka(KIB, 20_000, MAX, partitions=1, in_flight=1),
    kafka(KIB, 3000, MAX, partitions=1, in_flight=1, batch_bytes=KIB, linger_ms=0, producers=8),
    kafka(KIB, 500, MAX, partitions=1, in_flight=1, batch_bytes=KIB, linger_ms=0, fan_out=1),
    kafka(KIB, 5000, 30_000, MAX, keyed=True, partitions=200),
    kafka(KIB, 2000, 40_000, MAX, producers=8, partitions=16, fan_out=1, consumers=4),
    kafka(2 * KIB, 1000, 20_000, MAX, keyed=True, partitions=4, fan_out=3),
    kafka(2 * KIB, 30_000, MAX, batch_bytes=128 * KIB, linger_ms=20, producers=2),
    kafka(10 * KIB, 3000, MAX, partitions=12),
    kafka(10 * KIB, 8000, MAX, batch_bytes=512 * KIB, linger_ms=50, partitions=2, fan_out=1),
    kafka(100 * KIB, 300, MAX, producers=2, partitions=8, fan_out=2),
    kafka(300, 4000, MAX, linger_ms=0, keyed=True, producers=4, partitions=10, fan_out=2, consumers=2),
    loadgen(KIB, batch_bytes=KIB, partitions=1),
    loadgen(100, batch_bytes=100, partitions=16, producers=4),
    loadgen(50, batch_bytes=50, partitions=60, producers=2),
    loadgen(KIB, batch_bytes=4 * KIB, partitions=8, producers=2),
    loadgen(100, partitions=2),
    loadgen(KIB, partitions=24, producers=2),
    loadgen(KIB, batch_bytes=128 * KIB, partitions=1, in_flight=1),
    amqp(KIB, 300, 1000, MAX, queues=1, in_flight=1),
    amqp(100, 5000, 15_000, MAX, queues=1, in_flight=500),
    amqp(KIB, 3000, MAX, queues=1, producers=8, in_flight=1),
    amqp(500, 1000, 6000, MAX, queues=16, producers=4, in_flight=50),
    amqp(200, 10_000, MAX, queues=8, producers=8, in_flight=5),
    amqp(4 * KIB, 4000, MAX, queues=2, in_flight=10),
    amqp(32 * KIB, 1000, MAX, queues=4, producers=2, in_flight=100),
    mqtt(100, 300, 1000, MAX, in_flight=1, fan_out=1),
    mqtt(100, 5000, 20_000, MAX, producers=10, in_flight=100, fan_out=1),
    mqtt(200, 6000, MAX, producers=4, in_flight=5, fan_out=1),
    mqtt(KIB, 2000, MAX, producers=200, in_flight=1, fan_out=1),
    mqtt(KIB, 10_000, MAX, producers=2, in_flight=20, fan_out=2),
    mqtt(50, 200, 1500, MAX, producers=2, in_flight=10, fan_out=30),
    mqtt(500, 2000, MAX, producers=16, in_flight=4, fan_out=5),
    *with_feature(replicas=3),
    kafka(KIB, MAX, partitions=1, in_flight=1, batch_bytes=KIB, linger_ms=0, replicas=3),
    kafka(2 * KIB, MAX, partitions=3, replicas=3),
    *with_feature(tls=True, fan_out=1),
    *with_feature(queue_groups=1),
]

# No fit uses these workloads. They measure the error of the model.
HELD_OUT = [
    kafka(KIB, 30_000, MAX),
    kafka(500, 20_000, MAX, keyed=True, partitions=12, fan_out=1),
    kafka(200, 50_000, MAX, producers=4, partitions=24, fan_out=1, consumers=2),
    kafka(4 * KIB, 5000, MAX, producers=2, partitions=3, fan_out=2),
    kafka(KIB, 10_000, MAX, keyed=True, producers=3, partitions=100),
    kafka(700, 60_000, MAX, batch_bytes=64 * KIB, linger_ms=10, partitions=8),
    kafka(2 * KIB, 2000, MAX, linger_ms=0, in_flight=1, partitions=2),
    kafka(30 * KIB, 1000, MAX, partitions=4, fan_out=1),
    loadgen(512, batch_bytes=2 * KIB, partitions=12, producers=3),
    loadgen(200, batch_bytes=200, partitions=40, producers=3),
    amqp(KIB, 4000, MAX, queues=1, in_flight=100),
    amqp(256, 2000, MAX, queues=4, producers=4, in_flight=1),
    amqp(8 * KIB, 2500, MAX, queues=8, producers=2, in_flight=20),
    mqtt(256, 4000, MAX, producers=50, in_flight=1, fan_out=1),
    mqtt(100, 1000, MAX, producers=4, in_flight=20, fan_out=10),
    mqtt(800, 8000, MAX, producers=8, in_flight=10, fan_out=2),
    kafka(KIB, 15_000, MAX, producers=2, partitions=12, fan_out=1, replicas=3),
    kafka(2 * KIB, 10_000, fan_out=1, tls=True),
    kafka(500, 20_000, queue_groups=1),
    # These were chosen after the model was final.
    kafka(256, 40_000, MAX, producers=2, partitions=10, fan_out=1),
    kafka(1500, 8000, MAX, keyed=True, producers=6, partitions=36, fan_out=2, consumers=3),
    kafka(6 * KIB, 4000, MAX, batch_bytes=200_000, linger_ms=15, partitions=5),
    amqp(2 * KIB, 3000, MAX, queues=3, producers=3, in_flight=30),
    mqtt(400, 3000, MAX, producers=20, in_flight=2, fan_out=3),
]
