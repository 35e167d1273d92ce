"""Runs all protocols on three nodes, and accounts for every message.

In every mode, the run fails if an acknowledged message is missing, a message is corrupt or unexpectedly discarded, a
node crashes, or a client stalls. The modes are:
"""

import argparse
import inspect
import random
import sys
import traceback

from testkit.environment import CACHE, ROOT, log

from faults import Faults
from full_disk import FullDisk
from moves import Moves
from planned_restarts import PlannedRestarts
from rolling_restart import RollingRestart
from transactions import Transactions
from upgrade import Upgrade

MODES = {
    "faults": Faults,
    "moves": Moves,
    "planned-restarts": PlannedRestarts,
    "rolling-restart": RollingRestart,
    "full-disk": FullDisk,
    "transactions": Transactions,
    "upgrade": Upgrade,
}


def parse_options():
    description = "\n".join([__doc__, *(inspect.getmodule(mode).__doc__ for mode in MODES.values())])
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=MODES, default="faults")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--kills", type=int, default=50, help="replaces --minutes in the mode transactions")
    parser.add_argument("--upgrade-from", metavar="BINARY", help="start with this binary of the previous release")
    parser.add_argument("--rate", type=int, default=8, help="messages per second in each flow")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="repeats the choice of faults")
    parser.add_argument("--out", type=ROOT.joinpath, help="for the report, plots and logs")
    options = parser.parse_args()
    if bool(options.upgrade_from) != (options.mode == "upgrade"):
        parser.error("--mode upgrade and --upgrade-from need each other")
    options.out = options.out or CACHE / "soak" / options.mode
    return options


def main():
    options = parse_options()
    options.out.mkdir(parents=True, exist_ok=True)
    log(f"seed {options.seed}; writing to {options.out}")
    soak = MODES[options.mode](options)
    try:
        try:
            soak.run()
        except Exception:
            soak.failures.append(traceback.format_exc())
            log(soak.failures[-1])
        soak.drain()
        soak.report()
    finally:
        soak.close()
    return 1 if soak.failures else 0


if __name__ == "__main__":
    sys.exit(main())
