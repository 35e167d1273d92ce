"""As probe.py, for what operators' tools ask. usage: probe_admin.py CLIENTS_JAR PORT PORT_WITHOUT_PROXY

Prints each question with its answer, so that those of two fresh brokers with the number 1 can be compared.
"""

import sys
import time

from client import Connection, batch
from schema import Schemas

SCHEMAS = Schemas(sys.argv[1])
CONNECTION = Connection(SCHEMAS, int(sys.argv[2]))
# What only prepares, or names a folder of the machine, is not written down.
UNSEEN = Connection(SCHEMAS, int(sys.argv[3]))
TOPIC, OTHER = "golden-admin", "golden-other"
SUBSCRIPTION = b"\0\0\0\0\0\1\0\x0c" + TOPIC.encode() + b"\xff\xff\xff\xff"


def ask(name, version, value):
    answer = CONNECTION.call(name, version, value)
    print(f"{name} v{version} {value}\n    {answer}")
    return answer


def versions(name):
    return SCHEMAS.requests[SCHEMAS.key(name)].valid


def until(name, version, value, code):
    """Asks until a coordinator is there."""
    while code(answer := UNSEEN.call(name, version, value)) in (3, 6, 14, 15, 16):
        time.sleep(0.2)
    return answer


def security():
    acl = {"resourceType": 2, "resourceName": TOPIC, "principal": "User:a", "host": "*", "operation": 3, "permissionType": 3}
    wanted = {"resourceTypeFilter": 1, "patternTypeFilter": 1, "operation": 1, "permissionType": 1, "resourceNameFilter": None}
    for version in versions("DescribeAcls"):
        ask("DescribeAcls", version, wanted)
        ask("CreateAcls", version, {"creations": [acl, acl]})
        ask("DeleteAcls", version, {"filters": [wanted, wanted]})
    for users in (None, [], ["a"], ["a", "b", "a", ""]):
        ask("DescribeUserScramCredentials", 0, {"users": users and [{"name": name} for name in users]})
    gone = {"name": "a", "mechanism": 1}
    new = {**gone, "iterations": 4096, "salt": b"salt", "saltedPassword": bytes(32)}
    wrong = [([], [{**new, **field}]) for field in ({"name": ""}, {"mechanism": 0}, {"iterations": 4095}, {"iterations": 16385})]
    for deletions, upsertions in (*wrong, ([], []), ([gone], []), ([], [new]), ([gone], [new]), ([gone], [])):
        ask("AlterUserScramCredentials", 0, {"deletions": deletions, "upsertions": upsertions})


def replicas():
    named = [(TOPIC, [0, 1, 7, -1]), ("no-such", [0]), ("empty", [])]
    for version in versions("ElectLeaders"):
        for kind in ({}, {"electionType": 1}) if version else ({},):
            ask("ElectLeaders", version, {**kind, "topicPartitions": [{"topic": t, "partitions": p} for t, p in named]})
            ask("ElectLeaders", version, {**kind, "topicPartitions": None})
    ask("ElectLeaders", 2, {"electionType": 9, "topicPartitions": [{"topic": TOPIC, "partitions": [0]}]})
    wanted = [(0, [1]), (0, [9]), (0, None), (0, []), (0, [1, 1]), (0, [1, 9]), (0, [-1]), (7, [1]), (7, None)]
    topics = [{"name": TOPIC, "partitions": [{"partitionIndex": i, "replicas": r} for i, r in wanted]}]
    topics.append({"name": "no-such", "partitions": [{"partitionIndex": 0, "replicas": [1]}]})
    for version in versions("AlterPartitionReassignments"):
        ask("AlterPartitionReassignments", version, {"topics": topics})
    ask("AlterPartitionReassignments", 1, {"topics": topics, "allowReplicationFactorChange": False})
    ask("ListPartitionReassignments", 0, {"topics": None})
    ask("ListPartitionReassignments", 0, {"topics": [{"name": t, "partitionIndexes": p} for t, p in named]})
    here = UNSEEN.call("DescribeLogDirs", 1, {"topics": []})["Results"][0]["LogDir"]
    topics = [{"name": t, "partitions": p} for t, p in named]
    for version in versions("AlterReplicaLogDirs"):
        ask("AlterReplicaLogDirs", version, {"dirs": [{"path": "/no/such", "topics": topics}]})
    print("to its own folder", UNSEEN.call("AlterReplicaLogDirs", 2, {"dirs": [{"path": here, "topics": topics}]}))


