"""Reads what the two distributions declare in pyproject.toml."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass

from packaging.requirements import Requirement
from packaging.version import Version

from tests.tidy.source import ROOT

_PYTHON_CLASSIFIER = "Programming Language :: Python :: "


@dataclass(frozen=True)
class Project:
    """Describes one distribution. `folder` is relative to the repository."""

    name: str
    folder: str
    dependencies: list[str]
    build_requirements: list[str]
    newest_python: str


def _read(folder: str) -> Project:
    declared = tomllib.loads((ROOT / folder / "pyproject.toml").read_text())
    project = declared["project"]
    pythons = [
        classifier.removeprefix(_PYTHON_CLASSIFIER)
        for classifier in project["classifiers"]
        if classifier.startswith(_PYTHON_CLASSIFIER)
    ]
    return Project(
        name=project["name"],
        folder=folder,
        dependencies=project["dependencies"],
        build_requirements=declared["build-system"]["requires"],
        newest_python=max(pythons, key=Version),
    )


def lowest(declared: str) -> str:
    """Returns a requirement that accepts only the minimum version of `declared`."""
    requirement = Requirement(declared)
    bounds = [bound.version for bound in requirement.specifier if bound.operator in (">=", "==")]
    assert bounds, f"{declared} declares no minimum version"
    return f"{requirement.name}=={bounds[0]}"


SERVER = _read(".")
CLIENT = _read("clients/python")
