"""Selects exchanges (a request and its response) from the proxy's capture, and writes the golden files.

Every exchange of the probes is kept. For a real client, only the first exchange of each API version is kept,
plus several for Produce and Fetch. Large frames are dropped. ../kafka-4.3.1/README.md describes the output.

Usage: compact.py CLIENTS_JAR RAW_FILE OUT_DIR
"""

import os
import re
import sys

from codes import FETCH, PRODUCE
from schema import Schemas

# The APIs that the `wire` crate implements.
SUPPORTED_API_KEYS = {
    0,
    1,
    2,
    3,
    8,
    9,
    10,
    11,
    12,
    13,
    14,
    15,
    16,
    17,
    18,
    19,
    20,
    21,
    22,
    23,
    24,
    26,
    32,
    33,
    35,
    36,
    37,
    42,
    44,
    60,
    68,
    69,
    75,
    76,
}
SUPPORTED_API_KEYS |= {29, 30, 31, 34, 43, 45, 46, 47, 50, 51, 55, 57, 61, 64, 65, 66, 74, 80, 81}
SUPPORTED_API_KEYS |= {25, 27, 28}
SUPPORTED_API_KEYS |= {77, 78, 79, 90, 91, 92}
CLIENT_FRAME_BYTES_MAX = 2500
PROBE_FRAME_BYTES_MAX = 12000
# A Fetch exchange below this size is assumed to carry no records.
FETCH_BYTES_MIN = 200
# Exchanges kept per client and version, if more than one. Several are needed to cover every compression codec.
EXCHANGES_MAX = {PRODUCE: 12, FETCH: 3}


def main(jar, raw_file, out_dir):
    names = Schemas(jar).names
    kept, kept_counts = {}, {}
    # Each line is CLIENT_ID API_KEY VERSION request|response HEX.
    lines = [line.split() for line in open(raw_file)]
    for request, response in zip(lines[::2], lines[1::2]):
        client, key, version = request[0], int(request[1]), int(request[2])
        assert response[:3] == request[:3] and (request[3], response[3]) == ("request", "response")
        if key not in SUPPORTED_API_KEYS:
            continue
        is_probe = client == "golden"
        client = re.sub(r"-\d+$", "", client)
        frame_bytes = max(len(request[4]), len(response[4])) // 2
        kept_count = kept_counts.get((client, key, version), 0)
        is_wanted = kept_count < EXCHANGES_MAX.get(key, 1)
        if key == FETCH and not is_probe and frame_bytes < FETCH_BYTES_MIN:
            is_wanted = False
        if (is_probe and frame_bytes <= PROBE_FRAME_BYTES_MAX) or (is_wanted and frame_bytes <= CLIENT_FRAME_BYTES_MAX):
            kept_counts[client, key, version] = kept_count + 1
            kept.setdefault(key, []).append((version, "probe" if is_probe else client, request[4], response[4]))
    os.makedirs(out_dir, exist_ok=True)
    for key, exchanges in kept.items():
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", names[key]).lower()
        with open(os.path.join(out_dir, f"{name}.txt"), "w") as file:
            for version, client, request, response in sorted(exchanges, key=lambda exchange: exchange[0]):
                file.write(f"v{version} request {client} {request}\nv{version} response {client} {response}\n")


main(*sys.argv[1:])
