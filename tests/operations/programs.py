"""Installs programs from conda-forge into .cache/programs, once."""

from pathlib import Path

from bench.compare.install import install_from_conda
from tests.tidy.source import ROOT

CACHE = ROOT / ".cache/programs"


def conda_program(package: str, version: str, program: str) -> Path:
    """Returns the path of a program from this release of a package. It needs micromamba."""
    return install_from_conda(package, version, CACHE) / "bin" / program
