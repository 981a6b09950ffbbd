"""RecordIndex over both engines."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from cluster.interfaces import CorruptRow
from node.store.storage import keys
from node.store.storage.deleting import POINT_DELETES_MAX
from node.store.storage.record_index import RecordIndex, RecordRow
from tests.conformance.storage_backends import BACKENDS, Backend
from tests.tiers import tiered

GROUP = 7


@pytest.fixture(params=BACKENDS, ids=lambda backend: backend.name)
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    made: Backend = request.param(tmp_path)
    yield made
    made.close()


def row(base_offset: int, count: int = 1, time_ms: int = 0, columns: bytes = b"") -> RecordRow:
    return RecordRow(base_offset, base_offset + 1, count, time_ms, -5, 2**40, columns)


def put(backend: Backend, index: RecordIndex, rows: list[RecordRow]) -> None:
    batch = backend.engine.new_batch()
    for each in rows:
        index.put(batch, each)
    backend.engine.write(batch)


def test_an_empty_index(backend: Backend) -> None:
    index = RecordIndex(backend.engine, GROUP)
    assert (index.last(), index.find(0), index.find_by_time(0)) == (None,) * 3
    assert list(index.rows(0)) == []


def test_a_row_comes_back_as_it_was_put_once_its_batch_is_written(backend: Backend) -> None:
    index = RecordIndex(backend.engine, GROUP)
    rows = [row(0, 7, 1, b"columns"), row(7, 2**32 - 1, 2**50), row(2**40, 3, 2**50, b"\0" * 5000)]
    batch = backend.engine.new_batch()
    for each in rows:
        index.put(batch, each)
    assert index.last() is None
    backend.engine.write(batch)
    assert list(index.rows(0)) == rows
    assert index.last() == rows[-1]


def test_find_gives_the_row_of_an_offset_or_the_next_one(backend: Backend) -> None:
    index = RecordIndex(backend.engine, GROUP)
    rows = [row(10, 5), row(15, 1), row(20, 10)]
    put(backend, index, rows)
    # A neighbour's rows are none of ours.
    put(backend, RecordIndex(backend.engine, GROUP - 1), [row(100)])
    put(backend, RecordIndex(backend.engine, GROUP + 1), [row(0)])
    expected = {0: 10, 10: 10, 14: 10, 15: 15, 16: 20, 20: 20, 29: 20, 30: None, 100: None}
    for offset, base in expected.items():
        found = index.find(offset)
        assert (found.base_offset if found else None) == base, offset
        assert [r.base_offset for r in index.rows(offset)] == [
            r.base_offset for r in rows if base is not None and r.base_offset >= base
        ]


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(5)))
def test_find_by_time_agrees_with_a_search_in_a_list(backend: Backend, seed: int) -> None:
    random = Random(seed)
    index = RecordIndex(backend.engine, GROUP)
    rows, offset, time_ms = [], random.randint(0, 2**45), 1000
    for _ in range(200):
        offset += random.choice((0, 0, 1, 50, 10**6))  # gaps: records that are gone
        time_ms += random.choice((0, 0, 1, 3, 1000))  # equal times: one clock, many batches
        count = random.randint(1, 100)
        rows.append(row(offset, count, time_ms))
        offset += count
    put(backend, index, rows)
    for time in [0, *(r.append_time_ms + d for r in rows for d in (-1, 0, 1))]:
        expected = next((r for r in rows if r.append_time_ms >= time), None)
        assert index.find_by_time(time) == expected
    bases = [r.base_offset for r in rows]
    for _ in range(200):
        wanted = random.randint(rows[0].base_offset - 5, offset + 5)
        at = bisect_right(bases, wanted) - 1
        if at < 0 or rows[at].next_offset <= wanted:
            at += 1
        assert index.find(wanted) == (rows[at] if at < len(rows) else None)


def test_rows_are_deleted_below_an_offset(backend: Backend) -> None:
    index = RecordIndex(backend.engine, GROUP)
    other = RecordIndex(backend.engine, GROUP + 1)
    put(backend, index, [row(n * 10, 10) for n in range(10)])
    put(backend, other, [row(0)])
    batch = backend.engine.new_batch()
    index.delete_below(batch, 70)
    backend.engine.write(batch)
    assert [r.base_offset for r in index.rows(0)] == [70, 80, 90]
    assert other.find(0) == row(0)


def test_rows_are_a_view_that_later_writes_do_not_change(backend: Backend) -> None:
    index = RecordIndex(backend.engine, GROUP)
    put(backend, index, [row(n) for n in range(10)])
    rows = index.rows(0)
    assert next(rows) == row(0)
    batch = backend.engine.new_batch()
    index.delete_below(batch, 100)
    backend.engine.write(batch)
    assert list(rows) == [row(n) for n in range(1, 10)]


def test_a_snapshot_serves_the_rows_of_its_moment(backend: Backend) -> None:
    index = RecordIndex(backend.engine, GROUP)
    put(backend, index, [row(0, 5), row(5, 5)])
    snapshot = backend.engine.snapshot()
    batch = backend.engine.new_batch()
    index.delete_below(batch, 100)
    backend.engine.write(batch)
    assert index.find(7, snapshot) == row(5, 5)
    assert index.find(7) is None
    snapshot.close()


@pytest.mark.parametrize("value", [b"", b"\x01short", b"\x09" + b"\0" * 36])
def test_a_row_of_an_unknown_form_is_refused(backend: Backend, value: bytes) -> None:
    index = RecordIndex(backend.engine, GROUP)
    batch = backend.engine.new_batch()
    batch.put(keys.index_key(keys.group_key(GROUP, keys.RECORD), 3), value)
    backend.engine.write(batch)
    with pytest.raises(CorruptRow, match="3"):
        index.find(0)


@pytest.mark.parametrize("count", [POINT_DELETES_MAX, POINT_DELETES_MAX + 1])
def test_deleting_rows_spares_their_neighbours(backend: Backend, count: int) -> None:
    index = RecordIndex(backend.engine, GROUP)
    rows = [row(3 * number, 3) for number in range(count + 2)]
    put(backend, index, rows)
    index.delete_rows(backend.engine.open_batch(), rows[1:-1])
    assert list(index.rows(0)) == [rows[0], rows[-1]]
    assert index.find(3) == rows[-1]
