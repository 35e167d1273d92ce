"""full-disk: one forgotten subscriber, and then full disks. It needs root, to mount a small file system on each node.

Each round has two steps:

  1. A subscriber goes offline for good: in turn an MQTT session, a STOMP subscription and a JMS subscription. A camera
     publishes more to its topic than the disks have free. The camera must never wait, the other clients must continue,
     and the missed messages must be counted as backlog_limit.
  2. Another program fills every disk, for longer than a publisher with confirms would wait. MQTT messages that need no
     storage must still arrive. An AMQP publisher without confirms must keep its connection and lose nothing.
"""

import contextlib
import itertools
import os
import time

from testkit.adapters import Amqp091, CleanSubscriberQos0, Mqtt, MqttQos0, UnconfirmedAmqp091, declare_queue
from testkit.disks import leave_free, mounted_disk
from testkit.offline_subscribers import JmsSubscription, MqttSession, StompSubscription
from testkit.polling import eventually
from testkit.relay import in_background

from resources import MIB
from scenario import Scenario

DISK_MEGABYTES = 800
RESERVE_BYTES = 32 * MIB
# The space beyond the reserve at the start of a round.
USABLE_BYTES = 256 * MIB
SNAPSHOT_BYTES, SNAPSHOTS_PER_BATCH = 100_000, 5
# This exceeds the 30 seconds after which a message of a publisher with confirms is nacked.
FULL_SECONDS = 40


class FullDisk(Scenario):
    # Each forgotten subscriber is deleted with its backlog.
    expected_discards = Scenario.expected_discards | {"backlog_limit", "deleted"}

    def __init__(self, options):
        super().__init__(options, {"free.bytes.min": RESERVE_BYTES})
        self.mounts, self.disks, self.live_clients = contextlib.ExitStack(), [], set()

    def close(self):
        with self.mounts:
            super().close()

    def run(self):
        for node in self.broker.nodes:
            self.disks.append(disk := self.mounts.enter_context(mounted_disk(DISK_MEGABYTES)))
            node.data = disk / "data"
        self.heal()
        in_background(self.sample)
        self.start_first_flows()
        self.start_later_flows()
        self.start_connected_flows()
        self.heal()
        kinds = MqttSession, StompSubscription, JmsSubscription
        for kind in itertools.cycle(self.random.sample(kinds, len(kinds))):
            self.leave_free(RESERVE_BYTES + USABLE_BYTES)
            subscriber = kind(self.broker, "camera")
            try:
                self.publish_snapshots(kind)
                self.fill_disks()
            finally:
                for disk in self.disks:
                    (disk / "ballast").unlink(missing_ok=True)
            self.heal()
            subscriber.delete()
            if self.minute >= self.options.minutes:
                break

    def start_connected_flows(self):
        workload, choose = self.workload, lambda: self.random.choice(self.broker.nodes)
        declare_queue(self.broker, "jobs", {})
        workload.add_consumer(journal := workload.add_journal("unconfirmed"), Amqp091, "jobs")
        self.add_publisher(journal, UnconfirmedAmqp091, "jobs", gateway=choose())
        others = set(workload.clients)
        for adapter in MqttQos0, Mqtt:
            journal, topic = workload.add_journal(f"live at QoS {adapter.qos}"), f"live/{adapter.qos}"
            workload.add_consumer(journal, CleanSubscriberQos0, topic, gateway=choose())
            self.add_publisher(journal, adapter, topic, gateway=choose())
        self.live_clients = set(workload.clients) - others

    def leave_free(self, free_bytes):
        for disk in self.disks:
            leave_free(disk, free_bytes)

    def missed_messages(self):
        series = 'corelane_discarded_messages_total{reason="backlog_limit"'
        return sum(node.metric(series) for node in self.broker.nodes)

    def publish_snapshots(self, kind):
        self.note(f"forget a subscriber: {kind.__name__}")
        batch, missed = [(os.urandom(SNAPSHOT_BYTES), {"camera": 1})] * SNAPSHOTS_PER_BATCH, self.missed_messages()
        with contextlib.closing(Mqtt(self.broker, self.random.choice(self.broker.nodes), "camera")) as camera:
            for sent in range(0, (RESERVE_BYTES + USABLE_BYTES) // SNAPSHOT_BYTES, len(batch)):
                try:
                    camera.send(batch)
                except (AssertionError, OSError) as error:
                    self.failures.append(f"a {kind.__name__} stopped the camera after {sent} snapshots: {error!r}")
                    return
        if self.missed_messages() == missed:
            self.failures.append(f"no discard was counted for a forgotten {kind.__name__}")
        self.heal()

    def fill_disks(self):
        self.note(f"fill all disks for {FULL_SECONDS} s")
        # Coordinators may use half of the reserve.
        self.leave_free(RESERVE_BYTES * 7 // 8)
        eventually(self.has_disk_alarm, "a disk alarm", interval=1)
        for _ in range(4):
            since = time.monotonic()
            time.sleep(FULL_SECONDS / 4)
            stalled = self.live_clients.intersection(self.workload.stalled_since(since))
            self.failures += [it for name in stalled if (it := f"{name} stalled on full disks") not in self.failures]

    def has_disk_alarm(self):
        return any(node["disk_free_alarm"] for node in self.broker.request("GET", "nodes").json())
