"""Builds earlier releases from the git history, and runs programs with their code."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.compatibility.artifacts import built_once
from tests.integration.forks import run_python

REPOSITORY = Path(__file__).parents[2]
PROGRAMS = Path(__file__).parent / "programs"
# Releases are identified by commit, because not every clone has the tags.
COMMITS = {
    "b8c6abc": "b8c6abc1d9870632342587ec6560d485da0c8f59",
    "3060666": "30606661f08f7dd9ef5c1e82390fb057a43eadee",
    "5c4ed57": "5c4ed572359e4fa4f36cfbdda630073ab90a16fb",
    "a23290fc": "a23290fc041efd7d165aee108d52966bdc026ba1",
    "df9194ee": "df9194ee0e572909466ddd12a30c4047dd747335",
    "60ec274c": "60ec274c43e671f81c3277d1cb457a1174e0928c",
    "5d78f39d": "5d78f39d0ede137865cf68976808af9e291eebcb",
    "e3a3ca73": "e3a3ca73b0b5a20ea28ba935a393dbd3f9182f10",  # It has the formats of 0.4.0.
    "2d91155b": "2d91155b5f0c46818c0512750cd492e7e3264a79",
    "caa75d83": "caa75d836c675afeb7ea058abdb9c2c2ddeabedc",
    "48456098": "48456098c054931de568c932c04668711d162fb2",
    "ef639244": "ef63924432179d8bd954ee06716955ff4ead2561",
    "11b16a28": "11b16a28c43a3b0c8680b392ee0558caeeab2026",
    "17f5be18": "17f5be1843a816ffc1448a66f190d31e7678e123",
}
LATEST = "17f5be18"  # A rolling upgrade works from this release.
_TIMEOUT_S = 200
_LOCATE_PACKAGES = (
    "from importlib.util import find_spec as f; print(f('node').origin, f('quorumq').origin)"
)


@dataclass(frozen=True)
class Release:
    """A source tree with its generated code. It runs on the current dependencies."""

    folder: Path

    @property
    def environment(self) -> dict[str, str]:
        path = f"{self.folder}:{self.folder / 'clients/python'}"
        return {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}

    async def run(self, *arguments: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a module or a file with this release's server and client library."""
        command, environment = [*map(str, arguments)], {**os.environ, **self.environment}
        return await run_python(command, environment, stdin.encode(), timeout_s=_TIMEOUT_S)

    async def output(self, *arguments: object, stdin: str = "") -> str:
        """Returns the standard output of a run that must succeed."""
        result = await self.run(*arguments, stdin=stdin)
        assert result.returncode == 0, f"{arguments}\n{result.stderr}"
        return result.stdout

    async def program(self, name: str, *arguments: object) -> Any:
        """Runs a file of programs/, and returns the JSON that it prints."""
        return json.loads(await self.output(PROGRAMS / f"{name}.py", *arguments) or "null")


CURRENT = Release(REPOSITORY)
Releases = Callable[[str], Release]


def build(name: str, factory: pytest.TempPathFactory) -> Release:
    """Returns the named release, which is built once per test run."""
    return Release(built_once(factory, name, lambda folder: _build(name, folder)))


def _build(name: str, folder: Path) -> None:
    command = ["git", "archive", COMMITS[name]]
    archive = subprocess.run(command, cwd=REPOSITORY, capture_output=True, check=False)
    if archive.returncode:
        pytest.fail(f"commit {name} is needed (git fetch --unshallow): {archive.stderr.decode()}")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    subprocess.run(["make", "-s", "generate", f"PY={sys.executable}"], cwd=folder, check=True)
    _write_metadata(folder)
    release = Release(folder)
    # Every comparison would pass if the installed packages took precedence.
    locate = [sys.executable, "-c", _LOCATE_PACKAGES]
    found = subprocess.check_output(locate, env={**os.environ, **release.environment}, text=True)
    assert found.count(str(folder)) == 2, found


def _write_metadata(folder: Path) -> None:
    """Records the release's name and version, which its nodes look up when they start."""
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    name, version = project["name"], project.get("version") or _library_version(folder)
    info = folder / f"{name.replace('-', '_')}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")


def _library_version(folder: Path) -> str:
    source = (folder / "clients/python/quorumq/__init__.py").read_text()
    (version,) = re.findall(r'^__version__ = "(.+)"$', source, re.MULTILINE)
    return str(version)
