"""A pytest plugin that fails a test during which a node logs an unexpected exception.

It covers node processes and brokers in the test's own process. A test that plants a defect names
it with the marker `logs_exception(pattern)`.
"""

import logging
import re
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from jepsen.log_scan import is_storage_failure, unexpected_exceptions
from node.local_node import LocalNode

_REPOSITORY = str(Path(__file__).parents[1])


class _Collector(logging.Handler):
    def __init__(self):
        super().__init__()
        self.found = []

    def emit(self, record):
        if record.exc_info and record.exc_info[1] is not None:
            text = "".join(traceback.format_exception(record.exc_info[1]))
            if not is_storage_failure(text):
                self.found.append(f"{record.getMessage()}\n{text}")


@contextmanager
def logged_exceptions():
    """Yields a list that collects the unexpected exceptions of brokers in this process."""
    collector, loggers = _Collector(), [logging.getLogger(name) for name in ("node", "cluster")]
    for logger in loggers:
        logger.addHandler(collector)
    try:
        yield collector.found
    finally:
        for logger in loggers:
            logger.removeHandler(collector)


class ProcessLogs:
    """Follows the logs of node processes, without keeping their file systems busy."""

    def __init__(self):
        self._positions = {}
        self._found = []

    def follow(self, node):
        """Starts at the end of the log of a node that is about to start."""
        self.read(node)
        # The defects of an earlier release cannot be fixed.
        if _REPOSITORY in node.environment.get("PYTHONPATH", _REPOSITORY).split(":"):
            self._positions[node] = node.log_path.stat().st_size if node.log_path.exists() else 0

    def read(self, node):
        if (position := self._positions.pop(node, None)) is None:
            return
        is_running = node.is_running
        with suppress(FileNotFoundError), node.log_path.open("rb") as log:
            log.seek(position)
            lines, newline, _ = log.read().rpartition(b"\n")
            found = unexpected_exceptions(lines.decode(errors="replace"))
            self._found += [f"{node.log_path.name}: {text}" for text in found]
            if is_running:
                self._positions[node] = position + len(lines + newline)

    def take_exceptions(self):
        for node in list(self._positions):
            self.read(node)
        found, self._found = self._found, []
        return found


_process_logs = ProcessLogs()


@pytest.fixture(scope="session", autouse=True)
def _follow_node_processes():
    start, kill = LocalNode.start, LocalNode.kill

    def follow_and_start(node):
        _process_logs.follow(node)
        start(node)

    def kill_and_read(node):
        """A cluster kills its nodes before it deletes their logs."""
        kill(node)
        _process_logs.read(node)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalNode, "start", follow_and_start)
        patch.setattr(LocalNode, "kill", kill_and_read)
        yield


@pytest.fixture(autouse=True)
def _fail_on_logged_exceptions(request):
    with logged_exceptions() as found:
        yield
    found += _process_logs.take_exceptions()
    planted = [mark.args[0] for mark in request.node.iter_markers("logs_exception")]
    found = [text for text in found if not any(re.search(one, text) for one in planted)]
    if found:
        pytest.fail(f"nodes logged {len(found)} unexpected exceptions:\n{found[0]}", pytrace=False)
