"""planned-restarts: only restarts as in docs/operate/rolling-upgrades.md, which clients must not notice.

All clients stay connected to one node, while the other two restart in turn and get their leaderships back. The run
also fails if a client loses its connection, or receives a message twice.

Besides a flow for each protocol, there are flows for AMQP without confirms, dead letters, delayed exchanges, delivery
times, delayed records, rules to and from Kafka, MQTT at each QoS, and a shared subscription.
"""

import itertools
import time

from testkit.adapters import (
    DELAY_MS,
    Amqp091,
    Amqp10,
    CleanSubscriber,
    CleanSubscriberQos0,
    DelayedAmqp091,
    DelayedAmqp10,
    DelayedKafka,
    Kafka,
    Mqtt,
    MqttQos0,
    MqttQos2,
    UnconfirmedAmqp091,
    declare_delayed_exchange,
    declare_queue,
)
from testkit.relay import in_background

from scenario import Scenario

# A flow has this many sources, partitions or sessions, so that the restarting nodes lead some of them.
COPIES = 3
# A message at QoS 0 is in flight only briefly, so its flow needs this multiple of the rate to meet a handover.
QOS_0_SHARE = 10
PAUSE_SECONDS = 2


class PlannedRestarts(Scenario):
    # A handover can repeat or lose only what is in flight, so publishers send single messages.
    batches_per_second = 100

    def run(self):
        gateway, *others = self.random.sample(list(self.nodes), len(self.nodes))
        self.start_flows(gateway)
        for count, number in enumerate(itertools.cycle(others), 1):
            self.retry("cluster", "may-stop", number)
            self.note(f"restart node {number}")
            self.stop(self.nodes[number])
            time.sleep(self.random.uniform(0, PAUSE_SECONDS))
            self.heal()
            time.sleep(PAUSE_SECONDS)
            if count >= len(others) and self.minute >= self.options.minutes:
                break

    def start_flows(self, gateway: int) -> None:
        self.workload.gateway = self.nodes[gateway]
        self.heal()
        in_background(self.sample)
        self.start_first_flows()
        self.start_later_flows()
        self.start_queue_flows()
        self.start_topic_flows()
        self.start_mqtt_flows()
        self.heal()
        self.note(f"all clients are connected to node {gateway}")

    def connect(self, name, consumer, *publishers, share=1):
        """Starts a flow between pairs of an adapter and its address."""
        self.workload.add_consumer(journal := self.workload.add_journal(name), *consumer)
        for publisher in publishers:
            self.add_publisher(journal, *publisher, share)

    def start_queue_flows(self):
        for queue in "unconfirmed", "retried", "due", "scheduled":
            declare_queue(self.broker, queue, {})
        retries, delays = ([f"{prefix}-{index}" for index in range(COPIES)] for prefix in ("retry", "delay"))
        for queue in retries:
            target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "retried"}
            declare_queue(self.broker, queue, target | {"x-message-ttl": DELAY_MS})
        for exchange in delays:
            declare_delayed_exchange(self.broker, exchange, "due")
        self.connect("unconfirmed", (Amqp091, "unconfirmed"), (UnconfirmedAmqp091, "unconfirmed"))
        self.connect("dead letters", (Amqp091, "retried"), *((Amqp091, queue) for queue in retries))
        self.connect("delayed exchanges", (Amqp091, "due"), *((DelayedAmqp091, exchange) for exchange in delays))
        self.connect("delivery times", (Amqp10, "scheduled"), (DelayedAmqp10, "scheduled"))

    def start_topic_flows(self):
        cli = self.broker.cli
        cli("topic", "create", "reminders", "--partitions", COPIES, "--config", "delay.enable=true")
        for topic in "readings", "commands":
            cli("topic", "create", topic, "--partitions", COPIES)
        cli("mqtt", "rule", "to-kafka", "up", "readings/+", "readings")
        cli("mqtt", "rule", "from-kafka", "down", "commands", "commands")
        Mqtt(self.broker, self.workload.gateway, "commands").create_session()
        self.connect("delayed records", (Kafka, "reminders"), (DelayedKafka, "reminders"))
        self.connect("rule to Kafka", (Kafka, "readings"), *((Mqtt, f"readings/{index}") for index in range(COPIES)))
        self.connect("rule from Kafka", (Mqtt, "commands"), (Kafka, "commands"), share=COPIES)

    def start_mqtt_flows(self):
        workload = self.workload
        MqttQos2(self.broker, workload.gateway, "meters").create_session()
        self.connect("QoS 2", (MqttQos2, "meters"), (MqttQos2, "meters"))
        journal = workload.add_journal("QoS 0")
        for _ in range(COPIES):
            workload.add_consumer(journal, CleanSubscriberQos0, "states")
        self.add_publisher(journal, MqttQos0, "states", QOS_0_SHARE)
        journal = workload.add_journal("shared subscription")
        workload.add_consumer(journal, CleanSubscriber, "$share/workers/tasks", members=COPIES)
        self.add_publisher(journal, Mqtt, "tasks", COPIES)
