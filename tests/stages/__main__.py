"""Implements `make test-all` and `make test-summary`."""

from __future__ import annotations

import signal
import sys

import click

from tests.stages.plan import ROOT, all_stages
from tests.stages.runner import Runner


@click.command()
@click.argument("patterns", nargs=-1)
@click.option("--since", default="HEAD", help="Count the results from this commit onward.")
@click.option("--repeat-failed", is_flag=True, help="Also run stages that have failed on HEAD.")
@click.option("--summary", is_flag=True, help="Only list the results.")
def main(patterns: tuple[str, ...], since: str, repeat_failed: bool, summary: bool) -> None:
    """Run all stages, or those that match a pattern. Exits with 1 unless they have all passed."""
    stages = list(all_stages())
    for pattern in patterns:
        if not any(stage.matches(pattern) for stage in stages):
            raise click.UsageError(f"no stage matches {pattern}; `make test-summary` lists them")
    if patterns:
        stages = [stage for stage in stages if any(map(stage.matches, patterns))]
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it on purpose.
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    runner = Runner(ROOT, since)
    if not summary:
        runner.run(stages, repeats_failed=repeat_failed)
    sys.exit(0 if runner.summarize(stages) else 1)


if __name__ == "__main__":
    main()
