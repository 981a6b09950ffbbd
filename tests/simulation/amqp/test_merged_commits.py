"""Concurrent commits of one node share a transaction, but each keeps its own outcome."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.messaging.transactions.merging import MergedWork, shape_of
from node.messaging.transactions.steps import StepRunner
from node.messaging.transactions.work import StepWork
from node.partition.queues.update import QueueAcks
from node.protocols.amqp import methods as m
from node.store.metadata.shared import apply
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.entries.harness import group_of
from tests.simulation.shared.harness import lead_on
from tests.tiers import tiered

longer = pytest.mark.longer

_JOBS = [b"0", b"1", b"2", b"3"]


@pytest.fixture(params=[1, 2], ids=["one group", "two groups"])
def groups(request, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", request.param)
    return request.param


@pytest.fixture
def merges(monkeypatch):
    """Lists the number of members of each merged transaction."""
    sizes = []
    build = MergedWork.build

    def counted(merged, random):
        sizes.append(len(merged.members))
        return build(merged, random)

    monkeypatch.setattr(MergedWork, "build", counted)
    return sizes


async def _workers(cluster, *, out_arguments=None, padding=b""):
    """Returns a channel for each job, whose open transaction moves that job from `in` to `out`."""
    channel = await cluster.channel()
    await channel.declare("in")
    await channel.declare("out", out_arguments)
    workers = []
    for job in _JOBS:
        channel.publish("in", job)
        assert await channel.count("in") == 1
        worker = await cluster.channel()
        await worker.call(m.TxSelect())
        worker.ack((await worker.get("in")).delivery_tag)
        worker.publish("out", job + padding)
        workers.append(worker)
    await asyncio.sleep(0.1)
    return workers


async def _commit(worker):
    """Returns the text of the error, which is empty after a commit."""
    try:
        await worker.call(m.TxCommit())
    except ClosedByServer as closed:
        return closed.text
    return ""


def _commit_all(workers):
    return asyncio.gather(*map(_commit, workers))


async def _contents(cluster):
    """Empties both queues, and returns the jobs that each had."""
    await asyncio.sleep(1)  # The deliveries of a closed channel return.
    channel = await cluster.channel()
    found = [[], []]
    for queue, jobs in zip(("in", "out"), found, strict=True):
        while (message := await channel.get(queue, no_ack=True)) is not None:
            jobs.append(message.body[:1])
    return [sorted(jobs) for jobs in found]


def _leader(cluster, queue):
    return cluster.leader(group_of(cluster, queue))


@with_amqp(nodes=1)
async def test_concurrent_commits_cost_the_entries_of_one(cluster, *, groups):
    workers = await _workers(cluster)
    before = _leader(cluster, "out").group.last_index
    assert await _commit_all(workers) == [""] * 4
    assert _leader(cluster, "out").group.last_index - before == groups  # An end is an entry too.
    counters = cluster.nodes[1].broker.counters
    assert (counters.transactions_begun, counters.transactions_committed) == (4, 4)
    assert await _contents(cluster) == [[], _JOBS]


@longer
@pytest.mark.usefixtures("groups")
@pytest.mark.parametrize("loser", [0, 2])
@with_amqp(nodes=1)
async def test_a_lost_lease_aborts_only_its_own_transaction(cluster, *, loser, merges):
    workers = await _workers(cluster)
    (queue,) = _leader(cluster, "in").store.machine.queues
    lease = {"partition": 0, "lease_id": sorted(queue.leases)[loser]}
    request = admin.ReleaseLeasesRequest(topic="in", subscription="queue", leases=[lease])
    await ask(cluster, 1, methods.RELEASE_LEASES, request)
    errors = await _commit_all(workers)
    assert merges == [4]
    assert f"tx aborted: the lease of offset {loser} has ended" in errors.pop(loser)
    assert errors == [""] * 3
    assert await _contents(cluster) == [[_JOBS[loser]], _JOBS[:loser] + _JOBS[loser + 1 :]]


@longer
@pytest.mark.usefixtures("groups")
@with_amqp(nodes=1)
async def test_a_limit_aborts_only_the_transactions_beyond_it(cluster, *, merges):
    limit = {"x-max-length": 3, "x-overflow": "reject-publish"}
    errors = await _commit_all(await _workers(cluster, out_arguments=limit))
    assert merges == [4]
    ((aborted, error),) = (one for one in zip(_JOBS, errors, strict=True) if one[1])
    assert "tx aborted" in error
    assert "lease" not in error
    assert await _contents(cluster) == [[aborted], [job for job in _JOBS if job != aborted]]


@longer
@pytest.mark.usefixtures("groups")
@with_amqp(nodes=1)
async def test_a_merged_transaction_holds_no_more_than_a_batch(cluster, *, merges):
    assert await _commit_all(await _workers(cluster, padding=bytes(400_000))) == [""] * 4
    assert merges == [2, 2]
    assert await _contents(cluster) == [[], _JOBS]


@longer
@pytest.mark.usefixtures("groups")
@with_amqp(nodes=1)
async def test_the_others_commit_if_the_first_client_leaves(cluster, *, merges):
    first, *others = await _workers(cluster)
    first.send(m.TxCommit())
    commits = _commit_all(others)
    await cluster.until(lambda: merges, "merge")
    first.client.drop()
    assert await commits == [""] * 3
    assert await _contents(cluster) in ([[], _JOBS], [_JOBS[:1], _JOBS[1:]])


@longer
@pytest.mark.parametrize("groups", [2], indirect=True)
@with_amqp(nodes=1)
async def test_members_do_not_repeat_a_commit_of_unknown_outcome(
    cluster, *, groups, merges, monkeypatch
):
    attempt = StepRunner.attempt

    async def lose_answer(*arguments, **options):
        await attempt(*arguments, **options)
        raise RequestRefused("OUTCOME_UNKNOWN", "the connection broke", retriable=False)

    workers = await _workers(cluster)
    monkeypatch.setattr(StepRunner, "attempt", lose_answer)
    errors = await _commit_all(workers)
    assert merges == [4]
    assert all("tx outcome unknown" in error for error in errors)
    assert await _contents(cluster) == [[], _JOBS]


@longer
@pytest.mark.usefixtures("groups")
@pytest.mark.parametrize("delay_ms", tiered([4, 12, 0, 2, 8, 16, 24], longer=2))
@pytest.mark.parametrize("failing", ["in", "out"])
@with_amqp
async def test_a_merged_commit_outlives_a_leader(cluster, *, failing, delay_ms, merges):
    workers = await _workers(cluster)
    assert await _commit(workers.pop()) == ""  # This creates the coordinators, if it needs them.
    await lead_on(cluster, _leader(cluster, failing).raft.group_id, 2)
    await asyncio.sleep(1)
    commits = _commit_all(workers)
    await asyncio.sleep(delay_ms / 1000)
    await cluster.nodes[2].crash()
    assert await commits == [""] * 3
    assert merges == [3]
    assert await _contents(cluster) == [[], _JOBS]


def _acknowledging(*ranges):
    work = StepWork(random=None)
    work.of(1).acks.append(QueueAcks("s", acknowledged=ranges))
    return work


def test_two_acknowledgements_of_one_record_are_not_merged():
    merged = MergedWork(_acknowledging(7, 10, 3))
    assert not merged.add(_acknowledging(7, 12, 1))
    assert merged.add(_acknowledging(7, 13, 1))
    assert not merged.add(_acknowledging(8, 13, 1))


def test_inputs_in_two_partitions_are_not_merged():
    work = _acknowledging(7, 10, 1)
    assert shape_of(work) is not None
    work.of(2).acks.append(QueueAcks("s", acknowledged=(7, 10, 1)))
    assert shape_of(work) is None
