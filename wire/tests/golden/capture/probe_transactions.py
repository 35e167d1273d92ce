"""As probe.py, for positions within transactions and an operator's markers. usage: probe_transactions.py CLIENTS_JAR PORT"""

import sys
import time

from client import Connection
from schema import Schemas

p, NAME = Connection(Schemas(sys.argv[1]), int(sys.argv[2])), "golden-positions"
p.call("CreateTopics", 7, {"topics": [{"name": NAME, "numPartitions": 1, "replicationFactor": 1}], "timeoutMs": 30000})
while (made := p.call("InitProducerId", 4, {"transactionalId": NAME, "transactionTimeoutMs": 60000, "producerId": -1, "producerEpoch": -1}))["ErrorCode"]:
    for kind in (0, 1):
        p.call("FindCoordinator", 4, {"keyType": kind, "coordinatorKeys": [NAME]})
    time.sleep(3)
writer = {"producerId": made["ProducerId"], "producerEpoch": made["ProducerEpoch"]}
who = {"transactionalId": NAME, "groupId": NAME, **writer}
for version in range(5):
    print(p.call("AddOffsetsToTxn", version, who))
for version in range(6):
    partitions = [{"partitionIndex": index, "committedOffset": 7, "committedMetadata": "text"} for index in (0, 9)]
    print(p.call("TxnOffsetCommit", version, {**who, "topics": [{"name": NAME, "partitions": partitions}]}))
print(p.call("WriteTxnMarkers", 1, {"markers": [{**writer, "topics": [{"name": NAME, "partitionIndexes": [0, 9]}], "coordinatorEpoch": 3}]}))
