"""Shared code of the benchmark scripts in the parent directory.

Importing it also makes `testkit` available, the package in broker/tests/e2e/ that downloads and starts brokers.
"""

import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).resolve().parents[3] / "broker/tests/e2e"))
