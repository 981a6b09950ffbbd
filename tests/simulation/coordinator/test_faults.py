"""Checks that native transactions stay whole despite failures and late or repeated requests."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from unittest.mock import patch

import pytest

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.messaging.transactions.steps import StepRunner
from quorumq.v1 import transactions_pb2 as pb
from tests.simulation.api.adapters import with_api
from tests.simulation.coordinator.harness import (
    ABORT,
    COMMIT,
    COMMITTED,
    Client,
    aborted,
    at_rest,
    coordinator_of,
    leading_node,
    machines,
    records,
    step,
)
from tests.tiers import tiered

COMMITS = (pb.TRANSACTION_STATE_COMMITTED, pb.TRANSACTION_STATE_COMMITTING)


async def insist(cluster, request, node_id=None):
    """Repeats a step as a client does. Returns the state, or None if the transaction aborted."""
    while True:
        live = [node.node_id for node in cluster.nodes.values() if node.is_up]
        node_id = node_id if node_id in live else cluster.random.choice(live)
        try:
            return (await Client(cluster, node_id).send(request)).state
        except RequestRefused as refused:
            if refused.reason == "TRANSACTION_ABORTED":
                return None
            if refused.error.outcome_known and not refused.error.retriable:
                raise
        node_id = None
        await asyncio.sleep(0.05)


def group_of(cluster, topic):
    return cluster.brokers()[0].catalog.topic_by_name(f"default/{topic}").group_ids[0]


@pytest.mark.parametrize("topics", ["ab", "a"])
@pytest.mark.parametrize("victim", ["coordinator", "participant", "server"])
@pytest.mark.exhaustive
@with_api
async def test_a_failover_at_every_moment_leaves_a_transaction_whole(cluster, *, victim, topics):
    client = Client(cluster)
    await client.topics(*topics)
    await client.run(*(records(name, b"0") for name in topics), end=COMMIT)
    expected, outcomes = [b"0"], Counter()
    for number in range(2, 50):
        value = b"%d" % number
        request = step(*(records(name, value) for name in topics), number=number, end=COMMIT)
        is_participant = victim == "participant"
        group_id = group_of(cluster, "a") if is_participant else coordinator_of(cluster, "~~s")
        # The balancer may be returning the leadership to the restarted node.
        await cluster.until(partial(cluster.leader, group_id), "leader")
        node = leading_node(cluster, group_id)
        other = cluster.nodes[node.node_id % 3 + 1]
        running = asyncio.ensure_future(insist(cluster, request, other.node_id))
        await asyncio.sleep((number - 2) * 0.0004)
        node = other if victim == "server" else node
        await node.crash()
        is_committed = await running in COMMITS
        outcomes[is_committed] += 1
        expected += [value] * is_committed
        node.start()
        await asyncio.sleep(3)
        await at_rest(cluster)
    for name in topics:
        assert await client.values(name) == expected
    assert outcomes[True]
    assert outcomes[False] or victim != "server"


@pytest.mark.parametrize("seed", tiered(range(40), quick=0, longer=1))
@with_api
async def test_transactions_stay_whole_under_random_faults(cluster, *, seed):
    random, outcomes, copies = cluster.random, {}, []
    await Client(cluster).topics("a", "b", partitions=2)
    faults = cluster.network.faults
    faults.call_loss, faults.duplicate, faults.reorder = 0.05, 0.02, 0.02

    async def send_late(request):
        await asyncio.sleep(random.choice([0, 0.002, 0.02, 1, 5]))
        live = [node.node_id for node in cluster.nodes.values() if node.is_up]
        with suppress(RequestRefused):
            await Client(cluster, random.choice(live)).send(request)

    async def work(session):
        for number in range(1, 16):
            name, steps = f"{session}-{number}", random.choice([1, 1, 2, 3])
            topics, ends = random.choice(["a", "ab"]), random.choice([COMMIT] * 3 + [ABORT])
            written = []
            for at in range(steps):
                value = f"{name}-{at}".encode()
                written += [(topic, value) for topic in topics]
                request = step(
                    *(records(topic, value, keyed=True) for topic in topics),
                    session=session,
                    number=number,
                    step=at,
                    end=ends if at == steps - 1 else None,
                )
                copies.append(asyncio.ensure_future(send_late(request)))
                if (state := await insist(cluster, request)) is None:
                    break
            outcomes[name] = written if state in COMMITS else []
            await asyncio.sleep(random.uniform(0, 0.4))

    workers = asyncio.gather(*map(work, "xyz"))
    while not workers.done():
        await asyncio.sleep(random.uniform(0.1, 1))
        node = cluster.nodes[random.randint(1, 3)]
        if random.random() < 0.5:
            await (node.crash() if random.random() < 0.7 else node.stop())
            await asyncio.sleep(random.uniform(0, 2))
            node.start()
        else:
            cluster.network.isolate(node.node_id, cluster.nodes)
            await asyncio.sleep(random.uniform(0, 4))
            cluster.network.heal()
    await workers
    await asyncio.gather(*copies)
    faults.call_loss = 0
    await at_rest(cluster)
    stored = [(t, value) for t in "ab" for value in await Client(cluster).values(t)]
    assert sorted(stored) == sorted(one for written in outcomes.values() for one in written)
    assert stored


@pytest.mark.longer
@with_api
async def test_the_death_of_a_node_aborts_its_step_long_before_the_timeout(cluster):
    await Client(cluster).topics("a", "b")
    await Client(cluster).run(records("a", b"kept"), end=COMMIT)
    coordinator = leading_node(cluster, coordinator_of(cluster, "~~s"))
    server = cluster.nodes[coordinator.node_id % 3 + 1]
    request = step(records("a", b"1"), records("b", b"1"), number=2, timeout_ms=600_000, end=COMMIT)
    running = asyncio.ensure_future(Client(cluster, server.node_id).send(request))
    while not any(machine.transactions.open for machine in machines(cluster)):  # noqa: ASYNC110
        await asyncio.sleep(0.0001)
    await server.crash()
    await asyncio.gather(running, return_exceptions=True)
    await at_rest(cluster)
    client = Client(cluster, coordinator.node_id)
    with aborted("NO_LEADER", "step 0 was interrupted"):
        await client.send(request)
    assert await client.values("a") == [b"kept"]


@with_api(nodes=1)
async def test_a_step_continues_after_its_deadline_and_its_state_survives_a_restart(cluster):
    client = Client(cluster)
    await client.topics("a", "b")
    producer = await client.open()
    for number in range(1, 21):  # These fill a checkpoint.
        await client.run(records("b", b"0"), records("b", b"0"), producer=producer, number=number)
    request = step(records("a", b"1"), records("b", b"1"), producer=producer, number=21)

    def hasty():
        return RequestContext(deadline=asyncio.get_running_loop().time() + 0.1)

    write_all = StepRunner._write_all

    async def write_late(*arguments):
        await asyncio.sleep(0.2)
        await write_all(*arguments)

    with (
        patch.object(StepRunner, "_write_all", write_late),
        pytest.raises(RequestRefused, match="OUTCOME_UNKNOWN"),
    ):
        await Client(cluster, context=hasty).send(request)
    await client.send(request)
    await cluster.nodes[1].crash()
    cluster.nodes[1].start()
    assert (
        await insist(cluster, step(producer=producer, number=21, step=1, end=COMMIT)) == COMMITTED
    )
    assert (await client.values("a"), await client.values("b")) == ([b"1"], [b"1"])
