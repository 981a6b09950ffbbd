"""Runs fuzz targets under atheris: `python -m tests.fuzz [--seconds N] [TARGET ...]`.

Each target runs in a process of its own, because libFuzzer ends the process when it finishes. The
corpus, the log and any failing input of a target are kept in results/fuzz/TARGET.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import click

from tests.fuzz.target import FuzzTarget
from tests.fuzz.targets import TARGETS

RESULTS = Path(__file__).resolve().parents[2] / "results" / "fuzz"
INPUT_BYTES_MAX = 4_096
INPUT_TIMEOUT_S = 10
_LOG_LINES = 40


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(TARGETS)))
@click.option("--seconds", type=click.IntRange(1), default=60, help="Duration of each target.")
@click.option("--memory-mb", type=click.IntRange(256), default=512, help="Resident memory limit.")
@click.option(
    "--replay",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Run the targets on this input only, without atheris.",
)
def main(names: tuple[str, ...], seconds: int, memory_mb: int, replay: Path | None) -> None:
    """Fuzz the named targets, or all of them. Exits with 1 if any of them fails."""
    names = names or tuple(TARGETS)
    if replay is not None:
        for name in names:
            print(
                f"{name}: {'accepted' if TARGETS[name].check(replay.read_bytes()) else 'refused'}"
            )
        return
    passed = [_fuzz(name, seconds, memory_mb) for name in names]
    sys.exit(0 if all(passed) else 1)


def _fuzz(name: str, seconds: int, memory_mb: int) -> bool:
    folder = RESULTS / name
    _prepare(TARGETS[name], folder)
    command = [sys.executable, "-m", "tests.fuzz.worker", name, str(folder / "corpus")]
    command += [f"-max_total_time={seconds}", f"-rss_limit_mb={memory_mb}"]
    command += [f"-max_len={INPUT_BYTES_MAX}", f"-timeout={INPUT_TIMEOUT_S}"]
    command += [f"-artifact_prefix={folder}/", "-print_final_stats=1"]
    command += [f"-dict={folder / 'words'}"] if TARGETS[name].words else []
    log_path = folder / "fuzz.log"
    with log_path.open("wb") as log:
        code = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log).returncode
    text = log_path.read_text(errors="replace")
    if code:
        print(*text.splitlines()[-_LOG_LINES:], f"{name}: FAILED, see {log_path}", sep="\n")
        return False
    stats = dict(re.findall(r"stat::(\w+): +(\d+)", text))
    inputs, peak_mb = int(stats["number_of_executed_units"]), stats["peak_rss_mb"]
    print(f"{name}: passed {inputs:,} inputs in {seconds} s, using {peak_mb} MB", flush=True)
    return True


def _prepare(target: FuzzTarget, folder: Path) -> None:
    """Adds the seeds to the corpus of earlier runs, and writes libFuzzer's dictionary."""
    (folder / "corpus").mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (folder / "corpus" / f"seed-{number}").write_bytes(seed)
    escaped = ("".join(f"\\x{byte:02x}" for byte in word) for word in target.words)
    (folder / "words").write_text("".join(f'"{word}"\n' for word in escaped))


if __name__ == "__main__":
    main()
