"""Starts Celery workers."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.compare.processes import PeerProcess, spawned


@contextmanager
def celery_worker(folder: Path, hostname: str, **settings: object) -> Iterator[PeerProcess]:
    """Kills the worker and its pool on exit, and prints its log for pytest's report."""
    command = [sys.executable, str(Path(__file__).with_name("celery_tasks.py")), hostname]
    environment = {"TEST_CELERY_SETTINGS": json.dumps(settings)}
    with spawned(command, folder / f"{hostname}.log", environment) as worker:
        try:
            yield worker
        finally:
            print(worker.log.read_text())
