"""Runs suites, each in its own process and process group, and provides what their definitions need."""

import argparse
import contextlib
import dataclasses
import os
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable

from . import packages
from .environment import BINARY, E2E, HAS_GIVEN_BINARY, IS_REFERENCE, ROOT, TARGET
from .servers import start_all

# The exit codes of a skipped suite, and of timeout(1).
SKIPPED, TIMED_OUT = 77, 124
SUITES = {}


@dataclasses.dataclass
class Suite:
    function: Callable
    directory: str
    seconds: int


def suite(name, directory=None, seconds=1800):
    """Registers a function that installs what a suite needs and runs it. The docstring describes the suite.

    The function receives the arguments after `--`, and starts in `directory`, by default the one called `name`.
    After `seconds`, the suite counts as hung. Use 0 for no limit if the caller chooses the number of rounds.
    """

    def register(function):
        assert name not in SUITES, f"two suites are called {name}"
        SUITES[name] = Suite(function, directory or name, seconds)
        return function

    return register


def export(**variables):
    """Sets variables for the rest of the suite."""
    os.environ.update({name: str(value) for name, value in variables.items()})


def use_python(*requirements):
    """Puts an interpreter with these packages first on PATH."""
    export(PATH=f"{packages.python(*requirements).parent}:{os.environ['PATH']}")


def need(*commands):
    """Fails the suite unless all commands are installed."""
    if missing := [command for command in commands if not shutil.which(command)]:
        sys.exit(f"this suite needs {', '.join(missing)}; `.ci/long tools` installs most tools")


def skip(reason):
    print(f"skipped: {reason}")
    sys.exit(SKIPPED)


def run(*command, **options):
    """Runs a command, and fails the suite if it fails."""
    if code := subprocess.call(command, env=os.environ | {"CORELANE_BIN": BINARY}, **options):
        sys.exit(f"{command[0]} exited with code {code}")


def run_unittest(*arguments):
    """Runs the named modules, by default every test_*.py in the current directory."""
    run("python3", "-W", "ignore::ResourceWarning", "-m", "unittest", "--verbose", *arguments)


@contextlib.contextmanager
def serving(*servers):
    """Runs servers during a block. Fails if one of them exits, and prints their logs after any failure."""
    try:
        start_all(servers)
        yield
        for server in servers:
            server.check_alive()
    except BaseException:
        for server in servers:
            print(f"--- {server.log_tail()}")
        raise
    finally:
        for server in servers:
            server.kill()


def select(parser, prefixes):
    names = []
    for prefix in prefixes:
        found = [name for name in SUITES if f"{name}/".startswith(f"{prefix.rstrip('/')}/")]
        names += found or parser.error(f"unknown suite: {prefix}; --list shows all suites")
    return names


def run_isolated(name, arguments):
    """Runs one suite, kills whatever it leaves behind, and returns its exit code."""
    # timeout(1) creates the process group, and passes signals on to all of it.
    limit = ["timeout", "--kill-after", "10", os.environ.get("SUITE_SECONDS", str(SUITES[name].seconds))]
    command = [*limit, sys.executable, E2E / "run", "--in-process", name, "--", *arguments]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, env=os.environ | {"CORELANE_BIN": BINARY})
    try:
        return process.wait()
    finally:
        process.terminate()
        process.wait()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def run_all(names, arguments):
    """Runs every suite, even after a failure. Returns whether none has failed."""
    if not (HAS_GIVEN_BINARY or IS_REFERENCE or os.environ.get("BOOTSTRAP")):
        run("cargo", "build", "--quiet", "--release", cwd=ROOT)
    export(PYTHONPATH=E2E, PYTHONUNBUFFERED=1, CARGO_TARGET_DIR=TARGET, PATH=f"{os.environ['PATH']}:/usr/sbin")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results = {"passed": [], "skipped": [], "FAILED": []}
    for name in names:
        print(f"=== {name}", flush=True)
        started = time.monotonic()
        code = run_isolated(name, arguments)
        results[result := {0: "passed", SKIPPED: "skipped"}.get(code, "FAILED")].append(name)
        print(f"=== {name} {result} after {time.monotonic() - started:.0f} s{': timed out' * (code == TIMED_OUT)}")
    print("suites:", ", ".join(f"{len(each)} {result.lower()}" for result, each in results.items()), *results["FAILED"])
    return not results["FAILED"]


def main(description):
    parser = argparse.ArgumentParser(description=description, usage="%(prog)s --list | SUITE... [-- ARGUMENT...]")
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="a suite, or a group such as kafka/clients")
    parser.add_argument("--list", action="store_true", help="describe the suites")
    parser.add_argument("--in-process", action="store_true", help=argparse.SUPPRESS)
    end = [*sys.argv, "--"].index("--")
    options, arguments = parser.parse_args(sys.argv[1:end]), sys.argv[end + 1 :]
    names = select(parser, options.suites)
    if options.list:
        for name in names or sorted(SUITES):
            print(f"{name:30} {SUITES[name].function.__doc__.splitlines()[0]}")
    elif not names:
        parser.error("name at least one suite; --list shows all suites")
    elif options.in_process:
        os.chdir(E2E / SUITES[names[0]].directory)
        SUITES[names[0]].function(*arguments)
    else:
        sys.exit(0 if run_all(names, arguments) else 1)
