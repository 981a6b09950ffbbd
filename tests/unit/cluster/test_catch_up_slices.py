"""Whoever reads a long log lets the event loop go on: all else on the node waits for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import nullcontext
from pathlib import Path
from random import Random
from typing import cast

import pytest

from cluster.catch_ups import CatchUps
from cluster.deferred import DeferredProposals
from cluster.group import Group
from cluster.interfaces import CatchUpChunk, CatchUpRequest, CheckpointMeta, Transport
from cluster.raft.configuration import Configuration
from cluster.raft.messages import InstallSnapshot
from cluster.raft.state import RaftOptions
from cluster.snapshot import CatchUpFetcher, CatchUpServer
from cluster.space import Claim, Purpose
from cluster.tasks import TaskGroup
from cluster.transfers import Transfers
from node.partition.commands import Append
from node.partition.machine import PartitionMachine
from node.partition.redis_streams.idempotence import IdempotenceWindow, Remembered
from node.store.replica.store import PartitionStore
from node.store.storage.raft_log import RaftLog
from node.store.storage.tail_cache import TailBudget
from tests.unit.store.replica.harness import GROUP, Node

ENTRIES = 20_000


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path)
    made.lead()
    stamp = made.store.stamp()
    made.write(*[Append(stamp, b"x" * 100, 1) for _ in range(ENTRIES)])
    yield made
    made.engine.close()


async def turns_during(work: Awaitable[object]) -> int:
    """How often another task got its turn until it was done."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    counting = asyncio.ensure_future(count())
    await work
    counting.cancel()
    return turns


@pytest.mark.longer
async def test_a_long_log_is_opened_in_steps(node: Node) -> None:
    async def open_it() -> None:
        log = await RaftLog.open(node.engine, GROUP, TailBudget())
        assert log.last_index == ENTRIES
        assert log.entries(1, ENTRIES, 1 << 30) == node.log.entries(1, ENTRIES, 1 << 30)

    assert await turns_during(open_it()) > 20


@pytest.mark.longer
async def test_what_a_broken_catch_up_left_is_not_read_again(node: Node) -> None:
    """It may be most of a partition, and all other replicas of the node are opened after it."""
    staging = RaftLog(node.engine, GROUP + 1, TailBudget())
    batch = node.engine.new_batch()
    staging.stage(batch, node.log.entries(1, ENTRIES, 1 << 30))
    node.engine.write(batch)

    async def open_it() -> None:
        log = await RaftLog.open(node.engine, GROUP + 1, TailBudget())
        assert log.staged_index == ENTRIES
        batch = node.engine.new_batch()
        log.switch(batch, CheckpointMeta(ENTRIES, 1, Configuration.of([1]), 1), 0)
        assert log.log_bytes == node.log.log_bytes

    assert await turns_during(open_it()) <= 1


def group_on(node: Node, replica_id: int, founding: Configuration | None = None) -> Group:
    return Group(
        group_id=GROUP,
        replica_id=replica_id,
        engine=node.engine,
        log=node.log,
        snapshots=node.checkpoints,
        machine=node.store,
        founding=founding,
        options=RaftOptions(),
        random=Random(1),
        is_away=lambda _replica: False,
        wanted=lambda _group: None,
        deferred=DeferredProposals(),
    )


async def served_by(node: Node, served: list[CatchUpChunk], *, chunk_bytes: int) -> None:
    async def repair(_group: Group, *_where: object) -> bool:
        return False

    server = CatchUpServer(
        node.engine,
        served_max=1,
        chunk_bytes=chunk_bytes,
        repair=repair,
        repair_pages=repair,
        renew=lambda _group: None,
    )
    request = CatchUpRequest(GROUP, 1, 2, applied_index=0, staged_index=0)
    group = group_on(node, 1, Configuration.of([1]))
    served.extend([chunk async for chunk in server.serve(group, request)])


@pytest.mark.longer
async def test_a_catch_up_is_read_in_slices(node: Node) -> None:
    node.checkpoint()
    served: list[CatchUpChunk] = []
    assert await turns_during(served_by(node, served, chunk_bytes=1 << 30)) > 5
    assert sum(len(chunk.entries) for chunk in served) == ENTRIES


