"""A transaction within one shared group is one log entry, which applies entirely or not at all."""

import asyncio

import pytest

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.transactions import single_entry
from node.messaging.transactions.single_entry import SingleEntryCommits
from node.protocols.amqp import methods as m
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.shared import apply
from node.store.metadata.shared.commands import BeginMove
from quorumq import methods
from quorumq.errors import TransactionAborted
from quorumq.v1 import admin_pb2 as admin
from tests.integration.backups import pull, values
from tests.simulation.admin_harness import ask
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.coordinator.harness import COMMIT, COMMITTED, Client, ack, at_rest, records
from tests.simulation.damage import instance_keys, instance_of
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.shared.harness import (
    checkpoint,
    lead_on,
    restart_all,
    salvage,
    shared_replicas,
    until_parked,
)
from tests.tiers import tiered

longer = pytest.mark.longer


@pytest.fixture(autouse=True)
def one_group(small_limits, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)


@pytest.fixture
def racing(monkeypatch):
    """The leader misses every reason for a refusal, as it does one that is still in flight."""
    monkeypatch.setattr(single_entry, "first_refusal", lambda _commands: None)
    monkeypatch.setattr(single_entry, "is_held", lambda *_arguments: False)


async def with_jobs(cluster, *jobs, node_id=1):
    """Returns a transactional channel. The queue `in` has the jobs, and `a` and `b` are empty."""
    channel = await cluster.channel(node_id)
    for queue in "in", "a", "b":
        await channel.declare(queue)
    for job in jobs:
        channel.publish("in", job)
    assert await channel.count("in") == len(jobs)
    await channel.call(m.TxSelect())
    return channel


async def transacted(cluster):
    channel = await cluster.channel()
    await channel.call(m.TxSelect())
    return channel


async def take_job(channel, outputs="ab"):
    job = await channel.get("in")
    channel.ack(job.delivery_tag)
    for queue in outputs:
        channel.publish(queue, job.body)


async def forward(channel, outputs="ab"):
    await take_job(channel, outputs)
    await channel.call(m.TxCommit())


async def contents(cluster, node_id=1):
    """Empties the three queues, and returns what each had."""
    channel = await cluster.channel(node_id)
    found = []
    for queue in "in", "a", "b":
        found.append(b"")
        while (message := await channel.get(queue, no_ack=True)) is not None:
            found[-1] += message.body
    return found


def host_of(cluster):
    return cluster.leader(shared_replicas(cluster)[0].group_id)


def has_coordinators(cluster):
    return any(broker.catalog.transactions_topic() for broker in cluster.brokers())


async def fail_by_a_lost_lease(cluster):
    channel = await transacted(cluster)
    await take_job(channel)
    (queue,) = cluster.leader(instance_id(cluster, "in")).store.machine.queues
    leases = [{"partition": 0, "lease_id": lease_id} for lease_id, _ in queue.leases.items()]
    request = admin.ReleaseLeasesRequest(topic="in", subscription="queue", leases=leases)
    await ask(cluster, 1, methods.RELEASE_LEASES, request)
    with closes("channel", 406, "tx aborted: "):
        await channel.call(m.TxCommit())


def instance_id(cluster, name):
    return cluster.brokers()[0].catalog.topic_by_name(f"default/{name}").group_ids[0]


@pytest.mark.parametrize("outputs", [(), ("a",), ("a", "a", "b"), ("in", "b")])
@with_amqp(nodes=1)
async def test_a_commit_needs_no_coordinator(cluster, *, outputs):
    channel = await with_jobs(cluster, b"1")
    await forward(channel, outputs)
    assert not has_coordinators(cluster)
    counters = cluster.nodes[1].broker.counters
    assert (counters.transactions_committed, counters.produce_records) == (1, 1 + len(outputs))
    assert await contents(cluster) == [b"1" * outputs.count(queue) for queue in ("in", "a", "b")]


@longer
@with_amqp(nodes=1)
async def test_large_outputs_reach_parked_queues_and_survive_a_restart(cluster):
    body = bytes(100_000)
    channel = await with_jobs(cluster, body)
    await until_parked(cluster)
    await forward(channel)
    assert not has_coordinators(cluster)
    await restart_all(cluster)
    assert await contents(cluster) == [b"", body, body]


