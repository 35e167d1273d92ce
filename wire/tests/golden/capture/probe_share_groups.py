"""Like probe.py, but for the APIs of share groups other than ShareGroupHeartbeat.

Usage: probe_share_groups.py CLIENTS_JAR PROXY_PORT
"""

import sys
import time

from client import Connection, batch, record
from schema import Schemas

# The name of both the topic and the group.
NAME = "golden-probe-shared"
call = Connection(Schemas(sys.argv[1]), int(sys.argv[2])).call
topics = [{"name": NAME, "numPartitions": 1, "replicationFactor": 1}]
topic_id = call("CreateTopics", 7, {"topics": topics, "timeoutMs": 5000})["Topics"][0]["TopicId"]
while call("FindCoordinator", 3, {"key": NAME})["ErrorCode"]:
    time.sleep(0.5)
time.sleep(3)
data = [{"index": 0, "records": batch([record(0), record(1)])}]
call("Produce", 9, {"acks": -1, "timeoutMs": 5000, "topicData": [{"name": NAME, "partitionData": data}]})
names = (NAME, "golden-none")
reset = {"groupId": NAME, "topics": [{"topicName": name, "partitions": [{"startOffset": 0}]} for name in names]}

for version in (1, 2):
    call("AlterShareGroupOffsets", 0, reset)
    member = {"groupId": NAME, "memberId": f"member-{version}"}
    partitions = [{"topicId": topic_id, "partitions": [{"partitionIndex": 0}]}]
    fetch = {**member, "maxWaitMs": 2000, "minBytes": 1, "maxRecords": 10, "batchSize": 10, "topics": partitions}
    for epoch in range(10):
        responses = call("ShareFetch", version, {**fetch, "shareSessionEpoch": epoch})["Responses"]
        if responses and responses[0]["Partitions"][0]["AcquiredRecords"]:
            break
    accepted = [{"firstOffset": 0, "lastOffset": 1, "acknowledgeTypes": [1, 2]}]
    partitions[0]["partitions"][0]["acknowledgementBatches"] = accepted
    call("ShareAcknowledge", version, {**member, "shareSessionEpoch": -1, "topics": partitions})
    call("ShareAcknowledge", version, {**member, "shareSessionEpoch": 7})

member = {"groupId": NAME, "memberId": "member"}
call("ShareGroupHeartbeat", 1, {**member, "rackId": "r1", "subscribedTopicNames": [NAME]})
call("ShareGroupDescribe", 1, {"groupIds": list(names), "includeAuthorizedOperations": True})
call("AlterShareGroupOffsets", 0, reset)
call("ShareGroupHeartbeat", 1, {**member, "memberEpoch": -1})
for version in (0, 1):
    for topics in (None, [{"topicName": name, "partitions": [0]} for name in names]):
        call("DescribeShareGroupOffsets", version, {"groups": [{"groupId": NAME, "topics": topics}]})
for group in names:
    call("DeleteShareGroupOffsets", 0, {"groupId": group, "topics": [{"topicName": name} for name in names]})
