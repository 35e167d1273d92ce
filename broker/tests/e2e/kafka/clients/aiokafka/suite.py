"""Tests aiokafka against the broker given by the first argument or $BOOTSTRAP."""

import asyncio
import logging
import os
import time

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition, errors
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, NewTopic, RecordsToDelete
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.structs import OffsetAndMetadata

from testkit.polling import eventually_async
from testkit.records import (
    BROKERS,
    CODECS,
    CONNECT,
    REPLICAS,
    RUN_ID,
    TIMEOUT_S,
    Checks,
    Record,
    assert_same_records,
    numbered_records,
    sample_records,
)

logging.disable(logging.CRITICAL)


def name(n):
    return f"aiokafka-{n}-{RUN_ID}"


async def raises(expected, what, awaitable):
    try:
        await awaitable
    except expected:
        return
    raise AssertionError(f"{what}: expected {expected.__name__}, got success")


class Suite:
    def __init__(self, admin):
        self.admin = admin
        if "RESTART_SECONDS" in os.environ:
            # The admin client picks a random node, even one that is down, and does not retry.
            admin._client.get_random_node = lambda: 1

    async def topic(self, n, partitions, configs=None):
        unique = name(n)
        await self.create(unique, partitions, configs)
        return unique

    async def create(self, unique, partitions, configs=None):
        response = await self.admin.create_topics([NewTopic(unique, partitions, REPLICAS, topic_configs=configs or {})])
        for _, code, *_ in response.topic_errors:
            if code:
                raise errors.for_code(code)
        await eventually_async(lambda: self.has_leaders(unique, partitions), f"{unique} has leaders", TIMEOUT_S)

    async def has_leaders(self, unique, partitions):
        """Returns whether every partition has a leader. Until then, a record sent with acks=0 can be lost."""
        description = (await self.admin.describe_topics([unique]))[0]
        if len(description["partitions"]) != partitions:
            return False
        c = consumer()
        await c.start()
        try:
            await asyncio.wait_for(c.end_offsets([TopicPartition(unique, p) for p in range(partitions)]), 2)
            return True
        except (errors.KafkaError, asyncio.TimeoutError):
            return False
        finally:
            await c.stop()

    async def describe_cluster(self):
        description = await self.admin.describe_cluster()
        assert len(description["brokers"]) == BROKERS and description["cluster_id"], description

    async def topics(self):
        t = await self.topic("admin", 3)
        assert t in await self.admin.list_topics()
        await raises(errors.TopicAlreadyExistsError, "existing", self.create(t, 3))
        await raises(errors.InvalidTopicError, "invalid name", self.create("no spaces", 1))
        await self.admin.delete_topics([t])

        async def gone():
            return t not in await self.admin.list_topics()

        await eventually_async(gone, "the topic is deleted", TIMEOUT_S)

    async def create_partitions(self):
        t = await self.topic("grown", 2)
        await self.admin.create_partitions({t: NewPartitions(5)})
        await eventually_async(lambda: self.has_leaders(t, 5), "five partitions", TIMEOUT_S)
        await raises(errors.InvalidPartitionsError, "fewer", self.admin.create_partitions({t: NewPartitions(3)}))

    async def configs(self):
        t = await self.topic("configs", 1, {"retention.ms": "123456"})
        response = await self.admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, t)])
        entries = {entry[0]: entry[1] for response in response for entry in response.resources[0][4]}
        assert entries["retention.ms"] == "123456" and entries["cleanup.policy"] == "delete", entries

    async def produce_and_verify(self, codec, acks, idempotent):
        t = await self.topic(f"shapes-{codec}-{acks}-{idempotent}", 3)
        config = {"compression_type": codec, "acks": acks, "enable_idempotence": idempotent}
        sent = await send(t, sample_records(3), **config)
        sent += await send(t, sample_records(3), **config)
        assert_same_records(sent, await read_all(t, 3, len(sent)))

    async def large(self, codec):
        t = await self.topic(f"large-{codec}", 1)
        sent = []
        for _ in range(3):
            sent += await send(t, [Record(0, time.time_ns().to_bytes(8, "big") * 112_500)], compression_type=codec)
        assert_same_records(sent, await read_all(t, 1, 3))
        assert_same_records(sent, await read_all(t, 1, 3, max_partition_fetch_bytes=100, fetch_max_bytes=100))

    async def many_small(self):
        t = await self.topic("small", 4)
        sent = await send(t, numbered_records(4, 10_000), max_batch_size=4096)
        assert_same_records(sent, await read_all(t, 4, len(sent)))

    async def auto_create(self):
        t = name("auto")
        assert_same_records(await send(t, [Record(0, b"first")]), await read_all(t, 1, 1))

    async def oversized(self):
        t = await self.topic("oversized", 1)
        config = {"max_batch_size": 8_000_000}
        await raises(errors.MessageSizeTooLargeError, "2 MB", send(t, [Record(0, bytes(2_000_000))], **config))
        assert (await send(t, [Record(0, b"small")]))[0].offset == 0

    async def by_time(self):
        t = await self.topic("time", 1)
        start = int(time.time() - 3600) * 1000
        sent = await send(t, numbered_records(1, 50, start), max_batch_size=300)
        p = TopicPartition(t, 0)
        c = consumer()
        await c.start()
        c.assign([p])
        for at, offset in [(0, 0), (42_000, 42), (42_001, 43)]:
            assert (await c.offsets_for_times({p: start + at}))[p].offset == offset, f"offset at {at}"
        assert (await c.offsets_for_times({p: start + 49_001}))[p] is None
        assert (await c.beginning_offsets([p]))[p] == 0 and (await c.end_offsets([p]))[p] == 50
        c.seek(p, 33)
        assert_same_records(sent[33:], await poll(c, 17))
        await c.seek_to_beginning(p)
        assert_same_records(sent, await poll(c, 50))
        await c.seek_to_end(p)
        assert await c.position(p) == 50
        more = await send(t, numbered_records(1, 3))
        assert_same_records(more, await poll(c, 3))
        await c.stop()

    async def delete_records(self):
        t = await self.topic("purged", 1)
        sent = await send(t, numbered_records(1, 30))
        await self.admin.delete_records({TopicPartition(t, 0): RecordsToDelete(before_offset=20)})
        assert_same_records(sent[20:], await read_all(t, 1, 10))

    async def recreate(self):
        t = await self.topic("reborn", 1)
        await send(t, numbered_records(1, 20))
        await self.admin.delete_topics([t])

        async def recreated():
            try:
                await self.create(t, 1)
                return True
            except errors.TopicAlreadyExistsError:
                return False

        await eventually_async(recreated, "the topic is recreated", TIMEOUT_S)
        sent = await send(t, numbered_records(1, 4))
        assert sent[0].offset == 0
        assert_same_records(sent, await read_all(t, 1, 4))

    async def resume(self):
        t, group = await self.topic("resume", 1), name("resume-group")
        sent = await send(t, numbered_records(1, 30))
        first = await member(t, group)
        assert_same_records(sent, await poll(first, 30))
        p = TopicPartition(t, 0)
        await first.commit({p: OffsetAndMetadata(17, "a note")})
        await first.stop()
        second = await member(t, group)
        assert_same_records(sent[17:], await poll(second, 13))
        assert await second.committed(p) == 17
        await second.stop()
        offsets = await self.admin.list_consumer_group_offsets(group)
        assert offsets[p] == OffsetAndMetadata(17, "a note"), offsets

    async def rebalance(self):
        t, group = await self.topic("share", 4), name("share-group")
        first = await member(t, group)
        await wait_for_assignment("first member owns 4 partitions", (first, 4))
        second = await member(t, group)
        await wait_for_assignment("each member owns 2 partitions", (first, 2), (second, 2))
        sent = await send(t, numbered_records(4, 80))
        got = []

        async def all_received():
            got.extend(await poll_once(first) + await poll_once(second))
            return len(got) >= 80

        await eventually_async(all_received, "80 records", TIMEOUT_S)
        assert_same_records(sent, got)
        await first.commit()
        await second.commit()
        await second.stop()
        assert await wait_for_assignment("first member owns 4 partitions again", (first, 4)) == [], (
            "committed records were redelivered"
        )
        more = await send(t, numbered_records(4, 20))
        assert_same_records(more, await poll(first, 20))
        await first.stop()

    async def static_member(self):
        t, group = await self.topic("static", 4), name("static-group")
        first = await member(t, group, group_instance_id="one")
        second = await member(t, group, group_instance_id="two")
        await wait_for_assignment("each member owns 2 partitions", (first, 2), (second, 2))
        before = second.assignment()
        await second.stop()
        restarted = await member(t, group, group_instance_id="two")
        await wait_for_assignment("the static member has rejoined", (first, 2), (restarted, 2))
        assert restarted.assignment() == before
        await restarted.stop()
        await first.stop()


