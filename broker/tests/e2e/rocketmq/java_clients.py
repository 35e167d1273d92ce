"""Runs the programs in java/. SCENARIOS is a regular expression that selects their scenarios by name."""

import os
import pathlib
import subprocess

from testkit import packages, rocketmq
from testkit.environment import E2E, IS_REFERENCE

from rocketmq_harness import RocketMqTest

SOURCES = pathlib.Path(__file__).with_name("java")
SPRING_STARTER = "org.apache.rocketmq:rocketmq-spring-boot-starter:2.3.6"
UPDATE_GROUP = 200
# Long enough that the Java client compresses it.
FORWARDED = b"forwarded " * 1000


class JavaClients(RocketMqTest):
    def test_client_4_9(self):
        self.run_client(rocketmq.OLDER_RELEASE, "LZ4" if self.binary else "ZLIB")

    def test_client_5(self):
        self.run_client(rocketmq.RELEASE, "ZSTD" if self.binary else "ZLIB")

    def test_spring_starter(self):
        for name in "plain delayed decided tagged sql orderly broadcast failing pulled asked".split():
            topic = self.create_topic(f"{self.topic}-{name}", 2)
            if IS_REFERENCE:
                # Without offsets, it skips a queue's first message if that arrives while the listener starts.
                self.client().call(UPDATE_GROUP, {"groupName": topic}).ok()
                for queue in range(2):
                    self.client().commit(topic, topic, 0, queue).ok()
        properties = {
            "rocketmq.name-server": self.name_servers,
            "rocketmq.producer.group": self.group,
            "rocketmq.producer.send-message-timeout": 30_000,
            "rocketmq.pull-consumer.group": f"{self.topic}-pulled",
            "rocketmq.pull-consumer.topic": f"{self.topic}-pulled",
            "spring.main.banner-mode": "off",
            "logging.level.root": "error",
        }
        if self.broker.secure:
            security = {"access-key": self.broker.user, "secret-key": self.broker.password, "tls-enable": "true"}
            for role in "producer", "consumer", "pull-consumer":
                properties |= {f"rocketmq.{role}.{name}": value for name, value in security.items()}
        self.run_program(packages.jars(SPRING_STARTER), "spring", "SpringSuite", properties)

    def run_client(self, release, compression):
        source = self.create_topic(f"{self.topic}-input")
        target = self.create_topic(f"{self.topic}-output")
        if IS_REFERENCE:
            self.client().send(source, FORWARDED, {"TAGS": "paid", "KEYS": "order-1"}).ok()
        else:
            self.kafka_send(
                source, FORWARDED, key="order-1", headers={"x-tag": "paid"}, config={"compression.type": "lz4"}
            )
        properties = {"rocketmq.namesrv.addr": self.name_servers, "rocketmq.message.compressType": compression}
        properties["logback.configurationFile"] = SOURCES / "client/logback.xml"
        if self.broker.secure:
            properties |= {"suite.user": self.broker.user, "suite.secret": self.broker.password}
        self.run_program(rocketmq.jars(release), "client", "ClientSuite", properties)
        if not IS_REFERENCE and "SCENARIOS" not in os.environ:
            [record] = self.kafka_receive(target)
            headers = dict(record.headers())
            self.assertEqual((record.value(), headers["x-tag"], headers["x-keys"]), (FORWARDED, b"paid", b"order-1"))

    def run_program(self, libraries, directory, main, properties):
        shared = E2E / "testkit/Scenarios.java", SOURCES / "RocketMqScenarios.java"
        classes = packages.javac(libraries, *shared, *(SOURCES / directory).glob("*.java"))
        properties |= {"suite.prefix": self.topic, "suite.reference": IS_REFERENCE}
        options = [f"-D{name}={value}" for name, value in properties.items()]
        command = rocketmq.java(classes, main, secure=self.broker.secure, binary=self.binary, options=options)
        self.assertEqual(subprocess.call(command, timeout=500), 0, "a scenario failed; see the output above")
