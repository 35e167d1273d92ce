"""Like probe.py, but for the APIs that administration tools use.

Prints each request with its response, so that the output of two fresh brokers with node ID 1 can be compared.

Usage: probe_admin.py CLIENTS_JAR PROXY_PORT BROKER_PORT
"""

import sys
import time

import codes
from client import Connection, batch
from schema import Schemas

SCHEMAS = Schemas(sys.argv[1])
CONNECTION = Connection(SCHEMAS, int(sys.argv[2]))
# Bypasses the proxy, for setup requests and for those that would reveal a local directory path.
UNRECORDED = Connection(SCHEMAS, int(sys.argv[3]))
TOPIC, OTHER_TOPIC = "golden-admin", "golden-other"
# A ConsumerProtocolSubscription v0 for TOPIC; see probe.py.
SUBSCRIPTION = b"\0\0\0\0\0\1\0\x0c" + TOPIC.encode() + b"\xff\xff\xff\xff"
RETRIABLE_ERRORS = (
    codes.UNKNOWN_TOPIC_OR_PARTITION,
    codes.NOT_LEADER_OR_FOLLOWER,
    codes.COORDINATOR_LOAD_IN_PROGRESS,
    codes.COORDINATOR_NOT_AVAILABLE,
    codes.NOT_COORDINATOR,
)


def call(name, version, value):
    """Sends a request through the proxy, and prints it with its response."""
    response = CONNECTION.call(name, version, value)
    print(f"{name} v{version} {value}\n    {response}")
    return response


def versions(name):
    return SCHEMAS.requests[SCHEMAS.key(name)].valid_versions


def call_until_ready(name, version, value, error_code_of):
    """Repeats an unrecorded request until its partition leader or coordinator is available."""
    while error_code_of(response := UNRECORDED.call(name, version, value)) in RETRIABLE_ERRORS:
        time.sleep(0.2)
    return response


def security():
    acl = {
        "resourceType": 2,
        "resourceName": TOPIC,
        "principal": "User:a",
        "host": "*",
        "operation": 3,
        "permissionType": 3,
    }
    acl_filter = {
        "resourceTypeFilter": 1,
        "patternTypeFilter": 1,
        "operation": 1,
        "permissionType": 1,
        "resourceNameFilter": None,
    }
    for version in versions("DescribeAcls"):
        call("DescribeAcls", version, acl_filter)
        call("CreateAcls", version, {"creations": [acl, acl]})
        call("DeleteAcls", version, {"filters": [acl_filter, acl_filter]})
    for users in (None, [], ["a"], ["a", "b", "a", ""]):
        call("DescribeUserScramCredentials", 0, {"users": users and [{"name": name} for name in users]})
    deletion = {"name": "a", "mechanism": 1}
    upsertion = {**deletion, "iterations": 4096, "salt": b"salt", "saltedPassword": bytes(32)}
    invalid = [
        ([], [{**upsertion, **field}])
        for field in ({"name": ""}, {"mechanism": 0}, {"iterations": 4095}, {"iterations": 16385})
    ]
    for deletions, upsertions in (
        *invalid,
        ([], []),
        ([deletion], []),
        ([], [upsertion]),
        ([deletion], [upsertion]),
        ([deletion], []),
    ):
        call("AlterUserScramCredentials", 0, {"deletions": deletions, "upsertions": upsertions})


