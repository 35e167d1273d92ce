"""Sends the core produce, fetch, topic and group APIs to a live Kafka broker, in every version.

The requests are encoded from the schemas in the jar. Their values are chosen to get non-empty responses,
including errors. The probe_*.py scripts cover the remaining APIs.

Usage: probe.py CLIENTS_JAR PROXY_PORT
"""

import sys
import time

from client import Connection, batch, record
from codes import MEMBER_ID_REQUIRED
from schema import Schemas, versions

SCHEMAS = Schemas(sys.argv[1])
PORT = int(sys.argv[2])
TOPIC = "golden-probe"
# A ConsumerProtocolSubscription v0 for TOPIC: version, topic count, name length, name and null user data.
# It must be valid, because Kafka never responds to a JoinGroup request whose subscription it cannot parse.
SUBSCRIPTION = b"\0\0\0\0\0\1\0\x0c" + TOPIC.encode() + b"\xff\xff\xff\xff"


def has_field(kind, name, version, path):
    """Returns whether the field at the dotted `path` exists in this version of the "request" or "response"."""
    message = (SCHEMAS.requests if kind == "request" else SCHEMAS.responses)[SCHEMAS.key(name)]
    fields = message.fields
    for part in path.split("."):
        field = next((f for f in fields if f["name"].lower() == part.lower()), None)
        if field is None or version not in versions(field["versions"]):
            return False
        fields = field.get("fields") or message.structs.get(field["type"].removeprefix("[]"), [])
    return True


class Probe:
    """Sends requests, and reconnects if the broker closes the connection or does not respond."""

    def __init__(self):
        self.connection = Connection(SCHEMAS, PORT)

    def __call__(self, name, version, value):
        """Sends a request, omitting top-level fields that `version` lacks. Nested fields are not filtered."""
        fields = {k: v for k, v in value.items() if has_field("request", name, version, k)}
        response = self.connection.call(name, version, fields)
        if response is None or response == "timeout":
            print(f"{name} v{version}: {response}")
            self.connection = Connection(SCHEMAS, PORT)
        return response

    def all_versions(self, name, value, versioned_fields=None, min_version=None):
        """Sends a request in every stable version. `versioned_fields(version)` returns additional fields."""
        valid_versions = SCHEMAS.requests[SCHEMAS.key(name)].valid_versions
        max_version = valid_versions[-1] - (1 if SCHEMAS.requests[SCHEMAS.key(name)].is_latest_unstable else 0)
        for version in range(valid_versions[0] if min_version is None else min_version, max_version + 1):
            self(name, version, {**value, **(versioned_fields(version) if versioned_fields else {})})


def create_topic(probe):
    """Creates TOPIC, waits until it has a leader, and returns its ID."""
    for _ in range(60):
        probe(
            "CreateTopics",
            7,
            {"topics": [{"name": TOPIC, "numPartitions": 1, "replicationFactor": 1}], "timeoutMs": 5000},
        )
        topic = probe("Metadata", 12, {"topics": [{"name": TOPIC}], "allowAutoTopicCreation": False})["Topics"][0]
        if topic["ErrorCode"] == 0 and topic["Partitions"][0]["LeaderId"] == 1:
            time.sleep(0.5)
            return topic["TopicId"]
        time.sleep(0.5)
    raise SystemExit(f"topic {TOPIC} has no leader")


