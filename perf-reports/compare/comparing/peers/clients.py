"""Builds and runs the load generators of the peers."""

import atexit
import functools
import pathlib
import shutil
import subprocess
import threading

from testkit.packages import conda, create_once, digest, run
from testkit.servers import Kafka

from ..script import COMPARE_DIR
from .peer import LOAD_TIMEOUT_SECONDS, PeerError

CLIENTS_DIR = COMPARE_DIR / "clients"
# Distributions ship older versions, which leave Nagle's algorithm on.
LIBRDKAFKA_RELEASE = "2.14.1"


def remove_timer_slack():
    """Makes sleeps end on time, as loadgen's timers do. Linux otherwise delays them by up to 50 µs."""
    pathlib.Path("/proc/self/timerslack_ns").write_text("1", encoding="ascii")


class ResidentClient:
    """A JVM that runs one load per line of input, and so is warmed up only once.

    It prints "warmed up" when the measurement begins, and a line of JSON when the load has ended.
    """

    def __init__(self, command):
        self.command, self.process = list(map(str, command)), None
        atexit.register(self.stop)

    def run(self, arguments, on_warmed_up):
        """Runs a load and returns its line of JSON."""
        if not self.process:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            self.process = subprocess.Popen(self.command, text=True, preexec_fn=remove_timer_slack, **pipes)
        watchdog, message = threading.Timer(LOAD_TIMEOUT_SECONDS, self.process.kill), "no output"
        watchdog.start()
        try:
            print(*arguments, file=self.process.stdin, flush=True)
            for line in self.process.stdout:
                if line.startswith("{"):
                    return line
                if line == "warmed up\n":
                    on_warmed_up()
                # The frames of a stack trace are indented, and its last other line is the root cause.
                elif not line[0].isspace():
                    message = line
        except BrokenPipeError:
            pass
        finally:
            watchdog.cancel()
        self.stop()
        raise PeerError(f"the load generator failed or timed out: {message.strip()[:300]}")

    def stop(self):
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None


@functools.cache
def default_java_clients(work, release):
    """Returns the JVM that runs clients/DefaultClients.java for all brokers, with the library of a Kafka release."""
    kafka = Kafka(work, 0, release)
    kafka.set_up()
    return java_clients(work, kafka.jars, "DefaultClients")


def java_clients(work, jars, name, *options):
    """Compiles clients/NAME.java against a directory of jars, and returns the JVM that will run it."""
    sources = [CLIENTS_DIR / f"{name}.java", CLIENTS_DIR / "FixedRate.java"]
    compile_ = ["javac", "-proc:none", "-cp", f"{jars}/*", *sources, "-d"]
    classes = create_once(work / f"java-client-{digest(*sources)}", lambda directory: run([*compile_, directory]))
    # Sixteen producers buffer 512 MiB. This collector does no work while the JVM is idle.
    jvm = ["-Xms1500m", "-Xmx1500m", "-XX:+UseParallelGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
    return ResidentClient(["java", *jvm, *options, "-cp", f"{classes}:{jars}/*", name])


def c_program(work, name, *options):
    """Builds NAME.c, next to the scripts, and returns the path of the binary."""
    source = COMPARE_DIR / f"{name}.c"

    def populate(directory):
        run(["cc", "-O2", "-pthread", "-o", directory / source.stem, source, *options])

    return create_once(work / f"{source.stem}-{digest(source, *options)}", populate) / source.stem


def mqtt_load(work):
    return c_program(work, "clients/mqtt_load", "-lm")


def rkperf(work):
    prefix = conda(work, "librdkafka", LIBRDKAFKA_RELEASE)
    return c_program(work, "rkperf", f"-I{prefix}/include", f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-lrdkafka")


def go_client(work, name, requires=()):
    """Builds one of the Go programs in clients/ and returns the path of the binary."""
    sources = [CLIENTS_DIR / name / "main.go", CLIENTS_DIR / "common.go"]

    def populate(directory):
        for source in sources:
            shutil.copy(source, directory)
        run(["go", "mod", "init", "load"], cwd=directory)
        for module in requires:
            run(["go", "get", module], cwd=directory)
        run(["go", "build", "-o", "load", "."], cwd=directory)

    return create_once(work / f"{name}-client-{digest(*sources)}", populate) / "load"
