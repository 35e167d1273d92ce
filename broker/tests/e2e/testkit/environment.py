"""The paths and variables of a test run. ../README.md describes the variables."""

import atexit
import os
import pathlib
import shutil
import signal
import sys
import tempfile
import time
import uuid

ROOT = pathlib.Path(__file__).resolve().parents[4]
E2E = ROOT / "broker/tests/e2e"
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
# Downloads and builds, which are kept between runs.
CACHE = TARGET / "e2e"
# The temporary files of this process.
WORK = pathlib.Path(tempfile.mkdtemp(prefix="corelane-"))

HAS_GIVEN_BINARY = "CORELANE_BIN" in os.environ
# The variable is removed because a broker would read it as a setting.
BINARY = os.path.abspath(os.environ.pop("CORELANE_BIN", TARGET / "release/corelane"))
NODES = int(os.environ.get("NODES", "1"))
# The shard count of each node in turn. Without it, every node has two.
SHARDS = [int(count) for count in os.environ.get("SHARDS", "").split(",") if count]
SECURE = bool(os.environ.get("SECURE"))
QUICK = bool(os.environ.get("QUICK"))
# Whether the tests check their own expectations against RabbitMQ, Artemis, mosquitto or Apache RocketMQ.
IS_REFERENCE = any(map(os.environ.get, ("AMQP_URL", "RABBITMQ", "ARTEMIS", "MOSQUITTO", "ROCKETMQ")))
# How long anything may take before a test fails, in seconds. It is generous because machines can be busy.
TIMEOUT = 30

atexit.register(shutil.rmtree, WORK, ignore_errors=True)
# SIGTERM raises KeyboardInterrupt, so that cleanups run.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def shards_of(number):
    """Returns the shard count of a node, whose numbers start at 1."""
    return SHARDS[(number - 1) % len(SHARDS)] if SHARDS else 2


def unique(prefix="test"):
    """Returns a name that no other test uses."""
    return f"{prefix}-{uuid.uuid4().hex[:12]}"


def log(message):
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)
