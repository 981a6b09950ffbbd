"""Errors and log lines name a worker together with its node."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Iterator

import pytest
import structlog

from cluster import worker_names
from node.base.rpc.errors import RequestRefused
from node.server.observability import logs


@pytest.fixture(autouse=True)
def catalog() -> Iterator[None]:
    worker_names.resolve_with(lambda one: {1_000_002: 2, 31_000_002: 2}.get(one, one))
    yield
    worker_names.resolve_with(None)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("node 1000002 did not answer", "worker 1 of node 2 did not answer"),
        ("Node 31000002: node 2 leads", "Worker 31 of node 2: node 2 leads"),
        ("node 1000003 has no workers", None),
        ("node 10000021 and inode 1000002", None),
        ("the cluster has no node 1000002", None),
    ],
)
def test_errors_name_workers_and_nothing_else(text: str, named: str | None) -> None:
    assert RequestRefused("NO_LEADER", text).error.message == (named or text)


def test_log_lines_name_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    root, stream = logging.getLogger(), io.StringIO()
    monkeypatch.setattr(root, "handlers", [])
    level = root.level
    try:
        logs.configure(node_id=1, log_format="json", log_level="info", stream=stream)
        logging.getLogger("cluster.host").warning("node %d is silent", 1_000_002)
    finally:
        root.setLevel(level)
        structlog.reset_defaults()
    assert json.loads(stream.getvalue())["event"] == "worker 1 of node 2 is silent"
