"""Runs seeds of the whole-broker simulation, and reports all failures and what the seeds reached.

python -m tests.simulation.whole --seeds 0..1999 [--processes 2] [--focus FEATURE] [--verbose]
python -m tests.simulation.whole --seeds 0..199 --mutant NAME
"""

import argparse
import multiprocessing
import os
import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.simulation.__main__ import seeds_of
from tests.simulation.whole import admin_calls, pairs
from tests.simulation.whole.mutants import MUTANTS
from tests.simulation.whole.run import first_detection, run_seed


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.whole")
    parser.add_argument("--seeds", type=seeds_of, required=True, metavar="A..B")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--focus", default="", metavar="FEATURE", help="run it without the others")
    parser.add_argument("--verbose", action="store_true", help="show a failure's queues and faults")
    parser.add_argument("--mutant", choices=sorted(MUTANTS), help="search for this planted bug")
    arguments = parser.parse_args()
    if not arguments.mutant:
        return _run_all(arguments)
    report = first_detection(MUTANTS[arguments.mutant], arguments.seeds)
    print("no seed detects it" if report is None else report.failure())
    return 0 if report is None else 1


def _run_all(arguments):
    totals, seed_counts = Counter(), Counter()
    reached_pairs = set()
    broken, failed = defaultdict(list), 0
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(arguments.processes, mp_context=spawn) as pool:
        for report in pool.map(partial(run_seed, focus=arguments.focus), arguments.seeds):
            totals.update(report.facts)
            seed_counts.update(list(+report.facts))
            reached_pairs.update(report.pairs)
            for rule in dict(report.violations):
                broken[rule].append(report.seed)
            if report.violations:
                failed += 1
                context = report.context if arguments.verbose else []
                print(report.failure(), *context, sep="\n    ", flush=True)
    print(f"\n{'seeds':>6} {'times':>8}  reached")
    for name in sorted(seed_counts):
        print(f"{seed_counts[name]:6} {totals[name]:8}  {name}")
    if not arguments.focus:
        _print_coverage(reached_pairs, totals)
    print(f"\n{len(arguments.seeds)} seeds, {failed} failed")
    for rule, seeds in sorted(broken.items()):
        print(f"{len(seeds):6}  {rule}: {' '.join(map(str, seeds[:20]))}")
    return 1 if failed else 0


def _print_coverage(reached_pairs, totals):
    possible = pairs.possible()
    reached = possible & reached_pairs
    print(f"\n{len(reached)} of {len(possible)} pairs of features have acted on one resource")
    names = {name for pair in possible for name in pair}
    for name in sorted(names):
        met = {other for pair in reached if name in pair for other in pair} - {name}
        missed = names - met - {name}
        label, shown = ("only", met) if len(met) < len(missed) else ("all but", missed)
        print(f"{len(met):6}  {name}: {label} {' '.join(sorted(shown)) or 'itself'}")
    for pair, reason in pairs.IMPOSSIBLE.items():
        print(f"left out: {' + '.join(pair)}, because {reason}")
    missed = sorted(admin_calls.PLAYED - admin_calls.called(totals))
    print(f"admin RPCs that no seed has played: {', '.join(missed) or 'none'}")


if __name__ == "__main__":
    sys.exit(main())
