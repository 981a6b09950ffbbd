"""Configures every test run."""

from __future__ import annotations

import os
import sys

from node.local_node import PORT_SHARE_VARIABLE


def pytest_configure() -> None:
    # Container images often disable the bytecode cache. The tests start hundreds of nodes and
    # commands, each of which would then compile the whole project again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False

    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        count = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        # The replacement of a crashed worker gets a number beyond the count.
        os.environ[PORT_SHARE_VARIABLE] = f"{int(worker.removeprefix('gw')) % count}/{count}"
