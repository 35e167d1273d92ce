"""Like probe.py, but for ConsumerGroupDescribe.

Usage: probe_consumers.py CLIENTS_JAR PROXY_PORT
"""

import sys
import time

from client import Connection
from schema import Schemas

# The name of both the topic and the group.
NAME = "golden-probe-described"
call = Connection(Schemas(sys.argv[1]), int(sys.argv[2])).call
call("CreateTopics", 7, {"topics": [{"name": NAME, "numPartitions": 2, "replicationFactor": 1}], "timeoutMs": 5000})
member = {"groupId": NAME, "memberId": "member", "instanceId": "instance", "rackId": "r1", "rebalanceTimeoutMs": 10000}
# Join the group, retrying until its coordinator is available.
for _ in range(60):
    call("FindCoordinator", 4, {"coordinatorKeys": [NAME]})
    if (
        call("ConsumerGroupHeartbeat", 1, {**member, "subscribedTopicNames": [NAME], "topicPartitions": []})[
            "ErrorCode"
        ]
        == 0
    ):
        break
    time.sleep(0.5)
for version in (0, 1):
    print(
        call(
            "ConsumerGroupDescribe",
            version,
            {"groupIds": [NAME, "golden-none"], "includeAuthorizedOperations": version == 1},
        )
    )
