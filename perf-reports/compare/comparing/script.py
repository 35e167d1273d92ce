"""Command-line options, logging and error handling that the benchmark scripts share."""

import argparse
import pathlib
import signal
import statistics
import subprocess
import sys

from testkit.environment import ROOT
from testkit.protocol import ProtocolError

from . import host

COMPARE_DIR = ROOT / "perf-reports/compare"
# Published benchmarks use the build that users get from `cargo run --release`.
RELEASE_DIR = ROOT / "target/release"
BUILD_COMMAND = "cargo build --release --workspace"


def argument_parser(description):
    return argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def binary(path):
    """An argparse type that checks for a binary up front, so that a long run does not fail at its end."""
    if not pathlib.Path(path).is_file():
        raise argparse.ArgumentTypeError(f"{path} does not exist; give another path or run `{BUILD_COMMAND}`")
    return pathlib.Path(path).resolve()


def add_corelane_option(parser):
    default = str(RELEASE_DIR / "corelane")
    parser.add_argument("--corelane", type=binary, default=default, help="broker binary (target/release/corelane)")


def add_loadgen_option(parser):
    parser.add_argument("--loadgen", type=binary, help="loadgen binary (the one in the broker binary's directory)")


def add_environment_options(parser, kafka_version, first_port):
    """Adds --kafka, --work and --port."""
    parser.add_argument("--kafka", default=kafka_version, help="Apache Kafka version (%(default)s)")
    add_work_options(parser, first_port)


def add_work_options(parser, first_port):
    """Adds --work and --port."""
    parser.add_argument(
        "--work",
        type=pathlib.Path,
        default=ROOT / "target/compare",
        help="directory for downloads, broker data and logs (target/compare)",
    )
    parser.add_argument("--port", type=int, default=first_port, help="first port to listen on (%(default)s)")


def loadgen_binary(args):
    return args.loadgen or args.corelane.parent / "loadgen"


def reject_unknown(parser, kind, requested, known):
    if unknown := [name for name in requested if name not in known]:
        parser.error(f"unknown {kind}: {', '.join(unknown)}; choose from {', '.join(known)}")


def alternating(items, round_index):
    """Reverses the order in every other round, so that no broker always runs first."""
    return list(items)[:: -1 if round_index % 2 else 1]


def summary(values, digits):
    """Formats the median and the range of samples."""
    return f"{statistics.median(values):,.{digits}f} [{min(values):,.{digits}f}-{max(values):,.{digits}f}]"


def spawn(cleanup, command):
    """Starts a process without its standard output. The ExitStack `cleanup` kills it."""
    process = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def run(main):
    """Runs a script's `main` and reports expected failures without a traceback."""
    # Turn SIGTERM into an exception, so that `finally` blocks stop the brokers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    host.raise_limits()
    try:
        main()
    except (RuntimeError, OSError, ProtocolError, subprocess.SubprocessError) as error:
        sys.exit(f"{pathlib.Path(sys.argv[0]).name}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
