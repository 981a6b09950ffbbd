"""How proposals and reads end, whoever leads meanwhile (rule R18)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from random import Random

import pytest

from cluster.catch_ups import CatchUps
from cluster.errors import ProposalLost, ProposalOutcomeUnknown
from cluster.interfaces import CatchUpChunk, CatchUpRequest
from cluster.raft.errors import NotLeader, RaftRefused
from cluster.raft.messages import InstallSnapshot
from cluster.snapshot import CatchUpFetcher
from cluster.space import Claim, Purpose
from cluster.tasks import TaskGroup
from cluster.transfers import Transfers
from cluster.turn import TurnBatch
from tests.tiers import tiered
from tests.unit.group_harness import GroupHarness


async def test_proposals_of_an_older_term_end_also_at_a_leader() -> None:
    """It led, was overwritten by a leader whose log was shorter, and leads again before anything of
    that was committed: fewer entries follow than were lost."""
    harness = GroupHarness(Random(1))
    harness.elect(1)
    harness.settle()
    harness.cut = {1}
    lost = [harness.groups[1].propose(b"%d" % number) for number in range(4)]
    harness.settle(1)
    harness.elect(2)
    harness.cut = {3}
    harness.turn(2)
    harness.deliver()
    harness.turn(1)  # now it has the no-op of 2 in the place of its first proposal, not committed
    harness.cut = {2}
    harness.elect(1)
    harness.settle()
    assert harness.groups[1].is_leader
    assert [type(future.exception()) for future in lost if future.done()] == [ProposalLost] * 4
    kept = harness.groups[1].propose(b"kept")
    harness.settle()
    assert await asyncio.wait_for(kept, 0) == b"kept"
    assert harness.machines[1].commands == [b"kept"]


@pytest.mark.longer
@pytest.mark.parametrize("first_seed", tiered(range(0, 80, 20), longer=1))
async def test_every_proposal_ends_as_the_log_says(first_seed: int) -> None:
    """Through any number of changes of leadership, truncations and checkpoints: none waits for
    ever, and each end is true."""
    for seed in range(first_seed, first_seed + 20):
        await play(GroupHarness(Random(seed)), stops=seed % 4 == 0)


async def play(harness: GroupHarness, *, stops: bool) -> None:
    random = harness.random
    proposed: dict[bytes, asyncio.Future[object]] = {}
    for _ in range(150):
        dice = random.random()
        if dice < 0.1:
            harness.cut = {random.choice([1, 2, 3])}
        elif dice < 0.15:
            harness.cut = set()
        elif dice < 0.25:
            harness.campaign(random.choice([1, 2, 3]))
        elif dice < 0.28:
            harness.checkpoint(random.choice([1, 2, 3]))
        else:
            for group in harness.groups.values():
                try:
                    command = b"%d" % len(proposed)
                    proposed[command] = group.propose(command)
                except RaftRefused:
                    pass
        harness.tick()
        harness.turn(random.choice([1, 2, 3]))
        if random.random() < 0.7:
            harness.settle(1)
    stopped = random.choice([1, 2, 3]) if stops else 0
    if stopped:
        harness.groups[stopped].stop(AssertionError("a bug"))
    harness.cut = set()
    for _ in range(60):
        harness.tick()
        harness.settle(2)
    leader = next(group for group in harness.groups.values() if group.is_leader)
    log = harness.machines[leader.replica_id].commands
    assert len(set(log)) == len(log)
    for command, future in proposed.items():
        assert future.done(), f"{command!r} has no end"
        error = future.exception()
        if error is None:
            assert future.result() == command
            assert command in log
        elif isinstance(error, ProposalLost):
            assert command not in log
        else:
            assert isinstance(error, ProposalOutcomeUnknown)


async def test_reads_end_with_the_replica_wherever_they_wait() -> None:
    harness = GroupHarness(Random(1))
    harness.elect(1)
    harness.settle()
    harness.cut = {1}
    group = harness.groups[1]
    reads = [asyncio.ensure_future(group.read_index())]
    await asyncio.sleep(0)
    harness.turn(1)  # a round of heartbeats is on its way for the first, and none for the second
    reads.append(asyncio.ensure_future(group.read_index()))
    await asyncio.sleep(0)
    group.stop(AssertionError("a bug"))
    reads.append(asyncio.ensure_future(group.read_index()))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert [type(read.exception()) for read in reads if read.done()] == [NotLeader] * 3


class SilentSender:
    """Takes the order for a catch-up, and sends nothing."""

    def __init__(self) -> None:
        self.asked_by: list[int] = []

    async def fetch_catch_up(
        self, node_id: int, request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        self.asked_by.append(request.to_replica)
        await asyncio.Event().wait()
        yield CatchUpChunk()


async def test_a_replica_need_not_wait_for_the_catch_up_of_the_one_it_replaces() -> None:
    harness, sender = GroupHarness(Random(1)), SilentSender()
    async with TaskGroup("catch-ups") as tasks:
        fetcher = CatchUpFetcher(
            harness.groups[1].engine,
            sender,  # type: ignore[arg-type]
            tasks,
            CatchUps(Transfers(), harness.groups),
            fetched_max=2,
            has_room=lambda _group_id: True,
            claim=lambda _group_id, size: nullcontext(Claim(Purpose.CATCH_UP, size)),
            checkpoint=lambda _group, _freezing: asyncio.sleep(0),
            node_of=lambda replica_id: replica_id,
            verify=lambda _group, _sender: asyncio.sleep(0),
            installed=lambda _group: None,
            failed=lambda _group, _error: None,
        )
        for replica_id in (1, 2):  # of one group, one after the other on this node
            group = harness.groups[replica_id]
            group.core.install = InstallSnapshot(
                sender=3, to=replica_id, term=1, snapshot_index=5, snapshot_term=1
            )
            for _ in range(2):
                fetcher.fetch(group)
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            group.stop(ConnectionError("the replica was removed"))
        tasks.cancel()
    assert sender.asked_by == [1, 2]


async def test_a_vote_is_stored_at_once_and_the_commit_index_once_per_tick() -> None:
    harness = GroupHarness(Random(1))
    harness.elect(1)
    harness.settle()
    follower = harness.groups[3]
    for commit_index in (1, 2, 3):
        follower.tick()
        assert follower.log.hard_state.commit_index == commit_index - 1
        harness.groups[1].propose(b"x")
        harness.settle()
        assert follower.log.hard_state.commit_index == commit_index - 1
    harness.cut = {1}
    harness.elect(2)
    assert follower.log.hard_state[:2] == (harness.groups[2].term, 2)
    follower.tick()  # The hint of the former term must not replace the vote.
    assert follower.log.hard_state[:2] == (harness.groups[2].term, 2)


async def test_a_turn_keeps_the_order_of_writes_and_drops_those_of_a_stopped_group() -> None:
    running, stopped, _ = GroupHarness(Random(1)).groups.values()
    turn = TurnBatch()
    for key in (b"~a", b"~b", b"~c", b"~d"):
        turn.put(key, b"old")
    turn.delete_range(b"~a", b"~c")
    turn.put(b"~b", b"new")
    turn.put(b"~c", b"new")
    turn.delete(b"~c")
    turn.assign_to(running)
    turn.delete(b"~d")
    turn.put(b"~e", b"new")
    turn.assign_to(stopped)
    stopped.stop(ValueError("a bug"))
    turn.move_to(running.engine.open_batch())
    assert list(running.engine.scan(b"~", b"~~")) == [(b"~b", b"new"), (b"~d", b"old")]
