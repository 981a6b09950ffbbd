"""Runs seeds of the whole-broker simulation, and reports all failures and what the seeds reached.

python -m tests.simulation.whole --seeds 0..1999 [--processes 2] [--focus FEATURE] [--verbose]
"""

import argparse
import multiprocessing
import os
import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.simulation.__main__ import seeds_of
from tests.simulation.whole.run import run_seed


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.whole")
    parser.add_argument("--seeds", type=seeds_of, required=True, metavar="A..B")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--focus", default="", metavar="FEATURE", help="run it without the others")
    parser.add_argument("--verbose", action="store_true", help="show a failure's queues and faults")
    arguments = parser.parse_args()
    totals, seed_counts, broken, failed = Counter(), Counter(), defaultdict(list), 0
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(arguments.processes, mp_context=spawn) as pool:
        for report in pool.map(partial(run_seed, focus=arguments.focus), arguments.seeds):
            totals.update(report.facts)
            seed_counts.update(list(+report.facts))
            for rule in dict(report.violations):
                broken[rule].append(report.seed)
            if report.violations:
                failed += 1
                context = report.context if arguments.verbose else []
                print(report.failure(), *context, sep="\n    ", flush=True)
    print(f"\n{'seeds':>6} {'times':>8}  reached")
    for name in sorted(seed_counts):
        print(f"{seed_counts[name]:6} {totals[name]:8}  {name}")
    print(f"\n{len(arguments.seeds)} seeds, {failed} failed")
    for rule, seeds in sorted(broken.items()):
        print(f"{len(seeds):6}  {rule}: {' '.join(map(str, seeds[:20]))}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