def elections_and_reassignments():
    topic_partitions = [(TOPIC, [0, 1, 7, -1]), ("no-such", [0]), ("empty", [])]
    for version in versions("ElectLeaders"):
        for kind in ({}, {"electionType": 1}) if version else ({},):
            call(
                "ElectLeaders",
                version,
                {
                    **kind,
                    "topicPartitions": [{"topic": topic, "partitions": indexes} for topic, indexes in topic_partitions],
                },
            )
            call("ElectLeaders", version, {**kind, "topicPartitions": None})
    call("ElectLeaders", 2, {"electionType": 9, "topicPartitions": [{"topic": TOPIC, "partitions": [0]}]})
    # Pairs of partition index and target replicas. None cancels a reassignment.
    reassignments = [(0, [1]), (0, [9]), (0, None), (0, []), (0, [1, 1]), (0, [1, 9]), (0, [-1]), (7, [1]), (7, None)]
    topics = [
        {
            "name": TOPIC,
            "partitions": [{"partitionIndex": index, "replicas": replicas} for index, replicas in reassignments],
        }
    ]
    topics.append({"name": "no-such", "partitions": [{"partitionIndex": 0, "replicas": [1]}]})
    for version in versions("AlterPartitionReassignments"):
        call("AlterPartitionReassignments", version, {"topics": topics})
    call("AlterPartitionReassignments", 1, {"topics": topics, "allowReplicationFactorChange": False})
    call("ListPartitionReassignments", 0, {"topics": None})
    call(
        "ListPartitionReassignments",
        0,
        {"topics": [{"name": topic, "partitionIndexes": indexes} for topic, indexes in topic_partitions]},
    )
    log_dir = UNRECORDED.call("DescribeLogDirs", 1, {"topics": []})["Results"][0]["LogDir"]
    topics = [{"name": topic, "partitions": indexes} for topic, indexes in topic_partitions]
    for version in versions("AlterReplicaLogDirs"):
        call("AlterReplicaLogDirs", version, {"dirs": [{"path": "/no/such", "topics": topics}]})
    print(
        "move to the current log directory",
        UNRECORDED.call("AlterReplicaLogDirs", 2, {"dirs": [{"path": log_dir, "topics": topics}]}),
    )


def quorum_and_features():
    for version in versions("DescribeQuorum"):
        for name, indexes in (
            ("__cluster_metadata", [0]),
            ("__cluster_metadata", [1]),
            (TOPIC, [0]),
            ("__cluster_metadata", [0, 0]),
        ):
            call(
                "DescribeQuorum",
                version,
                {"topics": [{"topicName": name, "partitions": [{"partitionIndex": index} for index in indexes]}]},
            )
    call("DescribeQuorum", 2, {"topics": []})
    call("UnregisterBroker", 0, {"brokerId": 9})
    voter = {"clusterId": None, "voterId": 9, "voterDirectoryId": "07" * 16}
    for version in versions("AddRaftVoter"):
        call(
            "AddRaftVoter",
            version,
            {**voter, "timeoutMs": 1000, "listeners": [{"name": "CONTROLLER", "host": "other", "port": 9093}]},
        )
    call("RemoveRaftVoter", 0, voter)
    for version in versions("UpdateFeatures"):
        for name, level in (("no.such", 1), ("metadata.version", 30)):
            call("UpdateFeatures", version, {"featureUpdates": [{"feature": name, "maxVersionLevel": level}]})
    # Each update is (feature, level, upgrade type): 1 is an upgrade, 2 a safe and 3 an unsafe downgrade.
    for updates in (
        [],
        [("metadata.version", 31, 1)],
        [("metadata.version", 20, 1)],
        [("metadata.version", 20, 2)],
        [("metadata.version", 20, 3)],
        [("metadata.version", 3, 2)],
        [("metadata.version", 0, 2)],
        [("metadata.version", -1, 2)],
        [("metadata.version", 30, 9)],
        [("kraft.version", 0, 1)],
        [("kraft.version", 0, 2)],
        [("kraft.version", 2, 1)],
        [("no.such", 0, 2)],
        [("no.such", 0, 1)],
        [("", 1, 1)],
        [("metadata.version", 30, 1), ("no.such", 1, 1)],
        [("metadata.version", 30, 1)] * 2,
    ):
        updates = [{"feature": name, "maxVersionLevel": level, "upgradeType": kind} for name, level, kind in updates]
        call("UpdateFeatures", 1, {"featureUpdates": updates, "validateOnly": True})
    setting = {"name": "consumer.session.timeout.ms", "configOperation": 0, "value": "50000"}
    CONNECTION.call(
        "IncrementalAlterConfigs",
        1,
        {"resources": [{"resourceType": 32, "resourceName": "golden-set", "configs": [setting]}]},
    )
    time.sleep(1)
    call("ListConfigResources", 0, {})
    # Resource types: 2 topic, 4 broker, 8 broker logger, 16 client metrics, 32 group. 0 and 99 are invalid.
    for resource_types in ([], [2], [4, 8], [32], [16], [2, 2], [0], [2, 99]):
        call("ListConfigResources", 1, {"resourceTypes": resource_types})