def main():
    probe = Probe()
    probe.all_versions("ApiVersions", {"clientSoftwareName": "golden", "clientSoftwareVersion": "1.0"})
    probe.all_versions(
        "CreateTopics",
        {"timeoutMs": 5000},
        lambda v: {
            "topics": [
                {
                    "name": f"{TOPIC}-{v}",
                    "numPartitions": 2,
                    "replicationFactor": 1,
                    "configs": [{"name": "retention.ms", "value": "3600000"}],
                },
                {
                    "name": f"{TOPIC}-a{v}",
                    "numPartitions": -1,
                    "replicationFactor": -1,
                    "assignments": [{"partitionIndex": 0, "brokerIds": [1]}],
                },
                {"name": "bad name", "numPartitions": 1, "replicationFactor": 1},
            ]
        },
    )
    topic_id = create_topic(probe)

    # Before v4, a request for an unknown topic would create it, so those versions use an invalid name.
    probe.all_versions(
        "Metadata",
        {"includeTopicAuthorizedOperations": True, "includeClusterAuthorizedOperations": True},
        lambda v: {
            "topics": [{"name": TOPIC}, {"name": "no-such-topic" if v >= 4 else "bad name"}],
            "allowAutoTopicCreation": False,
        },
    )
    probe("Metadata", 12, {"topics": None})
    probe("Metadata", 1, {"topics": []})
    probe("Metadata", 0, {"topics": []})

    def topic(version, name_field, first_version_with_id, **rest):
        """Returns a topic entry that identifies TOPIC by name or by ID, as `version` requires."""
        return {"topicId": topic_id, **rest} if version >= first_version_with_id else {name_field: TOPIC, **rest}

    probe.all_versions(
        "Produce",
        {"acks": -1, "timeoutMs": 3000},
        lambda v: {
            "topicData": [
                topic(
                    v,
                    "name",
                    13,
                    partitionData=[
                        {
                            "index": 0,
                            "records": batch([record(0, b"k"), record(1, None, b"v", 5, [(b"h", b"x"), (b"n", None)])]),
                        }
                    ],
                )
            ]
        },
        min_version=3,
    )
    # Errors: a timestamp two hours in the future, and an unknown partition.
    for version in (3, 8, 9, 13):
        probe(
            "Produce",
            version,
            {
                "acks": 1,
                "timeoutMs": 3000,
                "topicData": [
                    topic(
                        version,
                        "name",
                        13,
                        partitionData=[
                            {"index": 0, "records": batch([record(0), record(1, timestamp_delta=7_200_000)])},
                            {"index": 9, "records": batch()},
                        ],
                    )
                ],
            },
        )

    def fetch_topics(version, offset):
        partition = {"partition": 0, "fetchOffset": offset, "partitionMaxBytes": 1 << 20}
        if version >= 9:
            partition["currentLeaderEpoch"] = 0
        if version >= 12:
            partition["lastFetchedEpoch"] = 0
        return {"topics": [topic(version, "topic", 13, partitions=[partition])]}

    probe.all_versions(
        "Fetch",
        {"maxWaitMs": 10, "minBytes": 1, "maxBytes": 1 << 20, "rackId": "r1"},
        lambda v: {"isolationLevel": v % 2, **fetch_topics(v, 0)},
    )
    # An offset that is out of range.
    for version in (4, 12, 16):
        probe("Fetch", version, {"maxWaitMs": 10, "minBytes": 1, "maxBytes": 1 << 20, **fetch_topics(version, 999)})
    # Create a fetch session and update it, then use an unknown session.
    session = probe(
        "Fetch",
        11,
        {"maxWaitMs": 10, "minBytes": 1, "maxBytes": 1 << 20, "sessionId": 0, "sessionEpoch": 0, **fetch_topics(11, 0)},
    )["SessionId"]
    probe(
        "Fetch",
        11,
        {
            "maxWaitMs": 10,
            "minBytes": 1,
            "maxBytes": 1 << 20,
            "sessionId": session,
            "sessionEpoch": 1,
            "topics": [],
            "forgottenTopicsData": [{"topic": TOPIC, "partitions": [0]}],
        },
    )
    probe(
        "Fetch",
        16,
        {
            "maxWaitMs": 10,
            "minBytes": 1,
            "maxBytes": 1 << 20,
            "sessionId": 77,
            "sessionEpoch": 5,
            "topics": [],
            "forgottenTopicsData": [{"topicId": topic_id, "partitions": [0, 1]}],
        },
    )

    # The latest offset, the earliest offset, the maximum timestamp, and a lookup by time.
    for timestamp in (-1, -2, -3, 5):
        probe.all_versions(
            "ListOffsets",
            {"replicaId": -1, "isolationLevel": 1},
            lambda v: {
                "timeoutMs": 1000,
                "topics": [
                    {
                        "name": TOPIC,
                        "partitions": [
                            {"partitionIndex": 0, "timestamp": timestamp}
                            | ({"currentLeaderEpoch": 0} if v >= 4 else {})
                        ],
                    }
                ],
            },
        )
    probe.all_versions("InitProducerId", {"transactionalId": None, "transactionTimeoutMs": 60000})
    for _ in range(20):
        if probe("InitProducerId", 4, {"transactionalId": None, "transactionTimeoutMs": 60000})["ErrorCode"] == 0:
            break
        time.sleep(0.3)
    probe.all_versions("InitProducerId", {"transactionalId": None, "transactionTimeoutMs": 60000})
    probe.all_versions(
        "OffsetForLeaderEpoch",
        {"replicaId": -1},
        lambda v: {
            "topics": [
                {
                    "topic": TOPIC,
                    "partitions": [
                        {"partition": 0, "leaderEpoch": 0, "currentLeaderEpoch": -1},
                        {"partition": 9, "leaderEpoch": 0},
                    ],
                }
            ]
        },
    )
    probe.all_versions(
        "DeleteRecords",
        {
            "timeoutMs": 1000,
            "topics": [
                {"name": TOPIC, "partitions": [{"partitionIndex": 0, "offset": 1}, {"partitionIndex": 9, "offset": 1}]}
            ],
        },
    )
    keys = ["retention.ms", "cleanup.policy", "min.insync.replicas"]
    probe.all_versions(
        "DescribeConfigs",
        {"includeSynonyms": True},
        lambda v: {
            "includeDocumentation": True,
            "resources": [
                {"resourceType": 2, "resourceName": f"{TOPIC}-2", "configurationKeys": keys},
                {"resourceType": 2, "resourceName": "no-such-topic", "configurationKeys": None},
            ],
        },
    )
    probe("DescribeConfigs", 4, {"resources": [{"resourceType": 2, "resourceName": TOPIC, "configurationKeys": None}]})
    probe.all_versions(
        "IncrementalAlterConfigs",
        {
            "validateOnly": False,
            "resources": [
                {
                    "resourceType": 2,
                    "resourceName": TOPIC,
                    "configs": [
                        {"name": "retention.ms", "configOperation": 0, "value": "1000000"},
                        {"name": "segment.ms", "configOperation": 1, "value": None},
                    ],
                },
                {
                    "resourceType": 2,
                    "resourceName": f"{TOPIC}-3",
                    "configs": [{"name": "nope", "configOperation": 0, "value": "1"}],
                },
            ],
        },
    )
    probe.all_versions(
        "CreatePartitions",
        {"timeoutMs": 5000, "validateOnly": False},
        lambda v: {
            "topics": [
                {"name": f"{TOPIC}-2", "count": 3 + v, "assignments": None if v % 2 else [{"brokerIds": [1]}]},
                {"name": "no-such-topic", "count": 2, "assignments": None},
            ]
        },
    )
    probe.all_versions(
        "DescribeCluster", {"includeClusterAuthorizedOperations": True, "endpointType": 1, "includeFencedBrokers": True}
    )
    probe.all_versions("DescribeCluster", {"endpointType": 2}, min_version=1)
    probe.all_versions(
        "DescribeTopicPartitions",
        {"topics": [{"name": f"{TOPIC}-2"}, {"name": "no-such-topic"}], "responsePartitionLimit": 1},
    )
    probe.all_versions(
        "DescribeTopicPartitions",
        {
            "topics": [{"name": f"{TOPIC}-2"}],
            "responsePartitionLimit": 1,
            "cursor": {"topicName": f"{TOPIC}-2", "partitionIndex": 1},
        },
    )
    probe.all_versions("DescribeLogDirs", {"topics": [{"topic": TOPIC, "partitions": [0]}]})
    classic_groups(probe, topic_id)
    consumer_and_share_groups(probe)
    probe.all_versions(
        "DeleteTopics",
        {"timeoutMs": 5000},
        lambda v: (
            {"topics": [{"name": f"{TOPIC}-{v}"}, {"name": None, "topicId": "11" * 16}]}
            if v >= 6
            else {"topicNames": [f"{TOPIC}-{v + 1}", "no-such-topic"]}
        ),
    )


