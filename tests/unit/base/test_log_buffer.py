"""The buffer between a process and its log, and the audit entries that pass through it."""

import asyncio
import errno
import json
import logging
import subprocess
import sys
import threading
from contextlib import asynccontextmanager

import pytest

from cluster.tasks import TaskGroup
from node.api.auth import audit
from node.api.auth.permissions import ANONYMOUS
from node.base.background.timing import poll_until
from node.base.log_buffer import AUDIT, BYTES_MAX, LOG, LogBuffer
from node.base.rpc.errors import RequestRefused
from quorumq.v1.admin_pb2 import DeleteTopicRequest

KIB_LINE = "x" * 1023


class Reader:
    def __init__(self):
        self.lines = []
        self.reads = threading.Event()
        self.error = None
        self.buffer = LogBuffer(self._write)

    def _write(self, data):
        self.reads.wait()
        if self.error:
            raise self.error
        self.lines.append(data.decode().rstrip())

    def log(self, text, level=logging.INFO):
        self.buffer.handle(logging.LogRecord("test", level, "", 0, text, None, None))

    def catch_up(self):
        self.reads.set()
        self.buffer.written().result(timeout=30)


class AuditFormatter(logging.Formatter):
    def format(self, record):
        return json.dumps(getattr(record, "audit", None) or record.getMessage())


@pytest.fixture
def reader():
    reader = Reader()
    yield reader
    reader.reads.set()
    reader.buffer.finish(then=lambda: None)


@pytest.fixture
def node_log(reader):
    reader.buffer.setFormatter(AuditFormatter())
    logging.getLogger().addHandler(reader.buffer)
    yield reader
    logging.getLogger().removeHandler(reader.buffer)


@asynccontextmanager
async def audit_log(mark, path=None):
    log = audit.AuditLog(path, 1, mark=mark)
    async with TaskGroup("test") as tasks:
        tasks.start(log.mark_stalls(), name="mark")
        yield log
        tasks.cancel()
    log.close()


def delete(log, name):
    log.change("DeleteTopic", ANONYMOUS, "", DeleteTopicRequest(name=name), "STARTED")


async def until(condition):
    async with asyncio.timeout(30):
        await poll_until(condition, 0.01)


def test_a_full_buffer_drops_lines_but_keeps_an_error_and_reports_the_gap(reader):
    kept = BYTES_MAX // 1024
    for _ in range(kept + 7):
        reader.log(KIB_LINE)
    reader.log("the last words", logging.CRITICAL)
    assert reader.buffer.dropped == {LOG: 7, AUDIT: 0}
    reader.catch_up()
    reader.log("later")
    reader.catch_up()
    assert reader.lines[:kept] == [KIB_LINE] * kept
    last_words, report, later = reader.lines[kept:]
    assert (last_words, later) == ("the last words", "later")
    assert report.startswith("7 log lines and 0 audit entries were dropped")


def test_lines_whose_write_fails_are_counted_by_kind(reader):
    reader.error = OSError(errno.ENOSPC, "full")
    reader.log("one")
    reader.buffer.add("entry\n", AUDIT)
    reader.catch_up()
    reader.error = None
    reader.log("two")
    reader.catch_up()
    assert reader.lines[0] == "two"
    assert reader.lines[1].startswith("1 log lines and 1 audit entries were dropped")


async def test_a_stalled_log_loses_no_audit_entry(node_log, tmp_path):
    mark = tmp_path / "mark"
    for _ in range(BYTES_MAX // 1024 + 1):
        node_log.log(KIB_LINE)
    async with audit_log(mark) as log:
        names = []
        with pytest.raises(RequestRefused, match="cannot write its audit log"):  # noqa: PT012
            while True:
                log.require_room()
                names.append(f"{len(names):01000}")
                delete(log, names[-1])
        log.denial("Read", ANONYMOUS, "", RequestRefused("UNAUTHENTICATED", "no"))
        await log.written()
        await until(mark.exists)
        node_log.reads.set()
        await until(lambda: not mark.exists())
        log.require_room()
        delete(log, "later")
        await log.written()
        node_log.catch_up()
    entries = [json.loads(line) for line in node_log.lines if line.startswith("{")]
    assert [entry["request"]["name"] for entry in entries] == [*names, "later"]
    assert entries[-1]["omitted_denials"] == 1


async def test_a_start_reports_the_entries_that_the_previous_run_left_waiting(node_log, tmp_path):
    mark, path = tmp_path / "mark", tmp_path / "audit"
    async with audit_log(mark) as log:
        delete(log, "orders")
        await until(mark.exists)
    node_log.catch_up()
    async with audit_log(mark, path):
        await until(lambda: not mark.exists())
    assert json.loads(path.read_text())["operation"] == "AuditGap"


async def test_an_entry_that_the_file_refuses_goes_to_the_log(node_log, tmp_path):
    node_log.reads.set()
    async with audit_log(tmp_path / "mark", tmp_path / "missing" / "audit") as log:
        delete(log, "orders")
        await until(lambda: len(node_log.lines) == 2)
    error, entry = map(json.loads, node_log.lines)
    assert error.startswith("cannot write to audit_file")
    assert entry["request"] == {"name": "orders"}


CRASH = """
import logging, warnings
from node.server.observability import logs
logs.configure(node_id=1, log_format="json", log_level="info")
for _ in range(200):
    logging.warning("x" * 1000)
warnings.warn("a warning of Python")
print("not blocked", flush=True)
raise RuntimeError("the crash")
"""


@pytest.mark.longer
@pytest.mark.parametrize("is_read", [True, False])
def test_a_crash_comes_out_if_the_reader_returns_and_ends_the_process_anyway(is_read):
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", CRASH], stdout=pipe, stderr=pipe) as process:
        assert process.stdout.readline() == b"not blocked\n"
        if is_read:
            output = process.stderr.read().decode()
            assert output.count("x" * 1000) == 200
            assert "a warning of Python" in output
            assert output.endswith("RuntimeError: the crash\n")
        assert process.wait(timeout=30) == 1
