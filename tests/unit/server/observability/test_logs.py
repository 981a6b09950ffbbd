"""What a node logs: news that come by the thousand are cut short, warnings never are."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Iterator

import pytest
import structlog

from node.server.observability.logs import LIKE_LINES_MAX, LIKE_LINES_S, configure, name_groups


@pytest.fixture
def log() -> Iterator[io.StringIO]:
    root, stream = logging.getLogger(), io.StringIO()
    handlers, level = list(root.handlers), root.level
    configure(node_id=1, log_format="json", log_level="info", stream=stream)
    yield stream
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)


def tell(number: int, *, level: int = logging.INFO, at: float = 0.0) -> None:
    text = "group %d has a leader"
    record = logging.LogRecord("cluster.group", level, "", 0, text, (number,), None)
    record.created = at
    logging.getLogger().handle(record)


def test_lines_that_differ_in_numbers_alone_are_left_out_when_there_are_too_many(
    log: io.StringIO,
) -> None:
    for number in range(1000):
        tell(number)
    tell(1000, level=logging.WARNING)
    tell(1001, at=LIKE_LINES_S)
    events = [json.loads(line)["event"] for line in log.getvalue().splitlines()]
    assert events[:2] == ["group 0 has a leader", "group 1 has a leader"]
    assert events[LIKE_LINES_MAX - 1].startswith("group 99 has a leader (others like this are left")
    assert events[LIKE_LINES_MAX:] == ["group 1000 has a leader", "group 1001 has a leader"]


def test_what_is_said_of_a_group_names_its_partition(log: io.StringIO) -> None:
    """Nobody outside knows the numbers of groups."""
    name_groups({17: ("default/orders", 2)}.get)
    for group_id in (1, 17):
        tell(group_id)
    logging.getLogger().warning("17 bottles")
    lines = [json.loads(line) for line in log.getvalue().splitlines()]
    assert [(line.get("topic"), line.get("partition")) for line in lines] == [
        (None, None),
        ("default/orders", 2),
        (None, None),
    ]
