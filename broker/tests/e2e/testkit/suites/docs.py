"""The suites that run the code blocks of documentation pages. Each has a script of the same name in docs/."""

from .. import packages, rocketmq
from ..certificates import authority
from ..cluster import secure_settings
from ..environment import E2E, WORK, unique
from ..ports import free_port, private_host
from ..runner import export, run, serving, suite, use_python
from ..servers import PROBE_TOPIC, Corelane, ReferenceKafka
from . import requirements

# The brokers keep the default ports that the pages show, and only move to another loopback address.
HOST = private_host()


def page(name):
    return suite(f"docs/{name}", "docs")


def run_script(name):
    """Runs a script that receives HOST, and three free ports for examples, from SPARE_PORT on."""
    export(HOST=HOST, SPARE_PORT=free_port(3), PYTHONWARNINGS="ignore::DeprecationWarning")
    run(f"./{name}")


def run_with_broker(name, *options, settings=None, **variables):
    """Runs the script of a page that assumes a running broker."""
    settings = {"cores": 1, "cores.pin": "false"} | (settings or {})
    node = Corelane(WORK, 9092, options=options, settings=settings, host=HOST, probe=False)
    with serving(node):
        export(BOOTSTRAP=node.address, CORELANE_BOOTSTRAP=node.address, **variables)
        run_script(name)
        assert node.stop() == 0, "the broker did not shut down cleanly"


def run_with_secured_broker(name):
    """Runs the script of a page as the administrator of a broker with TLS and authorization."""
    (password_file := WORK / "admin.password").write_text(unique("password"))
    run_with_broker(
        name,
        settings=secure_settings(password_file, HOST) | {"listeners": f"SASL_SSL://{HOST}:9092"},
        CORELANE_TLS_CA=authority(),
        CORELANE_SASL_USER="admin",
        CORELANE_SASL_PASSWORD_FILE=password_file,
    )


@page("across-protocols")
def across_protocols():
    """The guide that combines Kafka, AMQP, MQTT and HTTP, and its example."""
    run_with_broker("across-protocols", "--enable", "amqp,mqtt")


@page("activemq")
def activemq():
    """The ActiveMQ migration guide and its example."""
    run_with_broker("activemq", "--enable", "amqp")


@page("amqp")
def amqp():
    """The AMQP guide."""
    use_python(*requirements.CLIENTS)
    export(JARS=packages.jars("com.rabbitmq.jms:rabbitmq-jms:3.7.0"))
    run_script("amqp")


@page("amqp10")
def amqp10():
    """The AMQP 1.0 guide, and its example."""
    use_python(*requirements.AMQP10)
    run_with_broker("amqp10", "--enable", "amqp")


@page("apply")
def apply():
    """The page about configuration in git, on a secured broker."""
    use_python(*requirements.JSON_SCHEMA)
    run_with_secured_broker("apply")


@page("clients")
def clients():
    """The programs of the client guide, and the commands of the guide to large messages."""
    use_python(*requirements.KAFKA_CLIENTS)
    export(JARS=packages.kafka_jars("kafka-clients"), NODE_MODULES=packages.npm_project(E2E / "kafka/clients/kafkajs"))
    run_with_broker("clients")


@page("coming-from-pulsar")
def coming_from_pulsar():
    """The guide to Pulsar's concepts."""
    use_python(*requirements.CLIENTS)
    run_with_broker("coming-from-pulsar", "--enable", "amqp")


@page("delayed-messages")
def delayed_messages():
    """The guides to delayed records and deduplication."""
    use_python(*requirements.KAFKA_CLIENTS)
    run_with_broker("delayed-messages")


@page("filters")
def filters():
    """The guide to filters."""
    run_with_broker("filters")


@page("finding-messages")
def finding_messages():
    """The guide to finding messages."""
    run_with_broker("finding-messages")


@page("functions")
def functions():
    """The guide to functions, and its example."""
    run_with_broker("functions")


@page("half-messages")
def half_messages():
    """The guide to half messages, and races between its programs."""
    use_python(*requirements.CLIENTS)
    run_with_broker("half-messages")


@page("links")
def links():
    """The page about links between clusters."""
    run_script("links")


@page("mirrormaker")
def mirrormaker():
    """The MirrorMaker guide, with Apache Kafka as the source."""
    use_python(*requirements.KAFKA_CLIENTS)
    settings = {"offsets.topic.num.partitions": 1, "transaction.state.log.num.partitions": 1}
    with serving(kafka := ReferenceKafka(WORK, free_port(2), settings)):
        with kafka.client() as client:
            client.delete_topics([PROBE_TOPIC])
        run_with_broker("mirrormaker", KAFKA=kafka.address, JARS=kafka.jars)


@page("mqtt")
def mqtt():
    """The MQTT guide, and its example."""
    run_script("mqtt")


@page("namespaces")
def namespaces():
    """The page about namespaces, on a secured broker."""
    use_python(*requirements.CLIENTS)
    run_with_secured_broker("namespaces")


@page("production")
def production():
    """The guide to three production nodes, on containers with systemd. It needs root."""
    run("./production")


@page("queues")
def queues():
    """The guide to queues, with its Java worker."""
    run_with_broker("queues", JARS=packages.kafka_jars("kafka-clients"))


@page("rabbitmq-deployments")
def rabbitmq_deployments():
    """The example of the guide to RabbitMQ deployments."""
    run_script("rabbitmq-deployments")


@page("rocketmq")
def rocketmq_guide():
    """The RocketMQ migration guide and its example."""
    run_with_broker("rocketmq", "--enable", "rocketmq", ROCKETMQ_JARS=rocketmq.jars())


@page("rocketmq-grpc")
def rocketmq_grpc_guide():
    """The guide to RocketMQ's gRPC SDKs and its example."""
    run_with_broker("rocketmq-grpc", "--enable", "rocketmq", ROCKETMQ_JARS=rocketmq.jars())
