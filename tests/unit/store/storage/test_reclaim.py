"""The space of deleted data returns, and nothing is rewritten in vain (invariant 15).

These tests use RocksDB with small files. Only the size of the disk is pretended.
"""

import json
from random import Random

import pytest

from cluster.interfaces import StorageError
from cluster.pages import PageUsage
from cluster.raft.messages import Entry, EntryKind
from cluster.space import Purpose, SpaceAccount
from node.base.background.timing import poll_until
from node.store.storage import engine as engine_module
from node.store.storage import keys
from node.store.storage.engine import EngineSettings, RocksEngine
from node.store.storage.raft_log import RaftLog
from node.store.storage.reclaim import Reclaimer, ReclaimOptions

MIB = 1 << 20
RESERVE = 16 * MIB
LARGE, SMALL = 64 << 10, 2 << 10  # Large values go to blob files, and small ones to tables.
OPTIONS = ReclaimOptions(garbage_bytes_max=8 * MIB, disk_free_bytes_min=RESERVE)
BUSY = "num-running-flushes mem-table-flush-pending num-running-compactions compaction-pending"


class Store:
    def __init__(self, folder):
        self.path = folder / "engine"
        settings = EngineSettings(write_buffer_bytes=MIB)
        self.engine = RocksEngine.create(self.path, mark_path=folder / "mark", settings=settings)
        self.disk_bytes = 1 << 40
        self.engine.disk_free_bytes = lambda: self.disk_bytes - self.used_bytes()
        self.space = SpaceAccount(self.engine, room_bytes_min=RESERVE // 2)
        self.logs = [RaftLog(self.engine, group_id) for group_id in (1, 2, 3)]
        self.forget_deletions()

    def forget_deletions(self):
        for log in self.logs:
            log.deleted_bytes = 0
        self.reclaimer = Reclaimer(
            self.engine, space=self.space, logs=lambda: self.logs, options=OPTIONS
        )

    def used_bytes(self):
        return self.engine.stored_bytes() + self.engine.pinned_bytes()

    def leave_free(self, size):
        self.disk_bytes = self.used_bytes() + size

    async def fill(self, mib_each, size=LARGE):
        """Interleaves the logs, so that every file has values of all three."""
        for index in range(1, mib_each * MIB // size + 1):
            entry = Entry.create(
                index=index, term=1, kind=EntryKind.COMMAND, data=body(index, size)
            )
            batch = self.engine.new_batch()
            for log in self.logs:
                log.append(batch, [entry])
            self.engine.write(batch)
            await self.until_idle()  # A late flush would merge memtables into a larger file.
        self.engine.release_memory()
        await self.until_idle()
        await self.reclaim()

    async def until_idle(self):
        await poll_until(lambda: not any(map(self.engine.figure, BUSY.split())), 0.002)

    def trim(self, log, share):
        batch = self.engine.new_batch()
        log.compact(batch, log.last_index)
        log.delete_history(batch, int(log.last_index * share))
        self.engine.write(batch)

    async def reclaim(self, rounds=2):
        for _ in range(rounds):
            await self.reclaimer.compact_due()

    def events(self, name):
        """Returns events of RocksDB's own log."""
        lines = (self.path / "LOG").read_text().splitlines(keepends=True)
        whole = (line for line in lines if f'"event": "{name}"' in line and line.endswith("\n"))
        return [json.loads(line[line.index("{") :]) for line in whole]

    def rewritten_blob_bytes(self):
        """Returns what each compaction has written to blob files."""
        self.engine.close()  # This completes the log.
        return [one.get("total_blob_output_size", 0) for one in self.events("compaction_finished")]

    def record_compactions(self, failure=None):
        compact_range, begins = self.engine.compact_range, []

        async def recording(begin, end, **options):
            begins.append(begin)
            if failure and len(begins) == 1:
                raise failure
            await compact_range(begin, end, **options)

        self.engine.compact_range = recording
        return begins


def body(index, size):
    return Random(index).randbytes(size)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_module, "_SAMPLE_INTERVAL_S", 0.0)
    store = Store(tmp_path)
    yield store
    store.engine.close()


@pytest.mark.parametrize("size", [LARGE, pytest.param(SMALL, marks=pytest.mark.longer)])
async def test_the_consumed_head_of_a_backlog_goes_without_rewriting_blobs(store, size):
    await store.fill(9, size)
    for log in store.logs:
        store.trim(log, 1 / 3)
    await store.reclaim()
    assert store.used_bytes() < 19.5 * MIB
    assert sum(store.rewritten_blob_bytes()) <= MIB


@pytest.mark.parametrize("is_counted", [True, pytest.param(False, marks=pytest.mark.longer)])
async def test_a_full_disk_is_freed_in_steps_that_fit(store, is_counted):
    await store.fill(12)
    store.leave_free(8 * MIB)
    store.trim(store.logs[0], 1)
    if not is_counted:
        store.forget_deletions()
    await store.reclaim()
    assert store.used_bytes() < 25.5 * MIB
    for log in store.logs[1:]:
        assert all(log.entry(n).data == body(n, LARGE) for n in range(1, log.last_index + 1))
    steps = store.rewritten_blob_bytes()
    assert max(steps) < 8 * MIB
    assert 20 * MIB < sum(steps) < 28 * MIB


@pytest.mark.longer
async def test_a_step_does_not_make_the_disk_full(store):
    await store.fill(6)
    store.leave_free(RESERVE + 3 * MIB)
    store.trim(store.logs[0], 1)
    await store.reclaim()
    assert store.used_bytes() < 13.5 * MIB
    first_step = next(filter(None, store.rewritten_blob_bytes()))
    assert first_step < 3 * MIB


@pytest.mark.longer
async def test_large_tables_on_a_full_disk_are_compacted_less_often(store):
    await store.fill(3, SMALL)
    store.reclaimer.options = ReclaimOptions(garbage_bytes_max=MIB, disk_free_bytes_min=RESERVE)
    store.leave_free(RESERVE - MIB)
    compacted = store.record_compactions()
    await store.reclaim(12)
    assert len(compacted) == 2


@pytest.mark.longer
async def test_a_deleted_group_is_compacted_alone_if_the_others_have_large_tables(store):
    await store.fill(9, SMALL)
    compacted, gone = store.record_compactions(), store.logs.pop()
    store.reclaimer.deleted(gone.group_id, gone.log_bytes)
    gone.drop(batch := store.engine.new_batch())
    store.engine.write(batch)
    store.trim(store.logs[0], 1 / 6)
    await store.reclaim(1)
    assert compacted == [keys.group_bounds(gone.group_id)[0]]
    assert store.used_bytes() < 19 * MIB


@pytest.mark.longer
async def test_thinly_spread_garbage_stays_until_the_disk_is_full(store):
    for number in range(400):
        store.engine.open_batch().put(keys.group_key(9, b"e") + bytes(number), body(number, LARGE))
        await store.engine.sync()
    for number in range(0, 400, 8):
        store.engine.open_batch().delete(keys.group_key(9, b"e") + bytes(number))
    await store.reclaim()
    assert store.engine.garbage_bytes() > 2 * MIB
    store.leave_free(RESERVE - MIB)
    await store.reclaim()
    assert store.engine.garbage_bytes() < MIB


@pytest.mark.longer
async def test_a_step_waits_for_space_that_another_task_has_reserved(store, caplog):
    await store.fill(4)
    store.trim(store.logs[0], 1)
    with store.space.claim(20 * MIB, Purpose.MOVE):
        store.leave_free(10 * MIB)
        await store.reclaim()
        assert "and lacks 11 MiB" in caplog.text
        assert store.used_bytes() > 11 * MIB
    await store.reclaim()
    assert store.used_bytes() < 9.5 * MIB


@pytest.mark.longer
async def test_rewriting_pauses_while_a_snapshot_keeps_the_old_files(store):
    await store.fill(12)
    store.leave_free(12 * MIB)
    store.trim(store.logs[0], 1)
    snapshot = store.engine.snapshot()
    await store.reclaim(5)
    assert store.engine.disk_free_bytes() > 6 * MIB
    snapshot.close()
    await poll_until(lambda: not store.engine.pinned_bytes(), 0.01)
    await store.reclaim()
    assert store.used_bytes() < 25.5 * MIB


@pytest.mark.longer
async def test_a_failed_step_is_repeated_after_a_pause(store):
    await store.fill(4)
    attempts = store.record_compactions(StorageError("a bad block"))
    for log in store.logs:
        store.trim(log, 1)
    await store.reclaim(6)
    assert len(attempts) == 1
    await store.reclaim(1)
    assert store.used_bytes() < 1.5 * MIB


@pytest.mark.longer
@pytest.mark.parametrize("is_staged", [False, True])
async def test_pages_are_live_data_until_they_are_deleted(store, is_staged):
    await store.fill(4, SMALL)
    store.logs.clear()
    store.forget_deletions()
    usage = PageUsage(staged_bytes=12 * MIB) if is_staged else PageUsage(lambda: 12 * MIB)
    store.reclaimer.follow_pages(1, usage)
    compacted = store.record_compactions()
    await store.reclaim()
    assert compacted == []
    usage.live_bytes, usage.staged_bytes = int, 0
    await store.reclaim(5)
    assert len(compacted) == 1


async def test_deleted_pages_are_compacted_when_they_are_many_or_no_more_follow(store):
    usage, compacted = PageUsage(), store.record_compactions()
    store.reclaimer.follow_pages(1, usage)
    for added, compactions in ((5_000, 0), (5_000, 0), (90_000, 1), (5_000, 1), (0, 2), (0, 2)):
        usage.deleted_pages += added
        await store.reclaim(1)
        assert len(compacted) == compactions
    usage.live_bytes, usage.deleted_pages = lambda: 1 << 30, 90_000
    await store.reclaim(1)
    assert len(compacted) == 2, "it would rewrite too much"
