"""Runs java/traffic against Apache RocketMQ and Corelane, and compares the frames that the client receives.

Each frame is reduced to facts, such as `310 plain, code 0: field MSG_REGION=DefaultRegion`. A fact that only one broker
shows fails the test unless JUSTIFIED explains it. With CAPTURES=DIRECTORY, the captures are kept and reused.
"""

import base64
import collections
import os
import pathlib
import re
import subprocess
import unittest

from testkit import packages, remoting, rocketmq
from testkit.cluster import Cluster
from testkit.environment import WORK
from testkit.ports import free_port
from testkit.runner import serving

PROGRAM = pathlib.Path(__file__).with_name("java") / "traffic/Traffic.java"
CAPTURES = pathlib.Path(os.environ.get("CAPTURES", WORK))
POP = 200050
WITH_MESSAGES = (remoting.PULL, remoting.QUERY, remoting.VIEW, remoting.CHECK_TRANSACTION, POP)
# The fields and properties whose values are times, positions, addresses or IDs. Only their presence is compared.
VARIABLE = re.compile(
    r"(?i).*(offset|offsetInfo|time|timestamp|_ms|host|msgId|_id)|_*transactionId_*|UNIQ_KEY|REPLY_TO_CLIENT|TTL"
    r"|recallHandle|POP_CK|restNum|reviveQid|consumerGroup|total.*Num|properties"
)
# Patterns of differences, each with its reason. `-` marks a fact of RocketMQ alone, and `+` one of Corelane alone.
JUSTIFIED = {
    r". \d+ message compressed .*: sysFlag \d+": "Bodies are stored and delivered uncompressed.",
    r"- .*: property (WAIT=.*|DELAY=0)": "They are options of a past send, and change nothing for a consumer.",
    r"\+ \d+ message batch .*: property (CLUSTER|MSG_REGION|TRACE_ON)=.*": "RocketMQ loses these in a batch.",
    r". \d+ message checked .*: flag \d": "RocketMQ loses the flag of a message after a check-back.",
    r"- (11|200050) message checked .*: property TRANSACTION_CHECK_TIMES=.*": "Only a check-back has its number.",
    r"- 11 message .* after 2 failures: property REAL_.*": "A dead letter has these from its last retry.",
    r". 39 -, code 39: field topic=.*": "A half message is stored in its own topic.",
    r". 326 -, code 326: flag [02]": "A reply is pushed one-way.",
    r"- 34 .*: field IS_(SUB_CHANGE|SUPPORT_HEART_BEAT_V2)=true": "Without them, clients send complete heartbeats.",
    r"- (12|325) .*, code (1|22): field .*": "Clients do not read the fields of an error.",
    r"- (21|201) .*: (field total.*|key /(dataV|mappingDataV|topicQueueMapping|forbidden).*)": "Paging, replicas.",
    r". 28 .*: key /table/.*": "Most figures describe RocketMQ's store and thread pools.",
    r"- .*: key .*/(classFilterMode|consumeTps|topicPutTps)": "Clients assume false or 0.",
    r"\+ (21|351) .*: key .*/message.type": "A topic without a type is reported as MIXED.",
    r"- 200050 -, .*: field (msg|start)OffsetInfo": "Without them, clients make each handle from its message's offset.",
    r"- 200050 .* after 1 failures: property (1ST_POP_TIME|POP_CK|ORIGIN_GROUP=.*)": "A retry is not a stored copy.",
    r"\+ 370 .*: field TRACE_ON=true": "A recall has the trace fields of a send.",
    r"- 203 .*: key .*/(consumeFromWhere|codeSet|subVersion)": "Coordinators do not keep them.",
}


def capture(name, name_server_port):
    command = rocketmq.java(
        packages.javac(rocketmq.jars(), PROGRAM),
        "Traffic",
        unfinished := CAPTURES / "unfinished",
        options=[f"-Drocketmq.namesrv.addr=127.0.0.1:{name_server_port}"],
    )
    subprocess.run(command, check=True, timeout=600)
    unfinished.rename(CAPTURES / name)


def facts_of(name):
    """Returns the facts of a capture by their subject: a kind of response, of pushed request or of message."""
    facts = collections.defaultdict(set)
    for line in (CAPTURES / name).read_text().splitlines():
        code, step, encoded = line.split()
        code, frame = int(code), remoting.decode(base64.b64decode(encoded)[4:])
        subject = facts[f"{code} {step}, code {frame.code}"]
        subject |= {f"flag {frame.flag}", *named("field", frame.fields)}
        if step != "-":
            facts[f"{code} {step}"].add(f"code {frame.code}")
        if code == remoting.PUSH_REPLY:
            subject |= named("property", remoting.decode_properties(frame.fields["properties"]))
        elif code in WITH_MESSAGES:
            for message in frame.messages:
                kind = f"{code} message {message.properties['KEYS']} after {message.reconsume_times} failures"
                facts["messages"].add(kind)
                facts[kind] |= {f"topic {message.topic}", f"flag {message.flag}", f"sysFlag {message.sys_flag}"}
                facts[kind] |= named("property", message.properties)
        elif frame.body:
            subject |= {f"key {path}" for path in key_paths(frame.json())}
    return facts


def named(kind, values):
    return {f"{kind} {name}" + ("" if VARIABLE.fullmatch(name) else f"={value}") for name, value in values.items()}


def key_paths(value, path=""):
    """Yields the paths of all keys. Those of a table are names of topics, groups or queues, and become `*`."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item, path)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield (inner := f"{path}/{'*' if path.endswith('Table') else key}")
            yield from key_paths(item, inner)


class Traffic(unittest.TestCase):
    def test_differences_are_justified(self):
        if not (CAPTURES / "rocketmq").exists():
            with serving(server := rocketmq.RocketMq(WORK, free_port(4))):
                capture("rocketmq", server.port)
        if not (CAPTURES / "corelane").exists():
            cluster = Cluster(secure=False, protocols=["ROCKETMQ"])
            self.addCleanup(cluster.destroy)
            capture("corelane", cluster.start().nodes[0].name_server_port)
        theirs, ours = facts_of("rocketmq"), facts_of("corelane")
        # Timing decides which responses the background requests get. Those of the steps are facts themselves.
        differences = [
            f"{'-' if fact in theirs[subject] else '+'} {subject}: {fact}"
            for subject in sorted(theirs.keys() & ours.keys())
            for fact in sorted(theirs[subject] ^ ours[subject])
        ]
        unexplained = [each for each in differences if not any(re.fullmatch(known, each) for known in JUSTIFIED)]
        if unexplained:
            self.fail("\n".join(["these differences are not justified:", *unexplained]))
