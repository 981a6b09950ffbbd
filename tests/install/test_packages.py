"""Every documented way to install gives a working client or server."""

from __future__ import annotations

import sys
import tarfile
from pathlib import Path

import pytest

from tests.compatibility import releases
from tests.compatibility.artifacts import built_once
from tests.install.checks import check_client, check_server
from tests.install.environments import Environment, download, find_python, run
from tests.install.projects import CLIENT, SERVER, Project, lowest

pytestmark = pytest.mark.timeout(600)
each_project = pytest.mark.parametrize("project", [CLIENT, SERVER], ids=["client", "server"])

# In this release, the server's wheel depended on the client's instead of containing it.
SEPARATE_WHEELS_RELEASE = "5c4ed57"


def artifact(dist: Path, project: Project, suffix: str) -> Path:
    (found,) = dist.glob(f"{project.name.replace('-', '_')}-*{suffix}")
    return found


def check(project: Project, environment: Environment) -> None:
    (check_server if project is SERVER else check_client)(environment)


@pytest.fixture(scope="module")
def old_wheels(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Returns that release's wheels with those of its dependencies, whose versions it limits."""
    tree = releases.build(SEPARATE_WHEELS_RELEASE, tmp_path_factory).folder
    make = ("make", "--assume-old=setup", "wheels", f"PY={sys.executable}")

    def build(folder: Path) -> None:
        run(*make, cwd=tree)
        download(map(str, (tree / "dist").glob("*.whl")), folder)

    return sorted(built_once(tmp_path_factory, "old-wheels", build).glob("*.whl"))


@each_project
@pytest.mark.parametrize(
    "suffix",
    [".whl", pytest.param(".tar.gz", marks=pytest.mark.exhaustive)],
    ids=["wheel", "sdist"],
)
def test_a_built_distribution(
    environment: Environment, dist: Path, project: Project, suffix: str
) -> None:
    environment.install(artifact(dist, project, suffix))
    check(project, environment)


def test_the_sdist_of_the_client_has_its_license_and_no_links(dist: Path) -> None:
    with tarfile.open(artifact(dist, CLIENT, ".tar.gz")) as archive:
        assert any(member.name.endswith("/LICENSE") for member in archive)
        assert [member.name for member in archive if not member.isfile()] == []


@pytest.mark.exhaustive
def test_the_client_from_a_git_url(environment: Environment, clone: Path) -> None:
    environment.install(f"git+{clone.as_uri()}#subdirectory={CLIENT.folder}")
    check_client(environment)


@pytest.mark.exhaustive
def test_an_upgrade_from_a_git_url(
    environment: Environment, old_wheels: list[Path], clone: Path
) -> None:
    environment.install(*old_wheels)
    environment.install(f"git+{clone.as_uri()}")
    check_server(environment)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "order", [(CLIENT, SERVER), (SERVER, CLIENT)], ids=["client-first", "server-first"]
)
def test_an_upgrade_with_both_wheels(
    environment: Environment, old_wheels: list[Path], dist: Path, order: tuple[Project, ...]
) -> None:
    environment.install(*old_wheels)
    environment.install(*(artifact(dist, project, ".whl") for project in order))
    check_server(environment)


@pytest.mark.exhaustive
def test_the_lowest_declared_versions(tmp_path: Path, clone: Path) -> None:
    """The server's requirements include all of the client's, so this covers both."""
    pins = [lowest(declared) for declared in SERVER.dependencies]
    build_pins = [lowest(declared) for declared in SERVER.build_requirements]
    wheelhouse = download(pins, tmp_path / "wheelhouse")
    download(build_pins, wheelhouse)  # The isolated build needs a newer grpcio and protobuf.
    environment = Environment(tmp_path, wheelhouse)
    environment.install(clone, *pins)
    check_server(environment)


@pytest.mark.exhaustive
@each_project
def test_the_newest_declared_python(tmp_path: Path, clone: Path, project: Project) -> None:
    python = find_python(project.newest_python, tmp_path / "python")
    requirements = project.dependencies + project.build_requirements
    wheelhouse = download(requirements, tmp_path / "wheelhouse", python)
    environment = Environment(tmp_path, wheelhouse, python)
    assert environment.run("python", "-V").startswith(f"Python {project.newest_python}.")
    environment.install(clone / project.folder)
    check(project, environment)
