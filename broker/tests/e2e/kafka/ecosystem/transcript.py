"""Compares a broker's transcript with Kafka's, step by step. See the header of differences.txt for its
format.
"""

import dataclasses
import difflib
import re

UNSUPPORTED = ["unsupported"]


@dataclasses.dataclass
class Difference:
    """A known difference: its reason, the steps in which it may occur, and the lines that it allows."""

    reason: str
    steps: list = dataclasses.field(default_factory=list)
    lines: list = dataclasses.field(default_factory=list)


def read_steps(path):
    """Returns the response lines under each `$ step` heading of a transcript."""
    found = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        if line.startswith("$ "):
            lines = found[line[2:]] = []
        else:
            lines.append(line[2:])
    return found


def read_differences(path, program):
    found = []
    for line in path.read_text(encoding="utf-8").splitlines():
        if line.startswith("why "):
            found.append(Difference(line[4:]))
        elif line.startswith("in "):
            found[-1].steps.append(tuple(line[3:].split(": ", 1)))
        elif line.startswith(("- ", "+ ")):
            found[-1].lines.append(line)
        elif line and not line.startswith("#"):
            raise RuntimeError(f"{path.name}: unrecognized line: {line}")
    for difference in found:
        difference.steps = [step for owner, step in difference.steps if owner == program]
    return [difference for difference in found if difference.steps]


def matches(pattern, text):
    return re.fullmatch(".*".join(map(re.escape, pattern.split("…"))), text) is not None


def diff_lines(kafka, actual):
    for kind, a, b, c, d in difflib.SequenceMatcher(None, kafka, actual, autojunk=False).get_opcodes():
        if kind != "equal":
            yield from (f"- {line}" for line in kafka[a:b])
            yield from (f"+ {line}" for line in actual[c:d])


def compare(kafka, actual, known):
    """Returns failure messages for unlisted differences, and for listed ones that no longer occur."""
    found, used = [], set()
    if list(kafka) != list(actual):
        return [
            "FAIL the steps differ from Kafka's transcript; record it again with KEEP=1",
            *diff_lines(list(kafka), list(actual)),
        ]
    # The set of supported APIs is checked elsewhere, against docs/reference/compatibility.md.
    for step in (step for step in kafka if actual[step] != UNSUPPORTED):
        applicable = [difference for difference in known if any(matches(pattern, step) for pattern in difference.steps)]
        unlisted = []
        for line in diff_lines(kafka[step], actual[step]):
            reasons = {
                known_difference.reason
                for known_difference in applicable
                if any(matches(pattern, line) for pattern in known_difference.lines)
            }
            used |= reasons
            if not reasons:
                unlisted.append(f"     {line}")
        if unlisted:
            found += [f"FAIL differs from Kafka's transcript (-): {step}", *unlisted]
    return found + [
        f"FAIL listed difference no longer occurs: {known_difference.reason}"
        for known_difference in known
        if known_difference.reason not in used
    ]
