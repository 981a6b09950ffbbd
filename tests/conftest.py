"""Configures every test run."""

from __future__ import annotations

import os
import sys


def pytest_configure() -> None:
    # Container images often disable the bytecode cache. The tests start hundreds of nodes and
    # commands, each of which would then compile the whole project again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
