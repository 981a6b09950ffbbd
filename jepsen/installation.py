"""quorumq as a user installs it: from its wheels, into an environment of its own."""

from __future__ import annotations

import fcntl
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from jepsen.hosts import CannotRun

REPOSITORY = Path(__file__).resolve().parents[1]
FOLDER = REPOSITORY / ".venv" / "jepsen"  # `make clean` takes it along
KEPT = 3
_SOURCES = (
    "proto/**/*.proto",
    "requirements.lock",
    "pyproject.toml",
    "cluster/**/*.py",
    "node/**/*.py",
    "clients/python/hatch_build.py",
    "clients/python/pyproject.toml",
    "clients/python/quorumq/**/*.py",
)


def install() -> Path:
    """The environment's folder: what the sources say now is in it, and nothing else of this
    repository. It is made once for each state of the sources."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        environment = FOLDER / _digest()
        if not (environment / "complete").exists():
            _fill(environment)
        _forget_others(environment)
        (environment / "complete").touch()
        return environment


def _digest() -> str:
    """Of all that the wheels are made from."""
    found = hashlib.sha256()
    for pattern in _SOURCES:
        for path in sorted(REPOSITORY.glob(pattern)):
            found.update(path.relative_to(REPOSITORY).as_posix().encode())
            found.update(path.read_bytes())
    return found.hexdigest()[:16]


def _fill(environment: Path) -> None:
    """With the versions of the lock, so that a run can be repeated. An older environment that has
    them is copied, which takes seconds instead of minutes on a busy machine."""
    shutil.rmtree(environment, ignore_errors=True)
    lock = (REPOSITORY / "requirements.lock").read_text()
    versions = "\n".join(re.findall(r"^[\w.-]+==[\w.]+", lock, re.MULTILINE))
    options = ["--no-deps", "--force-reinstall"]
    for known in FOLDER.glob("*/versions.txt"):
        if (known.parent / "complete").exists() and known.read_text() == versions:
            # Only when it is whole is it to be taken for one.
            skipped = shutil.ignore_patterns("complete", "variants")
            shutil.copytree(known.parent, environment, symlinks=True, ignore=skipped)
            break
    else:
        run_tool(sys.executable, "-m", "venv", "--without-pip", environment)
        (environment / "versions.txt").write_text(versions)
        options = ["--constraint", str(environment / "versions.txt")]
    with tempfile.TemporaryDirectory() as wheels:
        run_tool("make", "--silent", "-C", REPOSITORY, "wheels", f"WHEELS={wheels}")
        pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python", "install")
        options += ["--quiet", "--disable-pip-version-check"]
        run_tool(*pip, *options, *sorted(Path(wheels).glob("*.whl")))


def _forget_others(environment: Path) -> None:
    """A few stay: somebody compares two states of the sources, or still runs an older one."""
    others = [path.parent for path in FOLDER.glob("*/complete") if path.parent != environment]
    others.sort(key=lambda path: (path / "complete").stat().st_mtime, reverse=True)
    for old in others[KEPT - 1 :]:
        shutil.rmtree(old, ignore_errors=True)


def run_tool(*words: object) -> None:
    command = [str(word) for word in words]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise CannotRun(f"{' '.join(command)} failed: {done.stderr.strip()[-2000:]}")
