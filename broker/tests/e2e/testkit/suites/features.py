"""The suites of the other protocols, of security and of operations. Their tests start the brokers."""

import os

from .. import packages
from ..environment import QUICK
from ..runner import export, need, run, run_unittest, suite, use_python
from ..servers import kafka_distribution
from . import requirements

APICURIO = "2.3.1.Final"


@suite("mqtt", seconds=0)
def mqtt(*arguments):
    """MQTT with the Paho clients, mosquitto's clients and single packets."""
    need("mosquitto_pub")
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("stomp")
def stomp(*arguments):
    """STOMP and WebSocket with stomp.py, single frames, and stomp.js and MQTT.js in Chromium."""
    if QUICK:
        use_python(*requirements.CLIENTS)
    else:
        use_python(*requirements.BROWSER)
        export(NODE_MODULES=packages.npm("@stomp/stompjs@7.5.0", "mqtt@5.17.0"))
    run_unittest(*arguments)


@suite("protocols/matrix", "protocols")
def matrix(*arguments):
    """Messages from each protocol to each other one, compared with the table in the documentation."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("protocols/soak", "protocols", seconds=0)
def soak(*arguments):
    """An hour of all protocols on three nodes, under faults, planned restarts, full disks or an upgrade."""
    use_python(*requirements.CLIENTS)
    run("python3", "soak.py", *arguments)


@suite("many-cores")
def many_cores(*arguments):
    """Complete answers, sockets between nodes and calls between shards, on three nodes with 64, 64 and 48 shards."""
    use_python(*requirements.CLIENTS)
    export(SHARDS=os.environ.get("SHARDS") or "64,64,48")
    run_unittest(*arguments)


@suite("load-workers")
def load_workers(*arguments: str) -> None:
    """The workers of loadgen in network namespaces, against three nodes and Apache Kafka. It needs root."""
    need("ip", "unshare")
    use_python(*requirements.CLIENTS)
    # The private network has no way out, so the download comes first.
    kafka_distribution()
    run("unshare", "--net", "--mount", "python3", "-m", "unittest", "--verbose", *arguments)


@suite("memory", seconds=1800)
def memory(*arguments):
    """The memory of small nodes and containers, with stalled consumers of every protocol and with large backlogs."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("http")
def http(*arguments):
    """The HTTP proxy with curl, requests, confluent-kafka and Chromium."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("admin-api", seconds=3600)
def admin_api(*arguments):
    """The admin API against its OpenAPI document, with requests and schemathesis."""
    use_python(*(requirements.CLIENTS if QUICK else requirements.SCHEMATHESIS))
    run_unittest(*arguments)


@suite("functions", seconds=0)
def functions(*arguments):
    """jq, awk and Python as functions, under crashes, pauses and rebalances."""
    need("jq", "kcat")
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("schemas")
def schemas(*arguments):
    """The decoding of Avro, Protobuf and JSON records from real serializers and a real registry."""
    use_python(*requirements.SERIALIZERS)
    if not os.environ.get("REGISTRY_URL"):
        files = packages.maven_archive(f"io.apicurio:apicurio-registry-app:{APICURIO}:tar.gz:all")
        export(REGISTRY_JAR=files / f"apicurio-registry-app-{APICURIO}-runner.jar")
    run_unittest(*arguments)


@suite("users")
def users(*arguments):
    """The `corelane user` commands, and their effect on the clients of every protocol."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("attention")
def attention(*arguments):
    """Plants each kind of symptom in each protocol, and finds it through `corelane status`."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("security", seconds=3600)
def security(*arguments):
    """TLS, SASL and ACLs, with OpenSSL and an independent SCRAM client."""
    use_python(*requirements.OLDER_LIBRDKAFKA)
    run_unittest(*(["-k", "KafkaParity"] if os.environ.get("KAFKA") else arguments))


@suite("permissions")
def permissions(*arguments):
    """Each cell of docs/reference/permissions.md, and access rules across restarts and backups."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("protection")
def protection(*arguments):
    """Combinations of listeners, logins, authorizers and secrets, and the backlogs of protected topics."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("operations", seconds=0)
def operations(*arguments):
    """The CLI, the console, backups, alerts and outages. It needs root, for a loop device."""
    use_python(*requirements.BROWSER)
    export(NODE_MODULES=packages.npm("axe-core@4.10.3"))
    run_unittest(*arguments)


@suite("metrics")
def metrics():
    """The metrics page in Prometheus' own OpenMetrics parser."""
    use_python(*requirements.CLIENTS)
    run_unittest()


@suite("tiered-storage", seconds=0)
def tiered_storage(*arguments):
    """Three nodes and MinIO, which are killed, paused and erased under load."""
    use_python(*requirements.OLDER_LIBRDKAFKA)
    run("python3", "tiered_crash.py", *arguments)


@suite("migration", seconds=0)
def migration(*arguments):
    """The move of a running application from Apache Kafka, while both sides are killed."""
    need("kcat")
    use_python(*requirements.OLDER_LIBRDKAFKA)
    run("python3", "migrate.py", *arguments)
