"""The suites of RocketMQ's clients and tools. They share one directory, whose test_*.py files need only Python."""

from ..runner import run_unittest, suite, use_python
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