@longer
@pytest.mark.usefixtures("racing")
@with_amqp
async def test_a_lease_that_ends_before_the_entry_aborts_it_on_every_replica(cluster):
    channel = await with_jobs(cluster, b"1")
    await fail_by_a_lost_lease(cluster)
    await forward(channel)
    await restart_all(cluster)
    assert await contents(cluster) == [b"", b"1", b"1"]
    await asyncio.sleep(1)
    assert [len(one.store.aborted_entries) for one in shared_replicas(cluster)] == [1] * 3


@with_amqp(nodes=1)
async def test_concurrent_commits_do_not_overfill_a_queue(cluster):
    channel = await with_jobs(cluster, b"1", b"2", b"3")
    await channel.declare("full", {"x-max-length": 2, "x-overflow": "reject-publish"})
    workers = [await transacted(cluster) for _ in range(3)]
    for worker in workers:
        await take_job(worker, ("a", "full"))
    commits = (worker.call(m.TxCommit()) for worker in workers)
    results = await asyncio.gather(*commits, return_exceptions=True)
    assert ["tx aborted" in str(result) for result in results].count(True) == 1
    await asyncio.sleep(1)
    assert await channel.count("full") == 2
    assert list(map(len, await contents(cluster))) == [1, 2, 0]


@pytest.mark.parametrize("delay_ms", tiered([2, 4, 0, 1, 3, 5, 6, 8, 10], longer=2))
@pytest.mark.parametrize("consumes", [False, True])
@with_amqp
async def test_a_commit_outlives_its_leader_and_takes_effect_once(cluster, *, delay_ms, consumes):
    channel = await with_jobs(cluster, b"1", b"2")
    await lead_on(cluster, host_of(cluster).group_id, 2)
    await forward(channel)
    if consumes:
        await take_job(channel)
    else:
        for queue in "ab":
            channel.publish(queue, b"2")
    channel.send(m.TxCommit())
    await asyncio.sleep(delay_ms / 1000)
    await cluster.nodes[2].crash()
    await channel.reply()
    assert await contents(cluster, 3) == [b"" if consumes else b"2", b"12", b"12"]


@pytest.mark.usefixtures("racing")
@pytest.mark.parametrize("arrival", ["early", "late"])
@pytest.mark.parametrize("outputs", ["aa", "ab"])
@with_amqp(nodes=1)
async def test_an_attempt_without_an_answer_is_stored_once(
    cluster, *, arrival, outputs, monkeypatch
):
    commit = SingleEntryCommits.commit
    attempts = []

    async def lose_answer(commits, ref, work, deadline):
        attempts.append((commits, ref, work))
        if arrival == "early":
            assert await commit(commits, ref, work, deadline)
        raise RequestRefused("OUTCOME_UNKNOWN", "the connection broke")

    channel = await with_jobs(cluster)
    monkeypatch.setattr(SingleEntryCommits, "commit", lose_answer)
    for queue in outputs:
        channel.publish(queue, b"1")
    await channel.call(m.TxCommit())
    assert has_coordinators(cluster) == (arrival == "late")
    (attempt,) = attempts
    await commit(*attempt, Deadline(5))
    assert await contents(cluster) == [b"1" * outputs.count(queue) for queue in ("in", "a", "b")]


@pytest.mark.exhaustive
@longer
@pytest.mark.parametrize("moved", ["in", "a"])
@with_amqp
async def test_commits_continue_while_a_queue_moves_out(cluster, *, moved):
    jobs = [b"%d," % number for number in range(30)]
    channel = await with_jobs(cluster, *jobs)
    await channel.call(m.BasicQos(prefetch_count=1))
    await channel.consume("in")
    broker = cluster.nodes[1].broker
    move = BeginMove(topic_id=broker.catalog.topic_by_name(f"default/{moved}").topic_id)
    for number in range(len(jobs)):
        (job,) = await channel.take()
        if number == 5:
            moving = asyncio.ensure_future(broker.controller.propose(move))
        channel.ack(job.delivery_tag)
        for queue in "ab":
            channel.publish(queue, job.body)
        await channel.call(m.TxCommit())
    await moving
    assert not broker.catalog.topic_by_name(f"default/{moved}").is_shared
    await channel.close()
    assert await contents(cluster) == [b"", b"".join(jobs), b"".join(jobs)]


