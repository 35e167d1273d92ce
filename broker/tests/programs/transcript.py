"""What a broker answered, step by step, held against what Kafka did. The head of differences.txt has the form of that file."""

import dataclasses
import difflib
import re

NOT_SPOKEN = ["not spoken"]


@dataclasses.dataclass
class Difference:
    """One reason, the steps in which it may show, and the lines that it excuses there."""

    reason: str
    steps: list = dataclasses.field(default_factory=list)
    lines: list = dataclasses.field(default_factory=list)


def steps(path):
    """The lines under each `$ step`."""
    found = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        if line.startswith("$ "):
            lines = found[line[2:]] = []
        else:
            lines.append(line[2:])
    return found


def differences(path, program):
    found = []
    for line in path.read_text(encoding="utf-8").splitlines():
        if line.startswith("why "):
            found.append(Difference(line[4:]))
        elif line.startswith("in "):
            found[-1].steps.append(tuple(line[3:].split(": ", 1)))
        elif line.startswith(("- ", "+ ")):
            found[-1].lines.append(line)
        elif line and not line.startswith("#"):
            raise RuntimeError(f"{path.name}: what is this line: {line}")
    for difference in found:
        difference.steps = [step for of, step in difference.steps if of == program]
    return [difference for difference in found if difference.steps]


def matches(pattern, text):
    return re.fullmatch(".*".join(map(re.escape, pattern.split("…"))), text) is not None


def differing(kafka, ours):
    for kind, a, b, c, d in difflib.SequenceMatcher(None, kafka, ours, autojunk=False).get_opcodes():
        if kind != "equal":
            yield from (f"- {line}" for line in kafka[a:b])
            yield from (f"+ {line}" for line in ours[c:d])


def faults(kafka, ours, listed):
    """Lines to print: what differs and is not listed, and what is listed and does not differ."""
    found, used = [], set()
    if list(kafka) != list(ours):
        return ["FAIL other steps than Kafka was asked; KEEP=1 asks it anew", *differing(list(kafka), list(ours))]
    # Which APIs are spoken is held by docs/compatibility.md.
    for step in (step for step in kafka if ours[step] != NOT_SPOKEN):
        here = [difference for difference in listed if any(matches(pattern, step) for pattern in difference.steps)]
        unlisted = []
        for line in differing(kafka[step], ours[step]):
            reasons = {each.reason for each in here if any(matches(pattern, line) for pattern in each.lines)}
            used |= reasons
            if not reasons:
                unlisted.append(f"     {line}")
        if unlisted:
            found += [f"FAIL differs from what Kafka said (-): {step}", *unlisted]
    return found + [f"FAIL listed, but nothing differs so: {each.reason}" for each in listed if each.reason not in used]
