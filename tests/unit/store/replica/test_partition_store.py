"""A partition's replica on the real engine: rows, reads, trims, checkpoints, the leader's clock
(invariant 1-4.5, "Time"; rules R7, R15)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.api import NotLeader
from cluster.raft.messages import Entry, EntryKind
from node.partition.cleanup.holes import Hole
from node.partition.commands import (
    DAY_MS,
    Append,
    Appended,
    ExpireProducers,
    OpenProducer,
    ProducerSequence,
    Settings,
    Stamp,
    Trim,
)
from node.store.replica import codec
from node.store.replica.due_commands import due_expiry, due_trim
from node.store.replica.rows import row_bytes, row_columns, row_features
from tests.unit.store.replica.harness import WALL_MS, Node

NAMED = 302  # a producer


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path)
    made.lead()
    yield made
    made.engine.close()


def test_what_was_appended_is_read_as_the_same_bytes(node: Node) -> None:
    assert [node.produce(2, b"one"), node.produce(3, b"two"), node.produce(1, b"three")] == [
        0,
        2,
        5,
    ]
    assert node.bodies(0) == [(0, b"one"), (2, b"two"), (5, b"three")]
    assert node.bodies(4) == [(2, b"two"), (5, b"three")]
    assert node.bodies(6) == []


def test_reading_is_bounded_and_gives_one_batch_at_least(node: Node) -> None:
    for body in (b"a" * 100, b"b" * 100, b"c" * 100):
        node.produce(1, body)
    assert [base for base, _ in node.bodies(0, bytes_max=200)] == [0, 1]
    assert [base for base, _ in node.bodies(0, bytes_max=199)] == [0]
    assert [base for base, _ in node.bodies(1, bytes_max=0)] == [1]
    stored = node.store.read(0, bytes_max=1_000, end_offset=2)
    assert [batch.row.base_offset for batch in stored] == [0, 1]


def test_a_row_says_all_about_its_batch(node: Node) -> None:
    command = Append(node.store.stamp(), b"body", 2, features=2, columns=b"packed")
    node.write(None, command)
    row = node.store.find(1)
    assert row is not None
    assert (row.base_offset, row.next_offset, row.entry_index) == (0, 2, 2)
    assert (row_bytes(row), row_features(row), row_columns(row)) == (4, 2, b"packed")
    assert row.append_time_ms == row.created_min_ms == WALL_MS
    assert node.store.find(2) is None


def test_a_repeat_has_no_row_and_no_second_record(node: Node) -> None:
    """Bug class 36."""
    command = Append(node.store.stamp(), b"body", 2, ProducerSequence(9, 1, 0))
    first, again = node.write(command, command)
    assert isinstance(again, Appended)
    assert again.duplicate
    assert first == Appended(0, 2, WALL_MS)
    assert node.bodies(0) == [(0, b"body")]


def test_entries_of_other_kinds_have_no_reply(node: Node) -> None:
    noop, appended = node.write(None, Append(node.store.stamp(), b"", 1))
    assert noop is None
    assert isinstance(appended, Appended)
    assert node.store.machine.applied_index == 2


def test_trimmed_records_are_gone_and_their_entries_may_go(node: Node) -> None:
    for _ in range(4):
        node.produce(2)
    node.trim(5)
    assert [base for base, _ in node.bodies(0)] == [4, 6]
    assert node.store.find(4) is None
    assert node.store.find(5) is not None
    first = node.store.index.find(0)
    assert first is not None
    assert first.base_offset == 4
    assert node.store.freeze().live_index == 3


def test_the_entries_of_a_hole_go_though_the_process_died_before_it_deleted_them(
    node: Node,
) -> None:
    for _ in range(5):
        node.produce(2, b"b" * 100)
    node.write(Trim(node.store.stamp(), 0, (Hole(2, 8, 300, 2, 4),)))
    assert [base for base, _ in node.bodies(0)] == [0, 8]
    assert node.store.stored_bytes() == 200
    meta = node.checkpoint()
    for is_deleted in (False, True):
        node.start()
        node.lead()
        batch = node.engine.new_batch()
        node.log.compact(batch, meta.index)
        assert (node.store.finished_bytes(meta.index + 1) > 300) != is_deleted
        runs = node.store.take_finished(meta.index + 1, 10)
        assert ((2, 4, 0) in runs) != is_deleted
        node.log.delete_ranges(batch, runs)
        node.engine.write(batch)
        assert [node.log.entry(index) is not None for index in (1, 2, 3, 4, 5)] == [1, 0, 0, 0, 1]
        assert [base for base, _ in node.bodies(0)] == [0, 8]


def test_with_nothing_live_all_applied_entries_may_go(node: Node) -> None:
    assert node.store.freeze().live_index == 1
    node.produce(2)
    node.trim(2)
    assert node.store.freeze().live_index == 3
    assert node.store.index.find(0) is None
    assert node.store.stored_bytes() == 0


def test_append_and_trim_in_one_turn(node: Node) -> None:
    """The row is still in the batch when the trim wants to know about it."""
    stamp = node.store.stamp()
    node.write(Append(stamp, b"a", 2), Append(stamp, b"b", 2), Trim(stamp, 3))
    assert node.bodies(0) == [(2, b"b")]
    assert node.store.freeze().live_index == 2
    node.write(Append(stamp, b"c", 1), Trim(stamp, 5))
    assert node.bodies(0) == []
    assert node.store.index.find(0) is None


def test_r15_a_restart_from_checkpoint_and_log_gives_the_same_state(node: Node) -> None:
    """Bug class 7: rows that are ahead of the checkpoint are written again as they were."""
    node.produce(2, b"one")
    node.write(OpenProducer(node.store.stamp(), 5, 1))
    node.checkpoint()
    node.produce(3, b"two")
    node.trim(1)
    node.produce(1, b"three")
    before = dict(node.store.machine.freeze().changed_segments())
    node.start()
    assert node.store.machine.next_offset == 2
    assert node.bodies(0) == [(0, b"one")], "rows beyond the state are not shown"
    assert node.store.offset_appended_at(0) == 0
    node.replay()
    assert node.store.machine.freeze().applied_index == 5
    assert node.bodies(0) == [(0, b"one"), (2, b"two"), (5, b"three")]
    node.start()
    node.replay()
    after = dict(node.store.machine.freeze().changed_segments())
    assert after[b"core"] == before[b"core"]


def test_replay_before_a_trim_deletes_nothing_the_checkpoint_calls_live(node: Node) -> None:
    for _ in range(3):
        node.produce(1)
    node.checkpoint()
    node.trim(2)
    node.start()
    frozen = node.store.freeze()
    assert (frozen.applied_index, frozen.live_index) == (3, 1)


def test_history_is_what_a_replica_that_catches_up_lacks(node: Node, tmp_path: Path) -> None:
    for count in (1, 2, 3, 4):
        node.write(None)
        node.produce(count, b"%d" % count)
    node.trim(2)
    snapshot = node.engine.snapshot()
    node.produce(9)
    assert [index for index, _, _ in node.store.history(snapshot, 0)] == [4, 6, 8]
    assert [index for index, _, _ in node.store.history(snapshot, 4)] == [6, 8]
    assert [index for index, _, _ in node.store.history(snapshot, 5)] == [6, 8]
    assert [index for index, _, _ in node.store.history(snapshot, 8)] == []
    rows = [(key, value) for _, key, value in node.store.history(snapshot, 0)]
    snapshot.close()
    (tmp_path / "other").mkdir()
    other = Node(tmp_path / "other")
    batch = other.engine.new_batch()
    for key, value in rows:
        batch.put(key, value)
    other.engine.write(batch)
    assert list(other.store.index.rows(0)) == list(node.store.index.rows(0))[:3]
    other.engine.close()


def test_search_by_append_time(node: Node) -> None:
    for second in range(3):
        node.clock.wall = WALL_MS + second * 1_000
        node.produce(2)
    assert node.store.offset_appended_at(0) == 0
    assert node.store.offset_appended_at(WALL_MS) == 0
    assert node.store.offset_appended_at(WALL_MS + 1) == 2
    assert node.store.offset_appended_at(WALL_MS + 2_000) == 4
    assert node.store.offset_appended_at(WALL_MS + 2_001) == 6
    node.trim(3)
    assert node.store.offset_appended_at(0) == 3


def test_search_by_creation_time_goes_on_where_it_stopped(node: Node) -> None:
    for created_ms in (10, 5, 30, 20):
        node.produce(1, created_ms=created_ms)
    search = node.store.search_created(15, from_offset=0, rows_max=2)
    assert (search.row, search.resume_offset) == (None, 2)
    search = node.store.search_created(15, from_offset=2, rows_max=2)
    assert search.row is not None
    assert (search.row.base_offset, search.resume_offset) == (2, 3)
    search = node.store.search_created(31, from_offset=0)
    assert (search.row, search.resume_offset) == (None, None)


def test_retention_by_age(node: Node) -> None:
    for second in range(4):
        node.clock.wall = WALL_MS + second * 1_000
        node.produce(2)
    assert due_trim(node.store, retention_ms=0, retention_bytes=0) is None
    assert due_trim(node.store, retention_ms=3_000, retention_bytes=0) is None
    node.clock.wall += 1
    trim = due_trim(node.store, retention_ms=3_000, retention_bytes=0)
    assert trim is not None
    assert trim.first_offset == 2
    node.clock.wall += 60_000
    trim = due_trim(node.store, retention_ms=3_000, retention_bytes=0)
    assert trim is not None
    assert trim.first_offset == 8


def test_retention_by_bytes_keeps_the_last_batch(node: Node) -> None:
    for _ in range(4):
        node.produce(2, bytes(100))
    assert node.store.stored_bytes() == 400
    assert due_trim(node.store, retention_ms=0, retention_bytes=400) is None
    trim = due_trim(node.store, retention_ms=0, retention_bytes=399)
    assert trim is not None
    assert trim.first_offset == 2
    node.write(trim)
    assert node.store.stored_bytes() == 300
    trim = due_trim(node.store, retention_ms=0, retention_bytes=1)
    assert trim is not None
    assert trim.first_offset == 6


def test_idle_producers_without_a_name_are_found_within_a_round(node: Node) -> None:
    stamp = node.store.stamp()
    node.write(*(OpenProducer(stamp, producer_id, 1) for producer_id in (1, 300, 301, NAMED)))
    node.clock.monotonic += 7 * DAY_MS - 1
    node.write(OpenProducer(node.store.stamp(), 301, 2))
    assert due_in_a_round(node) == []
    node.clock.monotonic += 1
    due = due_in_a_round(node)
    assert sorted(i for command in due for i in command.producer_ids) == [1, 300]
    node.write(*due)
    assert node.store.machine.producers.count == 2


def due_in_a_round(node: Node) -> list[ExpireProducers]:
    found = [due_expiry(node.store, lambda producer_id: producer_id != NAMED) for _ in range(16)]
    return [command for command in found if command is not None]


def test_settings_are_brought_once_and_only_if_they_say_something(node: Node) -> None:
    """Of 10,000 new partitions with the defaults each had one command more in its log."""
    assert node.store.due_configure(Settings(version=1)) is None
    command = node.store.due_configure(Settings(version=3, dedup_window_count=9))
    assert command is not None
    node.write(command)
    assert node.store.machine.settings.dedup_window_count == 9
    assert node.store.due_configure(Settings(version=3)) is None
    assert node.store.due_configure(Settings(version=2)) is None


def test_log_time_goes_on_from_the_last_applied_and_by_the_leaders_own_clock(node: Node) -> None:
    """No wall clock moves log time, and time without a leader does not count."""
    node.write(Append(Stamp(10_000, WALL_MS), b"", 1))
    node.store.leadership_changed(term=2, is_leader=False)
    node.clock.monotonic += 5_000
    node.lead(3)
    assert node.store.stamp().log_time_ms == 10_000
    node.clock.monotonic += 7
    node.clock.wall -= 86_400_000
    assert node.store.stamp().log_time_ms == 10_007


def test_wall_time_never_falls(node: Node) -> None:
    assert node.store.stamp().wall_time_ms == WALL_MS
    node.clock.wall -= 1_000
    assert node.store.stamp().wall_time_ms == WALL_MS
    node.write(Append(Stamp(0, WALL_MS + 9), b"", 1))
    node.lead(2)
    assert node.store.stamp().wall_time_ms == WALL_MS + 9


def test_a_leader_with_a_wrong_clock_stamps_the_median_and_counts_it(node: Node) -> None:
    node.clock_offset_ms = 500
    assert node.store.stamp().wall_time_ms == WALL_MS
    assert node.counters.skewed_stamps == 0
    node.clock.wall += 3_600_000
    node.clock_offset_ms = 3_600_000
    assert node.store.stamp().wall_time_ms == WALL_MS
    assert node.counters.skewed_stamps == 1


def test_only_a_leader_stamps(node: Node) -> None:
    node.store.leadership_changed(term=2, is_leader=False)
    with pytest.raises(NotLeader):
        node.store.stamp()


def test_listeners_hear_of_new_offsets_and_leaders(node: Node) -> None:
    heard: list[int] = []
    node.store.listeners.append(lambda: heard.append(node.store.machine.next_offset))
    node.produce(2)
    node.write(None)
    node.write(OpenProducer(node.store.stamp(), 5, 1))
    node.trim(1)
    node.store.leadership_changed(term=2, is_leader=False)
    assert heard == [2, 2, 2]


def test_a_command_nobody_knows_stops_the_replica(node: Node) -> None:
    entry = Entry.create(index=1, term=1, kind=EntryKind.COMMAND, data=b"\x0d\x05\x00\x00\x00")
    with pytest.raises(codec.UnknownCommand):
        node.apply([entry])
