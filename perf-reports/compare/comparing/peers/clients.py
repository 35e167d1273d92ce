"""Builds the load generators of the peers."""

import shutil

from testkit.packages import create_once, digest, run

from ..script import COMPARE_DIR

CLIENTS_DIR = COMPARE_DIR / "clients"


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