def producers_and_transactions():
    producer = call_until_ready("InitProducerId", 4, {"transactionalId": None}, lambda response: response["ErrorCode"])[
        "ProducerId"
    ]
    data = [{"name": TOPIC, "partitionData": [{"index": 0, "records": batch(producer=(producer, 0, 0))}]}]
    call_until_ready(
        "Produce",
        9,
        {"acks": -1, "timeoutMs": 5000, "topicData": data},
        lambda response: response["Responses"][0]["PartitionResponses"][0]["ErrorCode"],
    )
    topic_partitions = [(TOPIC, [0, 1, 7]), ("no-such", [0]), ("no good", [0])]
    call(
        "DescribeProducers",
        0,
        {"topics": [{"name": topic, "partitionIndexes": indexes} for topic, indexes in topic_partitions]},
    )
    call_until_ready("FindCoordinator", 3, {"key": "none", "keyType": 1}, lambda response: response["ErrorCode"])
    call_until_ready(
        "DescribeTransactions",
        0,
        {"transactionalIds": ["none"]},
        lambda response: response["TransactionStates"][0]["ErrorCode"],
    )
    call("DescribeTransactions", 0, {"transactionalIds": ["none", ""]})
    for version in versions("ListTransactions"):
        call(
            "ListTransactions",
            version,
            {
                "stateFilters": ["Ongoing", "ongoing", "Nope", "Dead", "PrepareEpochFence", "Nope"],
                "producerIdFilters": [5],
            },
        )
    call("ListTransactions", 2, {"transactionalIdPattern": "("})


def offset_deletion():
    def delete(group, topic_partitions):
        topics = [
            {"name": topic, "partitions": [{"partitionIndex": index} for index in indexes]}
            for topic, indexes in topic_partitions
        ]
        call("OffsetDelete", 0, {"groupId": group, "topics": topics})

    def join(group, kind):
        protocols = [{"name": "range", "metadata": SUBSCRIPTION}]
        value = {
            "groupId": group,
            "sessionTimeoutMs": 30000,
            "rebalanceTimeoutMs": 30000,
            "protocolType": kind,
            "protocols": protocols,
        }
        call_until_ready("JoinGroup", 3, value, lambda response: response["ErrorCode"])

    call_until_ready("FindCoordinator", 3, {"key": "kept"}, lambda response: response["ErrorCode"])
    topics = [{"name": TOPIC, "partitions": [{"partitionIndex": 0, "committedOffset": 1}]}]
    value = {"groupId": "kept", "generationIdOrMemberEpoch": -1, "topics": topics}
    call_until_ready("OffsetCommit", 8, value, lambda response: response["Topics"][0]["Partitions"][0]["ErrorCode"])
    topic_partitions = [(TOPIC, [0, 1, 7]), (OTHER_TOPIC, [0]), ("no-such", [0])]
    join("busy", "consumer")
    join("workers", "connect")
    for group in ("kept", "kept", "none", "", "busy", "workers"):
        delete(group, topic_partitions)
    delete("none", [("no-such", [0])])
    delete("none", [])


CONNECTION.call(
    "CreateTopics",
    7,
    {
        "topics": [{"name": name, "numPartitions": 2, "replicationFactor": 1} for name in (TOPIC, OTHER_TOPIC)],
        "timeoutMs": 5000,
    },
)
time.sleep(1)
for probe in (security, elections_and_reassignments, quorum_and_features, producers_and_transactions, offset_deletion):
    probe()
