"""Syncs of the durable mark delay the next flush, so they must take little of a disk's time."""

import asyncio
from types import SimpleNamespace

import pytest

from node.store.storage import durability
from node.store.storage.durability import DurableMark, Flusher


@pytest.mark.parametrize(("flush_s", "mark_syncs"), [(1 / 16, 2), (2.0, 3)])
def test_the_mark_is_synced_each_second_or_after_ten_slow_flushes(
    tmp_path, monkeypatch, flush_s, mark_syncs
):
    operations = []
    clock = SimpleNamespace(monotonic=lambda: 1_000 + flush_s * len(operations))
    monkeypatch.setattr(durability, "time", clock)

    def attempt(operation, name):
        operations.append(name)
        operation()

    async def flush_often():
        for number in range(1, 26):
            await flusher.sync(number)

    mark = DurableMark.create(tmp_path / "mark")
    flusher = Flusher(lambda: None, mark, attempt)
    asyncio.run(flush_often())
    flusher.close()
    mark.close()
    assert operations.count("sync of the durable mark") == mark_syncs
    assert DurableMark.read(tmp_path / "mark") == 25
