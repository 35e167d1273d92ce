"""The suites of AMQP 1.0 and JMS. They share one directory, whose test_*.py files need no client library."""

from ..runner import run_unittest, suite, use_python
from . import requirements


@suite("amqp10/raw", "amqp10")
def raw(*arguments):
    """AMQP 1.0 with single frames."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("amqp10/jms", "amqp10")
def jms(*arguments):
    """Applications on Qpid JMS, and on Spring's JmsTemplate and listeners."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments, "jms_clients")