def classic_groups(probe, topic_id):
    """Probes the classic group protocol and the offset APIs."""
    group = "golden-probe-group"
    for _ in range(30):
        if probe("FindCoordinator", 4, {"keyType": 0, "coordinatorKeys": [group]})["Coordinators"][0]["ErrorCode"] == 0:
            break
        time.sleep(0.3)
    probe.all_versions(
        "FindCoordinator", {"keyType": 0}, lambda v: {"coordinatorKeys": [group, "other"]} if v >= 4 else {"key": group}
    )
    time.sleep(1)
    # One group per JoinGroup version. The other APIs use the nearest version that they have.
    for version in range(10):
        name = f"{group}-{version}"
        join_request = {
            "groupId": name,
            "sessionTimeoutMs": 10000,
            "rebalanceTimeoutMs": 10000,
            "memberId": "",
            "protocolType": "consumer",
            "reason": "golden",
            "protocols": [{"name": "range", "metadata": SUBSCRIPTION}, {"name": "roundrobin", "metadata": b""}],
        }
        joined = probe("JoinGroup", version, join_request)
        if joined["ErrorCode"] == MEMBER_ID_REQUIRED:
            joined = probe("JoinGroup", version, {**join_request, "memberId": joined["MemberId"]})
        member, generation = joined["MemberId"], joined["GenerationId"]
        membership = {"groupId": name, "generationId": generation, "memberId": member}
        probe(
            "SyncGroup",
            min(version, 5),
            {
                **membership,
                "protocolType": "consumer",
                "protocolName": "range",
                "assignments": [{"memberId": member, "assignment": b"asg"}],
            },
        )
        probe("Heartbeat", min(version, 4), membership)
        partition = {"partitionIndex": 0, "committedOffset": 2, "committedMetadata": "m"}
        if version >= 6:
            partition["committedLeaderEpoch"] = 0
        probe(
            "OffsetCommit",
            max(version, 2),
            {
                "groupId": name,
                "generationIdOrMemberEpoch": generation,
                "memberId": member,
                "retentionTimeMs": -1,
                "topics": [{"name": TOPIC, "partitions": [partition]}],
            },
        )
        if version == 9:
            partition = {
                "partitionIndex": 0,
                "committedOffset": 2,
                "committedLeaderEpoch": 0,
                "committedMetadata": None,
            }
            probe(
                "OffsetCommit",
                10,
                {
                    "groupId": name,
                    "generationIdOrMemberEpoch": generation,
                    "memberId": member,
                    "topics": [{"topicId": topic_id, "partitions": [partition]}],
                },
            )
        if version <= 5:
            probe(
                "LeaveGroup",
                version,
                {"groupId": name, "memberId": member}
                if version <= 2
                else {
                    "groupId": name,
                    "members": [
                        {"memberId": member} | ({"reason": "done"} if version >= 5 else {}),
                        {"memberId": "x", "groupInstanceId": "static"},
                    ],
                },
            )
    name = f"{group}-9"
    probe.all_versions(
        "OffsetFetch",
        {"requireStable": True},
        lambda v: (
            {"groupId": name, "topics": [{"name": TOPIC, "partitionIndexes": [0, 1]}]}
            if v < 8
            else {
                "groups": [
                    {
                        "groupId": name,
                        "topics": [{"topicId": topic_id, "partitionIndexes": [0]}]
                        if v >= 10
                        else [{"name": TOPIC, "partitionIndexes": [0, 1]}],
                    },
                    {"groupId": "other", "topics": None},
                ]
            }
        ),
    )
    probe("OffsetFetch", 7, {"groupId": name, "topics": None})
    # Static membership (KIP-345).
    static_join = {
        "groupId": f"{group}-static",
        "sessionTimeoutMs": 10000,
        "rebalanceTimeoutMs": 10000,
        "groupInstanceId": "i1",
        "protocolType": "consumer",
        "protocols": [{"name": "range", "metadata": SUBSCRIPTION}],
    }
    for version in (5, 9):
        joined = probe("JoinGroup", version, static_join)
        membership = {
            "groupId": static_join["groupId"],
            "generationId": joined["GenerationId"],
            "memberId": joined["MemberId"],
            "groupInstanceId": "i1",
        }
        probe("SyncGroup", 3, {**membership, "assignments": [{"memberId": joined["MemberId"], "assignment": b""}]})
        probe("Heartbeat", 3, membership)
        probe("Heartbeat", 4, {**membership, "memberId": "another"})
    probe(
        "LeaveGroup",
        5,
        {"groupId": static_join["groupId"], "members": [{"memberId": "", "groupInstanceId": "i1", "reason": None}]},
    )
    probe.all_versions("DescribeGroups", {"groups": [name, "no-such-group"], "includeAuthorizedOperations": True})
    probe.all_versions("ListGroups", {"statesFilter": ["Stable"], "typesFilter": ["classic"]})
    probe.all_versions("DeleteGroups", {"groupsNames": [f"{group}-0", "no-such-group"]})
    probe.all_versions(
        "AlterConfigs",
        {
            "validateOnly": False,
            "resources": [
                {"resourceType": 2, "resourceName": TOPIC, "configs": [{"name": "retention.ms", "value": "1000000"}]},
                {"resourceType": 2, "resourceName": "no-such-topic", "configs": []},
            ],
        },
    )
    # Error responses whose other fields differ from those of a successful response.
    probe("JoinGroup", 9, {"groupId": "", "protocolType": "consumer"})
    probe("SyncGroup", 5, {"groupId": "other", "generationId": 1, "memberId": "x"})


