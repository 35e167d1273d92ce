"""Downloads Debian, Maven and Go packages into a directory, without installing them on the system."""

import hashlib
import os
import pathlib
import shutil
import subprocess

from .peer import PeerError

CLIENTS_DIR = pathlib.Path(__file__).resolve().parents[2] / "clients"

POM = """<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
<groupId>corelane</groupId><artifactId>jars</artifactId><version>1</version><dependencies>
{dependencies}
</dependencies></project>
"""


def run(command, **options):
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=900, **options)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PeerError(f"cannot run `{command[0]}`: {error}") from error
    if result.returncode:
        lines = (result.stderr or result.stdout).strip().splitlines()
        raise PeerError(f"`{' '.join(map(str, command[:4]))} …` failed: {lines[-1] if lines else result.returncode}")
    return result.stdout


def create_once(directory, populate):
    """Creates a directory with `populate` unless it exists. A temporary name keeps partial results from being used."""
    directory = pathlib.Path(directory)
    if not directory.exists():
        staging = directory.with_name(directory.name + ".part")
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(parents=True)
        populate(staging)
        staging.rename(directory)
    return directory


def debian(directory, roots, also=()):
    """Extracts the Debian packages `roots`, and their dependencies whose names start with a prefix in `also`."""

    def populate(staging):
        if not shutil.which("apt-get") or not shutil.which("dpkg-deb"):
            raise PeerError("apt-get and dpkg-deb are required (Debian or Ubuntu)")
        names = set(roots)
        if also:
            ignored = ["recommends", "suggests", "conflicts", "breaks", "replaces", "enhances"]
            options = ["--recurse", *(f"--no-{kind}" for kind in ignored)]
            lines = run(["apt-cache", "depends", *options, *roots]).splitlines()
            names |= {line for line in lines if line.startswith(tuple(also))}
        packages = staging / "packages"
        packages.mkdir()
        run(["apt-get", "download", "-q", *sorted(names)], cwd=packages)
        for package in sorted(packages.glob("*.deb")):
            run(["dpkg-deb", "-x", str(package), str(staging)])
        shutil.rmtree(packages)

    return create_once(directory, populate)


def maven(directory, coordinates):
    """Downloads Maven artifacts, given as group:artifact:version, with their runtime dependencies."""

    def populate(staging):
        if not shutil.which("mvn"):
            raise PeerError("Maven and Java 17 are required")
        parts = (coordinate.split(":") for coordinate in coordinates)
        lines = "\n".join(
            f"<dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>"
            f"<version>{version}</version></dependency>"
            for group, artifact, version in parts
        )
        pom = staging / "pom.xml"
        pom.write_text(POM.format(dependencies=lines), encoding="ascii")
        goal = ["dependency:copy-dependencies", f"-DoutputDirectory={staging}", "-DincludeScope=runtime"]
        run(["mvn", "-q", "-B", "-f", str(pom), *goal])

    return create_once(directory, populate)


def conda(work, package, version):
    """Installs a conda-forge package in an environment of its own, and returns that directory."""
    # An environment cannot be renamed, so a marker file shows that it is complete.
    directory = work / f"{package}-{version}"
    if not (directory / "complete").exists():
        shutil.rmtree(directory, ignore_errors=True)
        run(["micromamba", "create", "-q", "-y", "-p", directory, "-c", "conda-forge", f"{package}={version}"])
        (directory / "complete").touch()
    return directory


def digest(*files):
    """Returns a short hash of the contents of files."""
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


def go_program(directory, module, version):
    """Builds the program of a Go module at the given version."""

    def populate(staging):
        if not shutil.which("go"):
            raise PeerError("Go is required")
        run(["go", "install", f"{module}@{version}"], env={**os.environ, "GOBIN": str(staging)})

    return create_once(directory, populate)


def go_client(work, name, requires=()):
    """Builds one of the Go programs in clients/ and returns the path of the binary."""
    sources = [CLIENTS_DIR / name / "main.go", CLIENTS_DIR / "common.go"]

    def populate(staging):
        if not shutil.which("go"):
            raise PeerError("Go is required")
        for source in sources:
            shutil.copy(source, staging)
        run(["go", "mod", "init", "load"], cwd=staging)
        for module in requires:
            run(["go", "get", module], cwd=staging)
        run(["go", "build", "-o", "load", "."], cwd=staging)

    return create_once(work / f"{name}-client-{digest(*sources)}", populate) / "load"
