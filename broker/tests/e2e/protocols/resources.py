"""Samples the resource use of nodes, checks that it levels off, and plots it."""

import collections
import contextlib
import csv
import os
import pathlib
import re
import statistics

import requests

MIB = 1 << 20
Sample = collections.namedtuple("Sample", "minute node pid memory ledger descriptors disk")
TITLES = {
    "memory": "Anonymous memory (MiB)",
    "ledger": "Memory held for clients (MiB)",
    "descriptors": "File descriptors",
    "disk": "Disk use (MiB)",
}
GROWTH_MAX = 1.1
# The ledger is nearly empty and depends on where clients connect, so growth by less than one unit is noise.
NOISE = 1
COLORS = ("#0072b2", "#d55e00", "#009e73")
LEFT, WIDTH, HEIGHT, GAP = 60, 800, 140, 60


def disk_bytes(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(f"{parent}/{name}").st_blocks * 512
    return total


class Resources:
    def __init__(self):
        self.samples, self.discard_reasons = [], set()

    def sample(self, minute, number, node):
        """Adds a sample, unless the node is down."""
        if not (process := node.process) or node.is_paused:
            return
        with contextlib.suppress(OSError):
            page = requests.get(f"http://127.0.0.1:{node.admin_port}/metrics", timeout=5).text
            self.discard_reasons.update(re.findall(r'\ncorelane_discarded_messages_total\S*reason="(\w+)\S* [1-9]', page))
            ledger = sum(map(float, re.findall(r"\ncorelane_memory_used_bytes\S* (\S+)", page)))
            if memory := re.search(r"RssAnon:\s+(\d+)", pathlib.Path(f"/proc/{process.pid}/status").read_text()):
                descriptors = len(os.listdir(f"/proc/{process.pid}/fd"))
                values = int(memory[1]) / 1024, ledger / MIB, descriptors, disk_bytes(node.data) / MIB
                self.samples.append(Sample(*(round(it, 2) for it in (minute, number, process.pid, *values))))

    def levels(self, node, start, end):
        """Yields each title, its medians in the two halves of a period, and whether they are level."""
        own, middle = [it for it in self.samples if it.node == node], (start + end) / 2
        for field, title in TITLES.items():
            before, after = (
                round(statistics.median(getattr(it, field) for it in own if low <= it.minute < high), 2)
                for low, high in ((start, middle), (middle, end))
            )
            yield title, before, after, after <= max(before * GROWTH_MAX, before + NOISE)

    def write(self, directory, events):
        """Writes resources.csv and resources.svg. `events` are pairs of a minute and a description."""
        samples = list(self.samples)
        with open(directory / "resources.csv", "w", newline="") as file:
            csv.writer(file).writerows([Sample._fields, *samples])
        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" font-family="sans-serif" font-size="12" '
            f'viewBox="0 0 {LEFT + WIDTH + 30} {len(TITLES) * (HEIGHT + GAP) + 40}">',
            '<rect width="100%" height="100%" fill="white"/>',
            *(f'<text x="{LEFT + 60 * i}" y="20" fill="{color}">Node {i + 1}</text>' for i, color in enumerate(COLORS)),
            f'<text x="{LEFT + WIDTH}" y="20" text-anchor="end">Dashed lines are upgrades and faults.</text>',
        ]
        for index, field in enumerate(TITLES if samples else ()):
            top = GAP + index * (HEIGHT + GAP)
            parts += [f'<g transform="translate({LEFT} {top})">', *plot(samples, field, events), "</g>"]
        (directory / "resources.svg").write_text("\n".join([*parts, "</svg>\n"]))


def tick_step(maximum, ticks):
    steps = (digit * 10**power for power in range(-1, 9) for digit in (1, 2, 5))
    return next(step for step in steps if step * ticks >= maximum)


def plot(samples, field, events):
    """Yields the SVG elements of one chart, with a line for each process."""
    minutes, step = max(samples[-1].minute, 1), tick_step(max(getattr(it, field) for it in samples), 5)
    x, y = lambda minute: round(WIDTH * minute / minutes, 1), lambda value: round(HEIGHT * (1 - value / step / 5), 1)
    yield f'<text y="-10" font-weight="bold">{TITLES[field]}</text>'
    for value in (step * tick for tick in range(6)):
        yield f'<path d="M0 {y(value)}h{WIDTH}" stroke="#ddd"/>'
        yield f'<text x="-6" y="{y(value) + 4}" text-anchor="end">{value:g}</text>'
    for minute in range(0, int(minutes) + 1, max(tick_step(minutes, 14), 1)):
        yield f'<text x="{x(minute)}" y="{HEIGHT + 18}" text-anchor="middle">{minute:g} min</text>'
    for minute, text in events:
        yield f'<path d="M{x(minute)} 0v{HEIGHT}" stroke="#bbb" stroke-dasharray="3"><title>{text}</title></path>'
    lines = collections.defaultdict(list)
    for sample in samples:
        lines[sample.node, sample.pid].append(f"{x(sample.minute)},{y(getattr(sample, field))}")
    for (node, _), points in lines.items():
        yield f'<polyline fill="none" stroke="{COLORS[node - 1]}" points="{" ".join(points)}"/>'
