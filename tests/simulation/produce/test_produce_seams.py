"""Where several parts of the produce path meet: budgets and partitions without quorum, a node that
stops under load, requests that are split and then sent on."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random

import pytest

from cluster.raft.state import RaftOptions
from node.log.produce.service import ProduceLimits
from node.log.produce.stream import ProduceSession
from node.server.services import ServiceOptions
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1 import errors_pb2, messaging_pb2
from tests.simulation.cluster import SimCluster
from tests.simulation.loop import run_simulation
from tests.simulation.produce.harness import (
    GROUP_ID,
    Response,
    Stream,
    batch,
    lead,
    leading,
    mixed,
    play_throttled,
    produce,
    stored,
    successor,
)
from tests.simulation.reading_harness import with_topic


@pytest.mark.exhaustive
def test_a_partition_without_quorum_holds_up_no_other_one() -> None:
    """Its leader keeps what it was given, and that is as much as it takes; so streams wait there
    until deadlines make room, and no longer."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random, nodes=5)
        cluster.set_raft_options(RaftOptions(uncommitted_bytes_max=10_500))
        cluster.service_options = ServiceOptions(queue_bytes_max=10_500)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=4)
        stuck, healthy = 2, 5  # groups on nodes 1, 2, 3 and on nodes 4, 5, 1
        for group_id in (stuck, healthy):
            await lead(cluster, group_id, node_id=1)
        await cluster.nodes[2].crash()
        await cluster.nodes[3].crash()
        streams = [Stream.through(cluster.nodes[node_id]) for node_id in (4, 5)]
        for _ in range(14):
            for stream in streams:
                stream.send(batch(bytes(1_000)))
        await asyncio.sleep(25.0)
        for node_id in (4, 5):
            await produce(cluster, node_id, partition=3, batch=batch(b"x"), timeout_s=1.0)
        for stream in streams:
            await stream.link.close()
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
@with_topic
async def test_a_node_that_stops_under_load_leaves_nobody_in_doubt(cluster: SimCluster) -> None:
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    stopping = next(n for n in cluster.nodes.values() if n is not leading(cluster))
    told: Counter[str] = Counter()
    enough = asyncio.Event()

    async def call_again_and_again() -> None:
        while not enough.is_set():
            try:
                await produce(cluster, stopping.node_id, partition=0, batch=batch(b"x"))
                told["stored"] += 1
            except QuorumqError as error:
                told[error.reason] += 1
                await asyncio.sleep(0.02)

    callers = [asyncio.ensure_future(call_again_and_again()) for _ in range(30)]
    await cluster.until(lambda: told["stored"] > 2 * len(callers), "a steady load")
    await stopping.services.stop(grace_s=5.0)
    # The calls may all share one batch, so that none arrives before the node has stopped.
    await cluster.until(lambda: told["NODE_DRAINING"], "a refusal")
    enough.set()
    await asyncio.gather(*callers)
    assert told.keys() == {"stored", "NODE_DRAINING"}, told


@pytest.mark.longer
def test_what_a_leader_stored_of_a_forwarded_request_is_finished_by_the_next_one() -> None:
    """The first one splits it by dedup id, stores a part, and hands over."""

    async def scenario(cluster: SimCluster) -> None:
        former = leading(cluster)
        local = cluster.leader(GROUP_ID)
        assert local is not None
        other = next(node for node in cluster.nodes.values() if node is not former)
        stream = Stream.through(other)
        errors: list[str] = []

        def send(records: messaging_pb2.ProduceRequest) -> None:
            stream.sent += 1

            def done(result: Response | QuorumqError) -> None:
                stream.answered += 1
                if isinstance(result, QuorumqError) or result.produced.HasField("error"):
                    errors.append(str(result))
                else:
                    errors.extend(str(r) for r in result.produced.results if r.HasField("error"))

            stream.link.send(messaging_pb2.ProduceStreamRequest(produce=records), done)

        def hand_over() -> None:
            local.store.listeners.remove(hand_over)
            group = local.group
            others = [voter for voter in group.configuration.voters if voter != group.replica_id]
            best = max(others, key=group.match_index)
            asyncio.get_running_loop().call_soon(group.transfer_leadership, best)

        local.store.listeners.append(hand_over)  # called when the first records are stored
        for sequence, records in ((0, mixed("a", "b", "c", "d", "e", "f")), (6, batch(b"next"))):
            request = messaging_pb2.ProduceRequest(topic="t", partition=0, batch=records)
            request.producer.producer_id = 7
            request.producer.epoch = 1
            request.producer.base_sequence = sequence
            send(request)
        await successor(cluster, former)
        await cluster.until(lambda: stream.answered == stream.sent, "an answer to each")
        await stream.link.close()
        assert errors == []

    play_throttled(scenario)


@with_topic
async def test_a_client_cannot_speak_as_a_node(cluster: SimCluster) -> None:
    """What nodes add to a request that they send on is not taken from others."""
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    never_given = wire.ProducerIdentity(producer_id=1_000_000, epoch=1)
    request = wire.ProduceRequest(
        topic="t", partition=0, batch=batch(b"x").SerializeToString(), producer=never_given
    )
    term = cluster.leader(GROUP_ID).group.term
    sent = forward.ForwardedProduce(produce=request, leader_term=term)
    node = leading(cluster)
    channel = cluster.clients.channel(node.client_endpoint)
    stream = channel.bidi_stream(methods.PRODUCE_STREAM)
    await stream.write(messaging_pb2.ProduceStreamRequest.FromString(sent.SerializeToString()))
    answer = await anext(stream)
    assert answer.produced.error.reason == errors_pb2.REASON_BAD_REQUEST
    stream.cancel()


def without_reading_answers(
    limits: ProduceLimits,
    request: messaging_pb2.ProduceRequest,
    check: Callable[[ProduceSession], None],
) -> None:
    """A client sends the request 500 times before it reads an answer. `check` sees its stream when
    nothing goes on any more."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        cluster.service_options = ServiceOptions(produce=limits)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=1)
        channel = cluster.clients.channel(cluster.nodes[1].client_endpoint)
        stream = channel.bidi_stream(methods.PRODUCE_STREAM)

        async def send() -> None:
            for _ in range(500):
                await stream.write(messaging_pb2.ProduceStreamRequest(produce=request))
            await stream.done_writing()

        sending = asyncio.ensure_future(send())
        await asyncio.sleep(20.0)
        (session,) = cluster.nodes[1].services._producing._sessions
        check(session)
        count = request.batch.record_count
        assert len(await stored(cluster, GROUP_ID)) < 100 * count
        answers = [answer.produced.base_offset async for answer in stream]
        assert answers == list(range(0, 500 * count, count))
        await sending
        assert not session.budget.bytes
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.exhaustive
def test_a_client_that_reads_no_answers_is_read_no_further() -> None:
    """Else its node would keep an answer for everything that it goes on sending."""

    def check(session: ProduceSession) -> None:
        assert session.budget.requests == 16

    request = messaging_pb2.ProduceRequest(topic="t", partition=0, batch=batch(b"x"))
    without_reading_answers(ProduceLimits(connection_requests_max=16), request, check)


@pytest.mark.exhaustive
def test_answers_count_by_what_they_take_and_not_by_the_size_of_their_requests() -> None:
    """A batch without partition is answered record by record: 50 empty ones take 100 bytes there,
    and 4 KB back."""

    def check(session: ProduceSession) -> None:
        assert 1 < session.budget.requests < 10

    request = messaging_pb2.ProduceRequest(topic="t", batch=batch(*[b""] * 50))
    without_reading_answers(ProduceLimits(connection_bytes_max=30_000), request, check)