def cluster():
    for version in versions("DescribeQuorum"):
        for name, indexes in (("__cluster_metadata", [0]), ("__cluster_metadata", [1]), (TOPIC, [0]), ("__cluster_metadata", [0, 0])):
            ask("DescribeQuorum", version, {"topics": [{"topicName": name, "partitions": [{"partitionIndex": i} for i in indexes]}]})
    ask("DescribeQuorum", 2, {"topics": []})
    ask("UnregisterBroker", 0, {"brokerId": 9})
    voter = {"clusterId": None, "voterId": 9, "voterDirectoryId": "07" * 16}
    for version in versions("AddRaftVoter"):
        ask("AddRaftVoter", version, {**voter, "timeoutMs": 1000, "listeners": [{"name": "CONTROLLER", "host": "other", "port": 9093}]})
    ask("RemoveRaftVoter", 0, voter)
    for version in versions("UpdateFeatures"):
        for name, level in (("no.such", 1), ("metadata.version", 30)):
            ask("UpdateFeatures", version, {"featureUpdates": [{"feature": name, "maxVersionLevel": level}]})
    for updates in ([], [("metadata.version", 31, 1)], [("metadata.version", 20, 1)], [("metadata.version", 20, 2)], [("metadata.version", 20, 3)],
                    [("metadata.version", 3, 2)], [("metadata.version", 0, 2)], [("metadata.version", -1, 2)], [("metadata.version", 30, 9)],
                    [("kraft.version", 0, 1)], [("kraft.version", 0, 2)], [("kraft.version", 2, 1)], [("no.such", 0, 2)], [("no.such", 0, 1)], [("", 1, 1)],
                    [("metadata.version", 30, 1), ("no.such", 1, 1)], [("metadata.version", 30, 1)] * 2):
        updates = [{"feature": name, "maxVersionLevel": level, "upgradeType": kind} for name, level, kind in updates]
        ask("UpdateFeatures", 1, {"featureUpdates": updates, "validateOnly": True})
    setting = {"name": "consumer.session.timeout.ms", "configOperation": 0, "value": "50000"}
    CONNECTION.call("IncrementalAlterConfigs", 1, {"resources": [{"resourceType": 32, "resourceName": "golden-set", "configs": [setting]}]})
    time.sleep(1)
    ask("ListConfigResources", 0, {})
    for kinds in ([], [2], [4, 8], [32], [16], [2, 2], [0], [2, 99]):
        ask("ListConfigResources", 1, {"resourceTypes": kinds})


def producers():
    producer = until("InitProducerId", 4, {"transactionalId": None}, lambda answer: answer["ErrorCode"])["ProducerId"]
    data = [{"name": TOPIC, "partitionData": [{"index": 0, "records": batch(producer=(producer, 0, 0))}]}]
    until("Produce", 9, {"acks": -1, "timeoutMs": 5000, "topicData": data}, lambda answer: answer["Responses"][0]["PartitionResponses"][0]["ErrorCode"])
    named = [(TOPIC, [0, 1, 7]), ("no-such", [0]), ("no good", [0])]
    ask("DescribeProducers", 0, {"topics": [{"name": t, "partitionIndexes": p} for t, p in named]})
    until("FindCoordinator", 3, {"key": "none", "keyType": 1}, lambda answer: answer["ErrorCode"])
    until("DescribeTransactions", 0, {"transactionalIds": ["none"]}, lambda answer: answer["TransactionStates"][0]["ErrorCode"])
    ask("DescribeTransactions", 0, {"transactionalIds": ["none", ""]})
    for version in versions("ListTransactions"):
        ask("ListTransactions", version, {"stateFilters": ["Ongoing", "ongoing", "Nope", "Dead", "PrepareEpochFence", "Nope"], "producerIdFilters": [5]})
    ask("ListTransactions", 2, {"transactionalIdPattern": "("})


def positions():
    def delete(group, named):
        topics = [{"name": t, "partitions": [{"partitionIndex": i} for i in p]} for t, p in named]
        ask("OffsetDelete", 0, {"groupId": group, "topics": topics})

    def join(group, kind):
        protocols = [{"name": "range", "metadata": SUBSCRIPTION}]
        value = {"groupId": group, "sessionTimeoutMs": 30000, "rebalanceTimeoutMs": 30000, "protocolType": kind, "protocols": protocols}
        until("JoinGroup", 3, value, lambda answer: answer["ErrorCode"])

    until("FindCoordinator", 3, {"key": "kept"}, lambda answer: answer["ErrorCode"])
    topics = [{"name": TOPIC, "partitions": [{"partitionIndex": 0, "committedOffset": 1}]}]
    value = {"groupId": "kept", "generationIdOrMemberEpoch": -1, "topics": topics}
    until("OffsetCommit", 8, value, lambda answer: answer["Topics"][0]["Partitions"][0]["ErrorCode"])
    named = [(TOPIC, [0, 1, 7]), (OTHER, [0]), ("no-such", [0])]
    join("busy", "consumer")
    join("workers", "connect")
    for group in ("kept", "kept", "none", "", "busy", "workers"):
        delete(group, named)
    delete("none", [("no-such", [0])])
    delete("none", [])


CONNECTION.call("CreateTopics", 7, {"topics": [{"name": name, "numPartitions": 2, "replicationFactor": 1} for name in (TOPIC, OTHER)], "timeoutMs": 5000})
time.sleep(1)
for part in (security, replicas, cluster, producers, positions):
    part()