@longer
@pytest.mark.usefixtures("racing")
@pytest.mark.parametrize("damage", ["elsewhere", "state of the output"])
@with_amqp(nodes=1, checkpoint_entries_max=1_000)
async def test_a_salvage_skips_the_entries_that_were_aborted(cluster, *, damage, monkeypatch):
    monkeypatch.setattr("node.store.replica.instance_cache.LOADS_PER_CHECKPOINT", 1_000)
    channel = await with_jobs(cluster, b"1", b"2", b"3")
    await channel.declare("other")
    await forward(channel)
    await fail_by_a_lost_lease(cluster)
    await checkpoint(cluster, keeps_log=True)
    await forward(channel)
    await fail_by_a_lost_lease(cluster)
    await forward(channel)
    assert len(host_of(cluster).store.aborted_entries) == 2
    head, *_ = instance_keys(cluster.nodes[1], "other" if damage == "elsewhere" else "a")
    await salvage(cluster, lost=[head])
    assert await contents(cluster) == [b"", b"123", b"123"]


# --- the native API, backups and mirrors ----------------------------------------------------------


@with_amqp(nodes=1)
async def test_a_native_step_delegates_its_commit_and_recognizes_a_repeat(cluster):
    await with_jobs(cluster, b"1")
    client = Client(cluster)
    (receipt,) = (await client.pull("in", "queue")).values()
    host, _ = instance_of(cluster.nodes[1].broker, "in")
    fields = {"acks": [ack(receipt)], "end": COMMIT}
    await client.run(records("b", b"warm"), records("a", b"warm"), session="other", end=COMMIT)
    await asyncio.sleep(0.3)
    before = host.raft.last_index
    for _ in range(2):
        assert await client.run(records("a", b"1"), **fields) == COMMITTED
    await at_rest(cluster)
    assert host.raft.last_index == before + 1
    assert await contents(cluster) == [b"", b"warm1", b"warm"]


async def native_jobs(client, *jobs):
    for queue in "in", "a":
        await client.routing.declare_queue(queue, placement="shared")
    for job in jobs:
        await client.routing.publish("", job, routing_key="in")


async def forward_natively(client, job=None):
    (job,) = [job] if job else await pull(client, "in", "queue", 1)
    async with client.transaction() as tx:
        tx.ack(job)
        tx.publish("", job.record.value, routing_key="a")


@pytest.mark.exhaustive
@longer
@pytest.mark.parametrize("is_racing", [False, True])
@with_backups
async def test_a_backup_under_commits_has_each_job_in_one_queue(scene, *, is_racing, request):
    if is_racing:
        request.getfixturevalue("racing")
    jobs = [b"%d" % number for number in range(100)]
    await native_jobs(scene.client, *jobs)
    commits = []

    async def commit_meanwhile(_request):
        if not commits or commits[-1].done():
            commits.append(asyncio.ensure_future(forward_natively(scene.client)))
        await asyncio.wait(commits, timeout=0.2)

    await scene.create(commit_meanwhile)
    await asyncio.gather(*commits)
    assert bool(host_of(scene.cluster).store.aborted_entries) == is_racing
    async with scene.restored() as restored:
        done = await values(restored, "a")
        assert done
        assert sorted(done + await drain(restored, "in")) == sorted(jobs)


@longer
@pytest.mark.usefixtures("racing")
@pytest.mark.parametrize("knows_mirror", [True, False])
@two_sites(nodes=1)
async def test_a_standby_has_only_the_committed_outputs(
    source, standby, *, knows_mirror, monkeypatch
):
    client = source.client
    await native_jobs(client, b"1", b"2")
    await forward_natively(client)
    await standby.mirror()
    await standby.caught_up()
    with monkeypatch.context() as patch:
        if not knows_mirror:  # A leader's catalog may be behind.
            patch.setattr(MirrorTables, "is_mirrored", False)
        (job,) = await pull(client, "in", "queue", 1)
        await client.settle([job.receipt], "release")
        with pytest.raises(TransactionAborted):
            await forward_natively(client, job)
        await forward_natively(client)
    assert len(host_of(source.cluster).store.aborted_entries) == (not knows_mirror)
    await standby.promote()
    assert [await standby.drain(queue) for queue in ("in", "a")] == [[], [b"1", b"2"]]
