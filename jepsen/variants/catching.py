"""`python -m jepsen variants`: is each wrong variant called invalid?"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from jepsen.hosts import CannotRun
from jepsen.installation import REPOSITORY
from jepsen.run import new_folder
from jepsen.suite import INVALID, VALID
from jepsen.variants import Variant
from jepsen.variants.delivery import DELIVERY
from jepsen.variants.destinations import DESTINATIONS
from jepsen.variants.mqtt import MQTT
from jepsen.variants.replication import REPLICATION
from jepsen.variants.transactions import TRANSACTIONS
from jepsen.verdict import read_verdict

VARIANTS = {
    variant.name: variant
    for variant in (*REPLICATION, *DELIVERY, *TRANSACTIONS, *DESTINATIONS, *MQTT)
}
RUNS_MAX = 3
_HEAD = (
    "| variant | injected bug | options | anomalies | runs | seconds |\n|---|---|---|---|---|---|"
)


def catch(names: Sequence[str], *, seconds: float, seed: int) -> int:
    """Run these variants, or all, until each is called invalid or was run three times. Prints a
    table. INVALID if one was not caught."""
    if unknown := [name for name in names if name not in VARIANTS]:
        raise CannotRun(f"there is no variant {unknown[0]}; there are {', '.join(VARIANTS)}")
    rows, missed = [], 0
    for name in names or VARIANTS:
        found, row = _catch(VARIANTS[name], seconds=seconds, seed=seed)
        missed += not found
        rows.append(row)
        print(row, flush=True)
    print("\n".join(["", _HEAD, *rows, "", f"{len(rows) - missed} caught, {missed} missed"]))
    return INVALID if missed else VALID


def _found(folder: Path) -> str:
    """Only what clients saw counts. Nodes may also fail because the machine has too much to do."""
    counts = read_verdict(folder).counts.items()
    return ", ".join(f"{count:,} x {kind}" for kind, count in counts if kind != "exception")


def _catch(variant: Variant, *, seconds: float, seed: int) -> tuple[bool, str]:
    began = time.monotonic()
    found, run = "", 0
    for run in range(1, RUNS_MAX + 1):
        folder = new_folder(variant.name, [], seed + run - 1)
        command = [sys.executable, "-m", "jepsen", "run", f"--variant={variant.name}", "--nodes=3"]
        command += [f"--folder={folder}", f"--seconds={seconds}", f"--seed={seed + run - 1}"]
        code = subprocess.run(
            [*command, *variant.options], cwd=REPOSITORY, stdin=subprocess.DEVNULL
        ).returncode
        if code == INVALID and (found := _found(folder)):
            break
    took_s = time.monotonic() - began
    options = " ".join(option.removeprefix("--") for option in variant.options)
    words = (variant.name, variant.wrong, options, found or "**nothing**", run, f"{took_s:.0f}")
    return bool(found), f"| {' | '.join(map(str, words))} |"