async def send(t, records, **config):
    """Sends the records and stores the offsets that the broker returned in them."""
    config = {"linger_ms": 5, "max_request_size": 8_000_000, **config}
    producer = AIOKafkaProducer(**CONNECT, **config)
    await producer.start()
    try:
        futures = [await producer.send(t, r.value, r.key, r.partition, r.timestamp, r.headers or None) for r in records]
        for record, future in zip(records, futures):
            metadata = await asyncio.wait_for(future, TIMEOUT_S)
            if metadata is not None and config.get("acks") != 0:
                record.offset = metadata.offset
    finally:
        await producer.stop()
    return records


class Consumer(AIOKafkaConsumer):
    async def stop(self):
        """Works around aiokafka 0.14, which raises CancelledError before closing its connections if a fetch
        is waiting for a node that is down.
        """
        try:
            await super().stop()
        except asyncio.CancelledError:
            if "RESTART_SECONDS" not in os.environ or not self._fetcher._closed:
                raise
            await self._client.close()


def consumer(**config):
    config = {"auto_offset_reset": "earliest", "enable_auto_commit": False, "fetch_max_wait_ms": 50, **config}
    return Consumer(**CONNECT, **config)


async def member(t, group, **config):
    c = consumer(group_id=group, session_timeout_ms=6000, heartbeat_interval_ms=200, **config)
    c.subscribe([t])
    await c.start()
    return c


