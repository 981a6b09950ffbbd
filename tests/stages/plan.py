"""Divides `make test-all` into stages. Each test file that git tracks belongs to one of them."""

from __future__ import annotations

import subprocess
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from jepsen.suite import SUITES
from tests.fuzz.targets import TARGETS
from tests.stages.runner import Stage

ROOT = Path(__file__).parents[2]

_MAKE = "make", "--no-print-directory"
_CHECKS = "lint", "lint-darwin", "lint-programs", "test-clients"
_IN_PROCESS = "--numprocesses=auto --maxprocesses=8 --dist=worksteal"
_TWO_CLUSTERS = "--numprocesses=2 --dist=loadfile --max-worker-restart=0"
_THREE_CLUSTERS = "--numprocesses=3 --dist=loadfile --max-worker-restart=0"
# pytest's options, by stage or else by suite, in the order in which the stages run. The other
# suites and all comparisons with other brokers follow, and run one test at a time.
_OPTIONS = {
    **dict.fromkeys(
        ["tidy", "unit", "scenarios", "conformance", "fuzz", "simulation"], _IN_PROCESS
    ),
    "stress/seeds": _IN_PROCESS,
    **dict.fromkeys(["integration", "compatibility", "operations"], _THREE_CLUSTERS),
    **dict.fromkeys(["install", "stress/benchmarks"], "--numprocesses=2 --dist=worksteal"),
    **dict.fromkeys(["sqs", "kafka", "amqp", "activemq", "languages"], _TWO_CLUSTERS),
}
# Each file in these folders is a stage.
_SLOW_FOLDERS = {"install", "parity", "stress", "whole"}
# These folders are divided by a hash of the file's name, so that a new file moves no other.
_PARTS = {
    "integration": 8,
    "compatibility": 5,
    "operations": 3,
    "operations/alerts": 2,
    "operations/console": 3,
    "kafka": 3,
    "languages": 4,
}


def all_stages() -> Iterator[Stage]:
    for target in _CHECKS:
        yield Stage(target, [[*_MAKE, target]])
    yield from _pytest_stages()
    yield Stage("coverage", [[*_MAKE, "coverage"]])
    for target in TARGETS:
        yield Stage(f"fuzzing/{target}", [[*_MAKE, "fuzz", f"FUZZ_TARGETS={target}"]])
    _, mixes = SUITES["full"]
    for number in range(1, len(mixes) + 1):
        command = [sys.executable, "-m", "jepsen", "suite", "full", str(number)]
        yield Stage(f"jepsen/{number:02}", [command])


def _pytest_stages() -> Iterator[Stage]:
    listing = ["git", "ls-files", ":(glob)tests/**/test_*.py"]
    paths = map(Path, subprocess.check_output(listing, cwd=ROOT, text=True).splitlines())
    files = defaultdict(list)
    for path in sorted(paths, key=lambda path: (path.parent, path.name)):
        files[_stage_name(path)].append(str(path))
    order = [*_OPTIONS, ""]
    for name in sorted(files, key=lambda name: (order.index(_options_key(name)), name)):
        options = _OPTIONS.get(_options_key(name), "").split()
        pytest = [sys.executable, "-m", "pytest", "-q", "-ra", *options, *files[name]]
        yield Stage(name, [*_preparations(name), pytest], files[name])


def _stage_name(path: Path) -> str:
    folders = path.parent.parts[1:3]
    name = "/".join(folders)
    if _SLOW_FOLDERS.intersection(folders):
        return f"{name}/{path.stem.removeprefix('test_')}"
    if name in _PARTS:
        return f"{name}/{zlib.crc32(path.name.encode()) % _PARTS[name] + 1}"
    return name


def _options_key(name: str) -> str:
    if "/parity/" in name:
        return ""
    return next((key for key in (name, name.partition("/")[0]) if key in _OPTIONS), "")


def _preparations(name: str) -> Iterator[list[str]]:
    suite = name.partition("/")[0]
    if suite == "languages":
        yield [*_MAKE, "adapters"]
    elif name == "stress/benchmarks":
        yield [*_MAKE, "lint-benchmarks"]
    elif (ROOT / "tests" / suite / "Makefile").exists():
        yield [*_MAKE, "-C", f"tests/{suite}", "programs"]
