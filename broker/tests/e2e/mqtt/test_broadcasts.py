"""Tests that a burst of messages for many sessions delays its own publisher, and not the other clients."""

from testkit.cases import corelane_only, slow
from testkit.raw_mqtt import PINGREQ, PINGRESP, PUBLISH, packet, string, u16

from mqtt_harness import MqttTest, numbers

PARTITIONS, DEVICES = 32, 100


def murmur2(word):
    """Returns Kafka's hash of four bytes."""

    def scramble(value, shift):
        value = value * 0x5BD1E995 & 0xFFFFFFFF
        return value ^ value >> shift if shift else value

    state = scramble(0x9747B28C ^ 4, 0) ^ scramble(scramble(int.from_bytes(word, "little"), 24), 0)
    return scramble(state ^ state >> 13, 15)


@corelane_only
class Broadcasts(MqttTest):
    """All clients of a test share one of many coordinators, so that a small fleet fills its memory."""

    level, settings = 4, {"cores": 1, "memory.bytes": "512MiB", "mqtt.session.partitions": PARTITIONS}

    def check_burst(self, qos, count):
        names = (name for name in map("{:04x}".format, range(1 << 16)) if murmur2(name.encode()) % PARTITIONS == qos)
        for _ in range(DEVICES):
            self.raw(next(names), clean=False).subscribe(self.topic, 1).close()
        observer = self.client(next(names)).subscribe(f"{self.topic}/#")
        # A burst lasts a fraction of a second, which this process can miss on a busy machine.
        self.assertTrue(any(self.is_burst_overtaken(observer, names, qos, count) for _ in range(3)))

    def is_burst_overtaken(self, observer, names, qos, count):
        publisher, bystander = (self.raw(next(names), clean=False) for _ in range(2))
        burst = (packet(PUBLISH | qos << 1, string(self.topic) + u16(n + 1) + b"%d" % n) for n in range(count))
        publisher.stream.sendall(b"".join(burst) + packet(PINGREQ))
        # The response shows that the whole burst is ahead of the bystander.
        while publisher.read()[0] != PINGRESP:
            pass
        bystander.publish(f"{self.topic}/other", b"bystander", qos)

        received = observer.texts(count + 1)
        self.assertEqual([text for text in received if text != "bystander"], list(numbers(count)))
        return received[-1] != "bystander"

    def test_bystander_passes_a_burst_that_waits_for_memory(self):
        self.check_burst(qos=1, count=300)

    @slow
    def test_bystander_passes_a_burst_that_is_relayed(self):
        self.check_burst(qos=2, count=400)