@pytest.mark.longer
async def test_a_catch_up_has_no_entries_beyond_its_checkpoint(node: Node) -> None:
    """The receiver would delete them, and be sent them again as ordinary appends."""
    node.checkpoint()
    node.write(*[Append(node.store.stamp(), b"x" * 100, 1) for _ in range(100)])
    served: list[CatchUpChunk] = []
    await served_by(node, served, chunk_bytes=64 << 10)
    assert served[-1].done
    assert max(entry.index for chunk in served for entry in chunk.entries) == ENTRIES


class Arrived:
    """Chunks of a catch-up that are all there. `taken`: how many the receiver asked for."""

    def __init__(self, chunks: list[CatchUpChunk]) -> None:
        self.chunks = chunks
        self.taken = 0
        self.at_half = lambda: None

    async def fetch_catch_up(
        self, _node_id: int, _request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        for chunk in self.chunks:
            self.taken += 1
            if self.taken == len(self.chunks) // 2:
                self.at_half()
            yield chunk


def receiving(path: Path) -> Group:
    """A replica that was told to fetch a checkpoint."""
    path.mkdir()
    group = group_on(Node(path), 2)
    group.step(InstallSnapshot(1, 2, 1, snapshot_index=ENTRIES, snapshot_term=1))
    return group


def fetch(group: Group, arrived: Arrived, tasks: TaskGroup, installed: asyncio.Event) -> None:
    CatchUpFetcher(
        group.engine,
        cast("Transport", arrived),
        tasks,
        CatchUps(Transfers(), {}),
        fetched_max=1,
        has_room=lambda _group_id: True,
        claim=lambda _group_id, size: nullcontext(Claim(Purpose.CATCH_UP, size)),
        checkpoint=lambda _group, _freezing: asyncio.sleep(0),
        node_of=lambda _replica_id: 1,
        verify=lambda _group, _sender: asyncio.sleep(0),
        installed=lambda _group: installed.set(),
        failed=lambda _group, error: pytest.fail(repr(error)),
    ).fetch(group)


@pytest.mark.longer
async def test_a_catch_up_whose_chunks_are_all_there_is_stored_one_in_a_turn(
    node: Node, tmp_path: Path
) -> None:
    node.checkpoint()
    arrived = Arrived([])
    await served_by(node, arrived.chunks, chunk_bytes=64 << 10)
    installed = asyncio.Event()
    async with TaskGroup("test") as tasks:
        fetch(receiving(tmp_path / "receiver"), arrived, tasks, installed)
        assert await turns_during(installed.wait()) >= len(arrived.chunks) - 2 > 20


@pytest.mark.longer
async def test_a_catch_up_ends_when_it_is_not_needed_any_more(node: Node, tmp_path: Path) -> None:
    """Another leader had all that was missing. The rest may be hours of work, and meanwhile neither
    replica lets go of its log."""
    node.checkpoint()
    arrived = Arrived([])
    await served_by(node, arrived.chunks, chunk_bytes=64 << 10)
    group = receiving(tmp_path / "receiver")
    arrived.at_half = lambda: setattr(group.core, "install", None)
    async with TaskGroup("test") as tasks:
        fetch(group, arrived, tasks, asyncio.Event())
    assert arrived.taken == len(arrived.chunks) // 2
    assert not group.checkpointing


@pytest.mark.parametrize("is_needed", [False, True])
async def test_a_checkpoint_is_loaded_in_steps_and_installed_only_if_still_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_needed: bool
) -> None:
    group, source = receiving(tmp_path / "receiver"), PartitionMachine()
    for n in range(500):
        source.idempotence.remember(b"%016d" % n * 2, Remembered(n, 0))
    segments = [(name, data) for name, data in source.freeze().changed_segments() if data]
    meta = CheckpointMeta(ENTRIES, 1, Configuration.of([1, 2]), ENTRIES + 1)
    arrived = Arrived([CatchUpChunk(meta=meta, segments=segments), CatchUpChunk(done=True)])
    store, loaded = cast("PartitionStore", group.machine), asyncio.Queue[bytes]()
    monkeypatch.setattr(
        IdempotenceWindow, "restore", lambda _, name, _data: loaded.put_nowait(name)
    )
    async with asyncio.timeout(60), TaskGroup("test") as tasks:
        fetch(group, arrived, tasks, asyncio.Event())
        await loaded.get()
        assert loaded.qsize() < 100
        assert store.machine.applied_index == 0
        if not is_needed:
            group.core.install = None
    assert (loaded.qsize() == 500) == is_needed
    assert store.machine.applied_index == group.checkpoint_index == (ENTRIES if is_needed else 0)
