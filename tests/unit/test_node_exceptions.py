"""An exception in a node's log fails the test or benchmark that caused it."""

import io
import logging
import subprocess
import sys
from pathlib import Path

import pytest
import structlog

from bench.cluster import ClusterFailed, LaunchedCluster
from cluster.interfaces import CorruptEntry
from jepsen.log_scan import unexpected_exceptions
from node.server.observability import logs

FAILING_TESTS = """
import logging
import sys

from node.local_node import LocalNode

def test_in_this_process():
    logging.getLogger("node.base.rpc").error("a bug", exc_info=KeyError("in this process"))

def test_in_a_node_process(tmp_path):
    node = LocalNode(node_id=1, base_dir=tmp_path, settings={}, environment={})
    node.command_line = lambda: [sys.executable, "-c", "raise KeyError('in a node')"]
    node.start()
    node._process.wait()
    node.kill()
    node.log_path.unlink()

def test_without_an_exception():
    logging.getLogger("node.base.rpc").error("no exception")
"""


@pytest.fixture(params=["json", "text"])
def log(request, monkeypatch):
    root, stream = logging.getLogger(), io.StringIO()
    monkeypatch.setattr(root, "handlers", [])
    level = root.level
    logs.configure(node_id=1, log_format=request.param, log_level="info", stream=stream)
    yield stream
    structlog.reset_defaults()
    root.setLevel(level)


def log_chain(*errors):
    for cause, error in zip((None, *errors), errors, strict=False):
        try:
            raise error from cause
        except Exception:
            pass
    logging.getLogger("library").error("it failed", exc_info=errors[-1])


def test_only_defects_are_found_in_a_log(log):
    logging.getLogger("library").warning("no topic 'Traceback (most recent call last):'")
    log_chain(OSError("disk"), CorruptEntry("bad CRC"))
    assert unexpected_exceptions(log.getvalue()) == []

    log_chain(CorruptEntry("bad CRC"), AttributeError("in the handler"))
    logging.getLogger("library").info("later")
    (found,) = unexpected_exceptions(log.getvalue())
    assert "AttributeError: in the handler" in found
    assert "later" not in found


@pytest.mark.longer
def test_the_test_that_causes_an_exception_fails(tmp_path):
    (tmp_path / "test_it.py").write_text(FAILING_TESTS)
    options = ["-q", "-p", "tests.node_exceptions", "--rootdir", tmp_path, tmp_path]
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
    )
    assert "3 passed, 2 errors" in ran.stdout
    assert "KeyError: 'in this process'" in ran.stdout
    assert "KeyError: 'in a node'" in ran.stdout


@pytest.mark.longer
async def test_a_benchmark_fails():
    async def run():
        async with LaunchedCluster(nodes=1) as cluster:
            with cluster.log_paths[1].open("a") as log:
                log.write("Traceback (most recent call last):\nKeyError: 7\n")

    with pytest.raises(ClusterFailed, match="KeyError: 7"):
        await run()