async def poll_once(c, timeout_ms=50):
    batches = await c.getmany(timeout_ms=timeout_ms)
    return [
        Record(m.partition, m.value, m.key, list(m.headers), m.timestamp, m.offset)
        for messages in batches.values()
        for m in messages
    ]


async def poll(c, count):
    records = []
    deadline = time.monotonic() + TIMEOUT_S
    while len(records) < count and time.monotonic() < deadline:
        records.extend(await poll_once(c, 100))
    assert len(records) == count, f"records consumed: expected {count}, got {len(records)}"
    return records


async def read_all(t, partitions, count, **config):
    c = consumer(**config)
    await c.start()
    c.assign([TopicPartition(t, p) for p in range(partitions)])
    try:
        return await poll(c, count)
    finally:
        await c.stop()


async def wait_for_assignment(what, *expected):
    """Polls each (consumer, count) until it owns `count` partitions. Returns the records received meanwhile."""
    records = []

    async def settled():
        for c, _ in expected:
            records.extend(await poll_once(c, 20))
        return all(len(c.assignment()) == count for c, count in expected)

    await eventually_async(settled, what, TIMEOUT_S)
    return records


async def main():
    checks = Checks()
    admin = AIOKafkaAdminClient(**CONNECT)
    await admin.start()
    suite = Suite(admin)
    await checks.run_async("describe cluster", suite.describe_cluster)
    await checks.run_async("create and delete topics; reject invalid ones", suite.topics)
    await checks.run_async("create partitions", suite.create_partitions)
    await checks.run_async("describe topic configs", suite.configs)
    for codec in CODECS:
        for acks in (1, "all") if "RESTART_SECONDS" in os.environ else (0, 1, "all"):
            await checks.run_async(f"produce {codec} acks={acks}", suite.produce_and_verify, codec, acks, False)
        await checks.run_async(f"produce {codec} idempotent", suite.produce_and_verify, codec, "all", True)
        await checks.run_async(f"produce {codec} 900 KB records", suite.large, codec)
    await checks.run_async("many small records keep their order", suite.many_small)
    await checks.run_async("auto-create by produce", suite.auto_create)
    await checks.run_async("record over max.message.bytes is rejected", suite.oversized)
    await checks.run_async("offset lookup by timestamp, and seeking", suite.by_time)
    await checks.run_async("DeleteRecords advances the log start offset", suite.delete_records)
    await checks.run_async("a recreated topic has only new records", suite.recreate)
    await checks.run_async("a new member resumes from the committed offset", suite.resume)
    await checks.run_async("two members share partitions, one leaves", suite.rebalance)
    await checks.run_async("a restarted static member keeps its partitions", suite.static_member)
    await admin.close()
    checks.close()


asyncio.run(main())
