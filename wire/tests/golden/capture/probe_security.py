"""Like probe.py, but for SASL authentication, AddPartitionsToTxn and EndTxn.

SASL_PROXY_PORT is a second proxy in front of a SASL_PLAINTEXT listener. The listener must offer PLAIN and
SCRAM-SHA-256, and have a user "alice" with the password "alice-secret".

Usage: probe_security.py CLIENTS_JAR PROXY_PORT SASL_PROXY_PORT
"""

import sys
import time

from client import Connection
from codes import CONCURRENT_TRANSACTIONS
from schema import Schemas

SCHEMAS = Schemas(sys.argv[1])
PORT, SASL_PORT = int(sys.argv[2]), int(sys.argv[3])
TOPIC, TRANSACTIONAL_ID = "golden-probe-transactions", "golden-transactions"


def authentication():
    for version in (0, 1):
        for mechanism in ("PLAIN", "GSSAPI"):
            print(Connection(SCHEMAS, SASL_PORT).call("SaslHandshake", version, {"mechanism": mechanism}))
    for version in range(3):
        for password in ("alice-secret", "wrong"):
            connection = Connection(SCHEMAS, SASL_PORT)
            connection.call("SaslHandshake", 1, {"mechanism": "PLAIN"})
            print(connection.call("SaslAuthenticate", version, {"authBytes": f"\0alice\0{password}".encode()}))
        connection = Connection(SCHEMAS, SASL_PORT)
        connection.call("SaslHandshake", 1, {"mechanism": "SCRAM-SHA-256"})
        print(connection.call("SaslAuthenticate", version, {"authBytes": b"n,,n=alice,r=abcdefgh"}))


def transactions():
    connection = Connection(SCHEMAS, PORT)
    connection.call(
        "CreateTopics", 7, {"topics": [{"name": TOPIC, "numPartitions": 2, "replicationFactor": 1}], "timeoutMs": 5000}
    )
    for _ in range(60):
        initialized = connection.call(
            "InitProducerId",
            4,
            {"transactionalId": TRANSACTIONAL_ID, "transactionTimeoutMs": 60000, "producerId": -1, "producerEpoch": -1},
        )
        if initialized["ErrorCode"] == 0:
            break
        connection.call("FindCoordinator", 4, {"keyType": 1, "coordinatorKeys": [TRANSACTIONAL_ID]})
        time.sleep(0.5)
    producer = {"producerId": initialized["ProducerId"], "producerEpoch": initialized["ProducerEpoch"]}
    valid_topics = [{"name": TOPIC, "partitions": [0, 1]}]
    for version in range(6):
        for topics in (valid_topics, [{"name": TOPIC, "partitions": [0, 9]}]):
            if version < 4:
                request = {
                    "v3AndBelowTransactionalId": TRANSACTIONAL_ID,
                    "v3AndBelowProducerId": producer["producerId"],
                    "v3AndBelowProducerEpoch": producer["producerEpoch"],
                    "v3AndBelowTopics": topics,
                }
            else:
                request = {
                    "transactions": [
                        {"transactionalId": TRANSACTIONAL_ID, **producer, "verifyOnly": False, "topics": topics},
                        {"transactionalId": "other", **producer, "verifyOnly": True, "topics": topics},
                    ]
                }
            for _ in range(40):  # The previous transaction may still be completing.
                response = connection.call("AddPartitionsToTxn", version, request)
                if f"'PartitionErrorCode': {CONCURRENT_TRANSACTIONS}" not in str(response):
                    break
                time.sleep(0.1)
            print(version, response)
        ended = connection.call(
            "EndTxn", version, {"transactionalId": TRANSACTIONAL_ID, **producer, "committed": version % 2 == 0}
        )
        print(version, ended)
        # From v5, EndTxn bumps the producer epoch (KIP-890).
        if version >= 5 and ended["ErrorCode"] == 0:
            producer = {"producerId": ended["ProducerId"], "producerEpoch": ended["ProducerEpoch"]}
        print(
            connection.call(
                "EndTxn",
                version,
                {"transactionalId": TRANSACTIONAL_ID, "producerId": 1, "producerEpoch": 7, "committed": True},
            )
        )


authentication()
transactions()
