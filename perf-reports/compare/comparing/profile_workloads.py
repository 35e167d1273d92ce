"""The workloads of a capacity profile. perf-reports/PROFILE_FORMAT.md describes their fields."""

import dataclasses

KIB = 1024
# In a list of rates, this stands for as many records as the broker accepts.
MAX = 0


@dataclasses.dataclass(frozen=True)
class Workload:
    """A load as its user knows it."""

    record_bytes: int
    # The messages per second at which the workload runs.
    rates: tuple
    protocol: str
    client: str
    producers: int = 1
    in_flight: int = 1
    partitions: int = 1
    fan_out: int = 1

    @property
    def name(self):
        """Lists the fields that differ from their defaults."""
        fields = [(field, getattr(self, field.name)) for field in dataclasses.fields(self)[4:]]
        words = [f"{field.name}={value}" for field, value in fields if value != field.default]
        return " ".join([self.protocol, f"{self.record_bytes}B", *words])


def amqp(record_bytes, *rates, queues, **fields):
    return Workload(record_bytes, rates, "amqp", "java", partitions=queues, **fields)


def mqtt(record_bytes, *rates, **fields):
    return Workload(record_bytes, rates, "mqtt", "mqtt_load", **fields)


CALIBRATION = [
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
]

# No fit uses these workloads. They measure the error of the model.
HELD_OUT = [
    amqp(KIB, 4000, MAX, queues=1, in_flight=100),
    amqp(256, 2000, MAX, queues=4, producers=4, in_flight=1),
    amqp(8 * KIB, 2500, MAX, queues=8, producers=2, in_flight=20),
    mqtt(256, 4000, MAX, producers=50, in_flight=1, fan_out=1),
    mqtt(100, 1000, MAX, producers=4, in_flight=20, fan_out=10),
    mqtt(800, 8000, MAX, producers=8, in_flight=10, fan_out=2),
    amqp(2 * KIB, 3000, MAX, queues=3, producers=3, in_flight=30),
    mqtt(400, 3000, MAX, producers=20, in_flight=2, fan_out=3),
]
