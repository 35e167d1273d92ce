"""Downloads and builds packages in directories of their own, without installing them on the system."""

import fcntl
import hashlib
import os
import pathlib
import shutil
import subprocess
import sys

from .environment import CACHE

# The version of Apache Kafka, its Java client and its tools in the tests.
KAFKA_RELEASE = "4.3.1"
JAVA_LOGGER = "org.slf4j:slf4j-simple:1.7.36"
# For libraries that use version 2 of SLF4J.
JAVA_LOGGER_2 = "org.slf4j:slf4j-simple:2.0.17"
QPID_JMS = "org.apache.qpid:qpid-jms-client:2.10.0"
SPRING_JMS = ("org.springframework:spring-jms:7.1.0", "org.springframework:spring-context:7.1.0")

POM = """<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
<groupId>corelane</groupId><artifactId>jars</artifactId><version>1</version><dependencies>
{dependencies}
</dependencies><dependencyManagement><dependencies>{managed}</dependencies></dependencyManagement></project>
"""


class PackageError(RuntimeError):
    """A package could not be downloaded or built."""


def run(command, **options):
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=1800, **options)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PackageError(f"cannot run `{command[0]}`: {error}") from error
    if result.returncode:
        print(result.stdout, result.stderr, file=sys.stderr)
        lines = (result.stderr or result.stdout).strip().splitlines()
        raise PackageError(f"`{' '.join(map(str, command[:4]))} …` failed: {lines[-1] if lines else result.returncode}")
    return result.stdout


def digest(*inputs):
    """Returns a short hash of strings and of the contents of paths."""
    parts = (each.encode() if isinstance(each, str) else each.read_bytes() for each in inputs)
    return hashlib.sha256(b"".join(parts)).hexdigest()[:12]


def create_once(directory, populate):
    """Fills an empty directory with `populate`, unless an earlier or concurrent call has succeeded."""
    directory = pathlib.Path(directory).resolve()
    directory.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            populate(directory)
            (directory / "complete").touch()
    return directory


def python(*requirements):
    """Returns the interpreter of a virtual environment with these packages."""

    def populate(directory):
        run([sys.executable, "-m", "venv", directory])
        run([directory / "bin/pip", "install", "--disable-pip-version-check", "--no-compile", *requirements])

    return create_once(CACHE / f"python-{digest(sys.version, *requirements)}", populate) / "bin/python"


def python_sources(interpreter, requirement):
    """Returns the extracted source distribution of NAME==VERSION."""

    def populate(directory):
        options = ["--no-deps", "--no-binary", requirement.split("==")[0], "--dest", directory]
        run([interpreter, "-m", "pip", "download", *options, requirement])
        run(["tar", "-xzf", *directory.glob("*.tar.gz"), "--strip-components=1"], cwd=directory)

    return create_once(CACHE / requirement.replace("==", "-"), populate)


def npm(*specifications):
    """Returns a node_modules directory with packages that are given as NAME@VERSION."""

    def populate(directory):
        run(["npm", "install", "--no-audit", "--prefix", directory, *specifications])

    return create_once(CACHE / f"npm-{digest(*specifications)}", populate) / "node_modules"


def npm_project(project):
    """Returns a node_modules directory with the locked dependencies of the directory `project`."""
    files = [pathlib.Path(project, name) for name in (".npmrc", "package.json", "package-lock.json")]

    def populate(directory):
        for file in files:
            shutil.copy(file, directory)
        run(["npm", "ci"], cwd=directory)

    return create_once(CACHE / f"npm-{digest(*files)}", populate) / "node_modules"


