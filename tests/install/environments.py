"""Creates virtual environments that can see neither the checkout nor a package index."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest


def variables() -> dict[str, str]:
    """Returns the environment variables without those that redirect Python or quorumq."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "QUORUMQ_", "GIT_")) or name == "QUORUMQ_CONTEXT_FILE"
    }


def run(*command: str | Path, cwd: Path, stdin: str = "") -> str:
    """Runs a command that must succeed and returns its standard output."""
    done = subprocess.run(
        command, cwd=cwd, env=variables(), input=stdin, capture_output=True, text=True
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def download(requirements: Iterable[str], folder: Path, python: str = sys.executable) -> Path:
    """Downloads wheels of the requirements and of their dependencies into `folder`."""
    folder.mkdir(exist_ok=True)
    run(python, "-m", "pip", "download", "--only-binary=:all:", *requirements, cwd=folder)
    return folder


def find_python(version: str, prefix: Path) -> str:
    """Returns that interpreter from PATH, or installs it from conda-forge under `prefix`."""
    found = shutil.which(f"python{version}")
    # A pyenv shim is on PATH even if its version is not selected.
    if found and subprocess.run([found, "-m", "pip", "-V"], capture_output=True).returncode == 0:
        return found
    if not shutil.which("micromamba"):
        pytest.skip(f"needs python{version} or micromamba on PATH")
    create = ("micromamba", "create", "--yes", "--channel", "conda-forge", "--prefix", prefix)
    run(
        *create,
        f"python={version}",
        f"python_abi=*=*_cp{version.replace('.', '')}",
        "pip",
        cwd=prefix.parent,
    )
    return str(prefix / "bin/python")


class Environment:
    """Manages a new virtual environment whose only source of dependencies is `wheelhouse`.

    The wheelhouse holds third-party packages only, so an installation fails if it would have to
    ask an index for `quorumq`.
    """

    def __init__(self, folder: Path, wheelhouse: Path, python: str = sys.executable) -> None:
        self.folder = folder
        self.bin = folder / "environment/bin"
        self._wheelhouse = wheelhouse
        self._pip = (python, "-m", "pip", "--python", self.bin / "python")
        run(python, "-m", "venv", "--without-pip", self.bin.parent, cwd=folder)

    def run(self, program: str, *arguments: str | Path, stdin: str = "") -> str:
        return run(self.bin / program, *arguments, cwd=self.folder, stdin=stdin)

    def pip(self, *arguments: str | Path) -> str:
        return run(*self._pip, *arguments, cwd=self.folder)

    def install(self, *targets: str | Path) -> None:
        self.pip("install", "--no-compile", "--no-index", "-f", self._wheelhouse, *targets)
        self.pip("check")
