"""Like probe.py, but for transactional offset commits and WriteTxnMarkers.

Usage: probe_transactions.py CLIENTS_JAR PROXY_PORT
"""

import sys
import time

from client import Connection
from schema import Schemas

# The topic name, group ID and transactional ID.
NAME = "golden-positions"

connection = Connection(Schemas(sys.argv[1]), int(sys.argv[2]))
connection.call(
    "CreateTopics", 7, {"topics": [{"name": NAME, "numPartitions": 1, "replicationFactor": 1}], "timeoutMs": 30000}
)
while (
    initialized := connection.call(
        "InitProducerId",
        4,
        {"transactionalId": NAME, "transactionTimeoutMs": 60000, "producerId": -1, "producerEpoch": -1},
    )
)["ErrorCode"]:
    # Looking up the group (0) and transaction (1) coordinators makes Kafka create their internal topics.
    for key_type in (0, 1):
        connection.call("FindCoordinator", 4, {"keyType": key_type, "coordinatorKeys": [NAME]})
    time.sleep(3)
producer = {"producerId": initialized["ProducerId"], "producerEpoch": initialized["ProducerEpoch"]}
transaction = {"transactionalId": NAME, "groupId": NAME, **producer}
for version in range(5):
    print(connection.call("AddOffsetsToTxn", version, transaction))
for version in range(6):
    partitions = [{"partitionIndex": index, "committedOffset": 7, "committedMetadata": "text"} for index in (0, 9)]
    print(
        connection.call(
            "TxnOffsetCommit", version, {**transaction, "topics": [{"name": NAME, "partitions": partitions}]}
        )
    )
print(
    connection.call(
        "WriteTxnMarkers",
        1,
        {"markers": [{**producer, "topics": [{"name": NAME, "partitionIndexes": [0, 9]}], "coordinatorEpoch": 3}]},
    )
)