def maven(directory, coordinates, exclude=(), bom=None):
    """Downloads artifacts (GROUP:ARTIFACT:VERSION) and their runtime dependencies, except `exclude` (GROUP:ARTIFACT).

    `bom` is a POM (GROUP:ARTIFACT:VERSION) that sets the versions of the dependencies.
    """

    def elements(coordinate):
        tags = ("groupId", "artifactId", "version")
        return "".join(f"<{tag}>{value}</{tag}>" for tag, value in zip(tags, coordinate.split(":")))

    def populate(output):
        excluded = "".join(f"<exclusion>{elements(each)}</exclusion>" for each in exclude)
        lines = (
            f"<dependency>{elements(each)}<exclusions>{excluded}</exclusions></dependency>" for each in coordinates
        )
        managed = f"<dependency>{elements(bom)}<type>pom</type><scope>import</scope></dependency>" if bom else ""
        (output / "pom.xml").write_text(POM.format(dependencies="\n".join(lines), managed=managed), encoding="ascii")
        goal = ["dependency:copy-dependencies", f"-DoutputDirectory={output}", "-DincludeScope=runtime"]
        run(["mvn", "-q", "-B", *goal], cwd=output)

    return create_once(directory, populate)


def maven_archive(artifact):
    """Returns the contents of an artifact that is given as GROUP:ARTIFACT:VERSION:tar.gz:CLASSIFIER."""

    def populate(directory):
        run(["mvn", "-q", "-B", "dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={directory}"])
        run(["tar", "-xzf", *directory.glob("*.tar.gz")], cwd=directory)

    return create_once(CACHE / f"archive-{digest(artifact)}", populate)


def jars(*coordinates):
    """Returns a directory with these Maven artifacts and their dependencies."""
    return maven(CACHE / f"jars-{digest(*coordinates)}", coordinates)


def kafka_jars(*artifacts):
    """Returns a directory with a logger and artifacts of KAFKA_RELEASE, such as kafka-clients."""
    return jars(*(f"org.apache.kafka:{name}:{KAFKA_RELEASE}" for name in artifacts), JAVA_LOGGER)


def javac(libraries, *sources):
    """Compiles Java files against a directory of jars, and returns the class path that runs them."""
    sources = sorted(map(pathlib.Path, sources))

    def populate(directory):
        options = ["-J-XX:TieredStopAtLevel=1", "-proc:none", "-encoding", "UTF-8"]
        run(["javac", *options, "-cp", f"{libraries}/*", "-d", directory, *sources])

    return f"{create_once(CACHE / f'classes-{digest(str(libraries), *sources)}', populate)}:{libraries}/*"


def go_program(directory, module, version):
    """Builds the program of a Go module at the given version."""

    def populate(output):
        run(["go", "install", f"{module}@{version}"], env=os.environ | {"GOBIN": str(output)})

    return create_once(directory, populate)


def rust_program(crate, version):
    """Builds the programs of a crate without optimizations, and returns their directory."""

    def populate(directory):
        command = ["cargo", "install", "--locked", "--debug", "--root", directory, f"{crate}@{version}"]
        run(command, env=os.environ | {"CARGO_PROFILE_DEV_DEBUG": "false"})

    return create_once(CACHE / f"{crate}-{version}", populate) / "bin"


def conda(work, package, version):
    """Installs a conda-forge package in an environment of its own, and returns that directory."""

    def populate(directory):
        # micromamba refuses a directory that it has not created.
        directory.rmdir()
        run(["micromamba", "create", "-q", "-y", "-p", directory, "-c", "conda-forge", f"{package}={version}"])

    return create_once(work / f"{package}-{version}", populate)


def debian(directory, roots, also=()):
    """Extracts the Debian packages `roots`, and their dependencies whose names start with a prefix in `also`."""

    def populate(output):
        if not shutil.which("apt-get") or not shutil.which("dpkg-deb"):
            raise PackageError("apt-get and dpkg-deb are required (Debian or Ubuntu)")
        names = set(roots)
        if also:
            ignored = ["recommends", "suggests", "conflicts", "breaks", "replaces", "enhances"]
            options = ["--recurse", *(f"--no-{kind}" for kind in ignored)]
            lines = run(["apt-cache", "depends", *options, *roots]).splitlines()
            names |= {line for line in lines if line.startswith(tuple(also))}
        packages = output / "packages"
        packages.mkdir()
        run(["apt-get", "download", "-q", *sorted(names)], cwd=packages)
        for package in sorted(packages.glob("*.deb")):
            run(["dpkg-deb", "-x", str(package), str(output)])
        shutil.rmtree(packages)

    return create_once(directory, populate)
