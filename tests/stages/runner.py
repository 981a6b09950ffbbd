"""Runs stages on a checkout's commit, and keeps their results in results/test-all/COMMIT/.

Each finished attempt leaves STAGE.N.log and STAGE.N.json there. An interrupted one has no result.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import BinaryIO

import click

_STOP_TIMEOUT_S = 60


@dataclass(frozen=True)
class Stage:
    """Commands that must all succeed, and the test files that they run."""

    name: str
    commands: Sequence[Sequence[str]]
    files: Sequence[str] = ()

    def matches(self, pattern: str) -> bool:
        """Takes a glob for the stage's name, one of its files, or a folder of either."""
        pattern = f"{pattern.rstrip('/')}/*"
        return any(fnmatchcase(f"{name}/", pattern) for name in (self.name, *self.files))


@dataclass(frozen=True)
class Result:
    commit: str
    passed: bool
    seconds: int
    last_line: str


class Runner:
    """Works on HEAD. With `since`, it also counts the results of that commit and of later ones."""

    def __init__(self, checkout: Path, since: str = "HEAD") -> None:
        self._checkout = checkout
        self._head = self._git("rev-parse", "HEAD")
        first = self._git("rev-parse", "--verify", f"{since}^{{commit}}")
        later = self._git("rev-list", "--reverse", "--ancestry-path", f"{first}..{self._head}")
        self._commits = [first, *later.split()]
        if self._commits[-1] != self._head:
            raise click.ClickException(f"{since} is not an ancestor of HEAD")

    def run(self, stages: Sequence[Stage], *, repeats_failed: bool = False) -> None:
        """Runs the stages that have neither passed, nor failed on HEAD."""
        self._check_unchanged()
        for stage in stages:
            results = self._results(stage)
            if results and results[-1].passed:
                continue
            if results and results[-1].commit == self._head and not repeats_failed:
                continue
            self._run_stage(stage)

    def summarize(self, stages: Sequence[Stage]) -> bool:
        """Prints the latest result of each stage, and returns whether all have passed."""
        counts = {"passed": 0, "failed": 0, "not run": 0}
        print("| Stage | Commit | Result | Seconds | Last line |\n|---|---|---|---|---|")
        for stage in stages:
            if not (results := self._results(stage)):
                counts["not run"] += 1
                print(f"| {stage.name} | | not run | | |")
                continue
            *earlier, last = results
            verdict = "passed" if last.passed else "failed"
            counts[verdict] += 1
            if failures := [one.commit[:8] for one in earlier if not one.passed]:
                verdict += f" after failing on {', '.join(failures)}"
            cells = stage.name, last.commit[:8], verdict, str(last.seconds), last.last_line
            print(f"| {' | '.join(cells)} |")
        print("\nStages:", ", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
        return counts["passed"] == len(stages)

    def _results(self, stage: Stage) -> list[Result]:
        """Returns the finished attempts, from the oldest."""
        results = []
        for commit in self._commits:
            paths = (self._result_path(stage, commit, attempt) for attempt in itertools.count(1))
            for path in itertools.takewhile(Path.exists, paths):
                results.append(Result(**json.loads(path.read_text())))
        return results

    def _result_path(self, stage: Stage, commit: str, attempt: int) -> Path:
        return self._checkout / "results/test-all" / commit / f"{stage.name}.{attempt}.json"

    def _run_stage(self, stage: Stage) -> None:
        attempt = 1 + sum(one.commit == self._head for one in self._results(stage))
        path = self._result_path(stage, self._head, attempt)
        path.parent.mkdir(parents=True, exist_ok=True)
        log_path = path.with_suffix(".log")
        print(f"{stage.name}: ", end="", flush=True)
        began = time.monotonic()
        with log_path.open("wb") as log:
            passed = all(self._succeeds(command, log) for command in stage.commands)
        seconds = round(time.monotonic() - began)
        self._check_unchanged()
        last_line = log_path.read_text(errors="replace").strip().rpartition("\n")[2]
        unfinished = path.with_suffix(".new")
        unfinished.write_text(json.dumps(asdict(Result(self._head, passed, seconds, last_line))))
        unfinished.replace(path)
        print(f"passed in {seconds} s" if passed else f"FAILED, see {log_path}", flush=True)

    def _succeeds(self, command: Sequence[str], log: BinaryIO) -> bool:
        process = subprocess.Popen(
            command,
            cwd=self._checkout,
            env={**os.environ, "EXHAUSTIVE": "1"},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
        )
        try:
            return process.wait() == 0
        except KeyboardInterrupt:
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, signal.SIGINT)  # This lets a suite stop its nodes.
                process.wait(_STOP_TIMEOUT_S)
            raise
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def _check_unchanged(self) -> None:
        if changed := self._git("diff", "--name-only", self._head):
            raise click.ClickException(
                f"results need a clean checkout, but files differ from {self._head[:8]}:\n{changed}"
            )

    def _git(self, *arguments: str) -> str:
        git = subprocess.run(
            ["git", *arguments], cwd=self._checkout, capture_output=True, text=True
        )
        if git.returncode:
            raise click.ClickException(f"git {' '.join(arguments)}: {git.stderr.strip()}")
        return git.stdout.strip()
