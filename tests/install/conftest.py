"""Builds the artifacts under test once per run."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compatibility.artifacts import built_once
from tests.install.environments import Environment, download, run
from tests.install.projects import CLIENT, SERVER
from tests.tidy.source import GENERATED, ROOT


@pytest.fixture(scope="session")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a git repository with the working tree's sources, committed or not."""
    return built_once(tmp_path_factory, "clone", _commit_sources)


def _commit_sources(folder: Path) -> None:
    listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT)
    for name in listed.split("\0"):
        if (ROOT / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name, follow_symlinks=False)
    assert not any((folder / generated).exists() for generated in GENERATED)
    run("git", "init", cwd=folder)
    run("git", "add", ".", cwd=folder)
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.invalid")
    run("git", *identity, "commit", "--no-gpg-sign", "--message=Snapshot", cwd=folder)


@pytest.fixture(scope="session")
def dist(clone: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a folder with the wheel and the sdist of each distribution."""

    def build(folder: Path) -> None:
        run(
            "make",
            "--assume-old=setup",
            "wheels",
            f"PY={sys.executable}",
            f"WHEELS={folder}",
            cwd=ROOT,
        )
        for project in (CLIENT, SERVER):
            sdist = (sys.executable, "-m", "hatchling", "build", "--target=sdist", "-d", folder)
            run("env", "QUORUMQ_REQUIRE_CONSOLE=1", *sdist, cwd=clone / project.folder)

    return built_once(tmp_path_factory, "dist", build)


@pytest.fixture(scope="session")
def wheelhouse(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a folder with the newest versions that the declarations allow."""
    requirements = SERVER.dependencies + SERVER.build_requirements
    return built_once(tmp_path_factory, "wheelhouse", lambda folder: download(requirements, folder))


@pytest.fixture
def environment(tmp_path: Path, wheelhouse: Path) -> Iterator[Environment]:
    created = Environment(tmp_path, wheelhouse)
    yield created
    shutil.rmtree(created.bin.parent)