def consumer_and_share_groups(probe):
    """Joins, receives an assignment, heartbeats and leaves. Then heartbeats as an unknown member."""
    for api, group, fields in [
        ("ConsumerGroupHeartbeat", "golden-probe-consumers", {"topicPartitions": []}),
        ("ShareGroupHeartbeat", "golden-probe-sharers", {}),
    ]:
        message = SCHEMAS.requests[SCHEMAS.key(api)]
        for version in range(message.valid_versions[0], message.valid_versions[-1] + 1):
            member = {"groupId": f"{group}-{version}", "memberId": f"member-{version}"}
            joining = {
                **member,
                "memberEpoch": 0,
                "rackId": "r1",
                "rebalanceTimeoutMs": 10000,
                "subscribedTopicNames": [TOPIC],
                **fields,
            }
            for _ in range(30):
                joined = probe(api, version, joining)
                if joined["ErrorCode"] == 0:
                    break
                time.sleep(0.3)
            for _ in range(10):
                if joined["Assignment"] and joined["Assignment"]["TopicPartitions"]:
                    break
                time.sleep(0.5)
                joined = probe(api, version, {**member, "memberEpoch": joined["MemberEpoch"]})
            probe(api, version, {**member, "memberEpoch": joined["MemberEpoch"]})
            probe(api, version, {**member, "memberEpoch": -1})
            probe(api, version, {**member, "memberId": "nobody", "memberEpoch": 5})


main()
