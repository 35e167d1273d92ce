"""The suites of RocketMQ's clients and tools. They share one directory, whose test_*.py files need only Python."""

import os

from ..environment import IS_REFERENCE, NODES, SECURE
from ..runner import need, run, run_unittest, skip, suite, use_python
from . import requirements


@suite("rocketmq/raw", "rocketmq")
def raw(*arguments):
    """RocketMQ's remoting protocol with single requests."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("rocketmq/java", "rocketmq")
def java(*arguments):
    """Applications on rocketmq-client 4.9 and 5.x, and on the Spring starter."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments, "java_clients")


@suite("rocketmq/grpc", "rocketmq")
def grpc(*arguments):
    """The Java and Python gRPC SDKs through Apache's proxy, whose outcomes must be the same as on Apache RocketMQ."""
    use_python(*requirements.ROCKETMQ_GRPC)
    run_unittest(*arguments, "grpc_clients")


@suite("rocketmq/mqadmin", "rocketmq")
def mqadmin(*arguments):
    """The topic, progress and query commands of mqadmin 4.9 and 5.x."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments, "mqadmin")


@suite("rocketmq/other-clients", "rocketmq")
def other_clients(*arguments):
    """Applications in Go, in Python on the C++ client, and in JavaScript."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments, "other_clients")


@suite("rocketmq/traffic", "rocketmq")
def traffic():
    """The frames that one Java program receives from Apache RocketMQ and from Corelane, field by field."""
    if IS_REFERENCE or SECURE:
        skip("it starts both brokers itself, without security")
    run_unittest("traffic")


@suite("rocketmq/haproxy", seconds=3000 + 240 * int(os.environ.get("ROUNDS", "0")))
def haproxy():
    """Both Java clients on deploy/haproxy, under crashes, pauses, network partitions and restarts, and without the proxy."""
    if IS_REFERENCE or NODES > 1 or SECURE:
        skip("it starts its own cluster from the files of the example")
    need("haproxy")
    use_python(*requirements.CLIENTS)
    run_unittest("test_history")
    run("python3", "faults.py")
    run("python3", "restarts.py")


@suite("rocketmq/pop-faults", "rocketmq/haproxy", seconds=1200 + 240 * int(os.environ.get("ROUNDS", "0")))
def pop_faults():
    """POP consumers on deploy/haproxy, while its nodes are killed."""
    if IS_REFERENCE or NODES > 1 or SECURE:
        skip("it starts its own cluster from the files of the example")
    need("haproxy")
    use_python(*requirements.CLIENTS)
    run_unittest("test_history")
    run("python3", "pop_faults.py")
