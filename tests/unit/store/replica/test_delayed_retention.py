"""Tests that retention by age counts from the due time, on a real record index."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from node.base.records.ingest import FEATURES
from node.partition.cleanup import consumed, due_trims, holes
from node.partition.commands import Append, OpenQueue, SeekQueue
from node.store.replica.due_commands import due_trim
from node.v1.command_pb2 import Columns
from tests.tiers import tiered
from tests.unit.store.replica.harness import Node

RETENTION_MS = 1_000


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path)
    made.lead()
    yield made
    made.engine.close()


def append(node: Node, count: int, **times_ms: int) -> int:
    """Appends a batch whose last record has the given delay, and returns its base offset."""
    columns = Columns(**{name: [0] * (count - 1) + [ms] for name, ms in times_ms.items()})
    command = Append(node.store.stamp(), b"batch", count, columns=columns.SerializeToString())
    command.features = FEATURES["delay"] if times_ms else 0
    node.write(command)
    return node.store.machine.next_offset - count


def retained(node: Node, retention_ms: int = RETENTION_MS, retention_bytes: int = 0) -> set[int]:
    """Applies retention repeatedly and returns the base offsets of the remaining batches."""
    for _ in range(12):
        if trim := due_trim(node.store, retention_ms=retention_ms, retention_bytes=retention_bytes):
            node.write(trim)
    return {offset for offset, _ in node.bodies(0)}


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(3)))
def test_exactly_the_batches_within_retention_of_their_due_time_stay(
    node: Node, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(due_trims, "ROWS_PER_STEP", 20)
    random, due_at_ms = Random(seed), {}
    for step in range(60):
        node.clock.wall += random.choice((1, 200, 900))
        delay_ms = random.choice((0, 0, 500, 3_000, 8_000))
        at_ms = node.clock.wall + delay_ms
        times = (
            random.choice(({"delay_ms": delay_ms}, {"deliver_at_ms": at_ms})) if delay_ms else {}
        )
        due_at_ms[append(node, random.choice((1, 7, 900, 4_500)), **times)] = at_ms
        if step % 20 == 19:
            node.checkpoint()
            node.start()
            node.lead()
        cutoff_ms = node.clock.wall - RETENTION_MS
        assert retained(node) == {offset for offset, ms in due_at_ms.items() if ms >= cutoff_ms}
    node.clock.wall += 10_000
    assert not retained(node)


def test_a_delayed_record_stays_until_every_queue_has_purged_it(node: Node) -> None:
    append(node, 1, delay_ms=1 << 40)
    node.write(*(OpenQueue(node.store.stamp(), name, 0) for name in "ab"))
    node.clock.wall += 5_000
    for name, expected in (("a", {0}), ("b", set())):
        node.write(SeekQueue(node.store.stamp(), name, 1))
        assert retained(node) == expected


def test_the_size_limit_still_applies_and_is_counted(node: Node) -> None:
    for _ in range(3):
        append(node, 2, delay_ms=60_000)
    node.write(OpenQueue(node.store.stamp(), "q", 0))
    node.clock.wall += 5_000
    assert retained(node, retention_bytes=2 * len(b"batch")) == {2, 4}
    node.store.count_deliveries()
    assert node.counters.retention_dropped_records == 2


def test_a_longer_retention_keeps_what_was_not_trimmed_yet(node: Node) -> None:
    append(node, 1, delay_ms=3_000)
    node.clock.wall += 5_000
    assert due_trim(node.store, retention_ms=RETENTION_MS, retention_bytes=0) is not None
    assert retained(node, retention_ms=4_000) == {0}


def test_batches_long_past_their_due_time_go_in_one_step(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(10):
        append(node, 4_096, delay_ms=3_000)
    node.clock.wall += 2_000
    assert len(retained(node)) == 10
    monkeypatch.setattr(due_trims, "ROWS_PER_STEP", 20)
    node.clock.wall += 3_000
    trim = due_trim(node.store, retention_ms=RETENTION_MS, retention_bytes=0)
    assert trim is not None
    assert trim.first_offset == node.store.machine.next_offset


def test_retention_continues_at_the_hole_limit(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holes, "HOLES_MAX", 2)
    monkeypatch.setattr(consumed, "_LOOKED_UP_AT_ONCE", 1)
    delayed = []
    for delay_ms in (60_000, 8_000, 60_000, 60_000):
        append(node, 5)
        delayed.append(append(node, 1, delay_ms=delay_ms))
    node.clock.wall += 5_000
    assert len(retained(node)) == 5
    assert due_trim(node.store, retention_ms=RETENTION_MS, retention_bytes=0) is None
    node.clock.wall += 5_000  # the two holes can merge now, which makes room for another
    assert retained(node) == set(delayed) - {delayed[1]}
