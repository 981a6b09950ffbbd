"""Damage in the stored Raft log is noticed, over both engines (rule R14)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.interfaces import CorruptEntry
from cluster.raft.configuration import Configuration
from cluster.raft.messages import HardState
from node.store.storage import keys
from node.store.storage.raft_log import RaftLog
from node.store.storage.tail_cache import TailBudget
from tests.conformance.log_harness import (
    BIG,
    GROUP,
    TINY,
    append,
    compact,
    configuration_entry,
    contents,
    entry_key,
    opened,
)
from tests.conformance.storage_backends import BACKENDS, Backend, MemoryBackend, command, commands
from tests.simulation.memory_engine import MemoryEngine


@pytest.fixture(params=BACKENDS, ids=lambda backend: backend.name)
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    made: Backend = request.param(tmp_path)
    yield made
    made.close()


def damaged(backend: Backend, key: bytes, bit: int) -> None:
    row = backend.engine.get(key)
    assert row is not None
    changed = bytearray(row)
    changed[bit // 8 % len(changed)] ^= 1 << bit % 8
    batch = backend.engine.new_batch()
    batch.put(key, bytes(changed))
    backend.engine.write(batch)


@pytest.mark.parametrize("bit", [0, 9, 40, 13 * 8, 20 * 8 + 3])
def test_R14_a_flipped_bit_in_the_tail_is_noticed_at_open_and_on_every_read(
    backend: Backend, bit: int
) -> None:
    log = RaftLog(backend.engine, GROUP, TailBudget(TINY))
    append(backend, log, commands(1, 10))
    append(backend, log, commands(11, 11))
    damaged(backend, entry_key(4), bit)
    with pytest.raises(CorruptEntry, match="4"):
        log.entries(1, 11, BIG)
    with pytest.raises(CorruptEntry, match="4"):
        log.entry(4)
    assert log.entries(5, 11, BIG) == commands(5, 11)
    with pytest.raises(CorruptEntry, match="4"):
        opened(backend)
    batch = backend.engine.new_batch()
    log.repair(batch, command(4))
    backend.engine.write(batch)
    assert opened(backend).entries(1, 11, BIG) == commands(1, 11)


def test_R14_a_flipped_bit_in_the_history_is_found_by_its_reader(backend: Backend) -> None:
    log = RaftLog(backend.engine, GROUP, TailBudget(TINY))
    append(backend, log, commands(1, 10))
    append(backend, log, commands(11, 11))
    compact(backend, log, 8)
    damaged(backend, entry_key(4), 150)
    reopened = opened(backend)
    with pytest.raises(CorruptEntry):
        reopened.entry(4)
    snapshot = backend.engine.snapshot()
    with pytest.raises(CorruptEntry) as caught:
        reopened.entry(4, snapshot)
    assert caught.value.index == 4
    snapshot.close()


def test_a_repair_brings_nothing_back_that_was_deleted_meanwhile(backend: Backend) -> None:
    log = opened(backend)
    append(backend, log, commands(1, 10))
    compact(backend, log, 8)
    batch = backend.engine.new_batch()
    log.delete_history(batch, 5)
    log.repair(batch, command(4))
    log.repair(batch, command(5))
    backend.engine.write(batch)
    assert log.entry(4) is None
    assert opened(backend).entry(4) is None
    assert log.entry(5) == command(5)


@pytest.mark.parametrize("missing", [1, 5, 10])
def test_R14_a_hole_in_the_tail_is_noticed_at_open(backend: Backend, missing: int) -> None:
    log = opened(backend)
    append(backend, log, commands(1, 10))
    batch = backend.engine.new_batch()
    batch.delete(entry_key(missing))
    backend.engine.write(batch)
    with pytest.raises(CorruptEntry):
        opened(backend)


def test_R14_two_entries_that_changed_places_are_noticed(backend: Backend) -> None:
    log = opened(backend)
    append(backend, log, commands(1, 10))
    rows = [backend.engine.get(entry_key(index)) for index in (4, 5)]
    batch = backend.engine.new_batch()
    for index, row in zip((5, 4), rows, strict=True):
        assert row is not None
        batch.put(entry_key(index), row)
    backend.engine.write(batch)
    with pytest.raises(CorruptEntry):
        opened(backend)


@pytest.mark.parametrize("kind", [keys.LOG_META, keys.LAST_INDEX, keys.HARD_STATE])
def test_R14_a_flipped_bit_in_a_small_row_is_noticed_at_open(backend: Backend, kind: bytes) -> None:
    log = opened(backend)
    append(backend, log, [*commands(1, 9), configuration_entry(10, 1, Configuration.of([1]))])
    batch = backend.engine.new_batch()
    log.compact(batch, 3)
    log.put_hard_state(batch, HardState(1, 2, 3))
    backend.engine.write(batch)
    key = keys.group_key(GROUP, kind)
    row = backend.engine.get(key)
    assert row is not None
    for bit in range(8 * len(row)):
        damaged(backend, key, bit)
        with pytest.raises(CorruptEntry):
            opened(backend)
        damaged(backend, key, bit)
    assert contents(opened(backend)) == contents(log)


def test_damage_in_what_a_broken_catch_up_left_is_no_loss() -> None:
    """It is fetched again from the start: nobody was promised it."""
    engine = MemoryEngine()
    log = RaftLog(engine, GROUP)
    batch = engine.new_batch()
    log.append(batch, commands(1, 3))
    log.stage(batch, commands(4, 9))
    engine.write(batch)
    assert RaftLog(engine, GROUP).staged_index == 9
    engine.damage_block(entry_key(9, generation=1))
    reopened = RaftLog(engine, GROUP)
    assert (reopened.last_index, reopened.staged_index) == (3, 0)


@pytest.mark.parametrize("is_unreadable", [False, True])
def test_an_entry_that_is_lost_while_the_log_is_open_is_named_for_repair(is_unreadable) -> None:
    backend = MemoryBackend(Path())
    append(backend, opened(backend), commands(1, 10))
    log = opened(backend)
    if is_unreadable:
        backend.memory.damage_block(entry_key(4))
    else:
        backend.engine.open_batch().delete(entry_key(4))
    with pytest.raises(CorruptEntry) as caught:
        log.entries(1, 10, BIG)
    assert caught.value.index == 4
