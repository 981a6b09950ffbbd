"""Records that a plain stub pipelines on one stream, without identity: what is acknowledged is
stored once and in the order of sending, whatever happens to leaders meanwhile. The shortest courses
of events that once broke this; random ones are played by brokers.py."""

from __future__ import annotations

import asyncio

import pytest

from node.base.rpc.produce_request import received_call
from node.log.produce.send_queue import SENT_AT_ONCE_MAX
from quorumq import methods
from quorumq.v1 import messaging_pb2, records_pb2
from tests.simulation.cluster import SimCluster
from tests.simulation.produce.harness import (
    GROUP_ID,
    Stream,
    batch,
    leading,
    mixed,
    play_throttled,
    stored,
    successor,
    with_leader,
)
from tests.simulation.reading_harness import with_topic


@pytest.mark.longer
@with_topic
async def test_nothing_is_sent_past_what_a_deposed_leader_has_not_resolved(cluster: SimCluster):
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    former = leading(cluster)
    stream = Stream.through(former)
    stream.send(batch(b"before"))
    await cluster.until(lambda: stream.acked, "an acknowledgement")
    cluster.network.isolate(former.node_id, cluster.nodes)
    stream.send(batch(b"proposed by the old leader"))
    await successor(cluster, former)
    cluster.network.heal()
    for _ in range(100):
        stream.send(batch(b"sent after it"))
        await asyncio.sleep(0.001)
    await stream.end(cluster)
    assert len(stream.acked) == 102


@pytest.mark.exhaustive
def test_what_comes_early_to_a_new_leader_is_not_overtaken_when_it_is_ready() -> None:
    """Followers hear of a leader before it has applied its first entry and may serve."""

    async def scenario(cluster: SimCluster) -> None:
        await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
        former = leading(cluster)
        other = next(node for node in cluster.nodes.values() if node is not former)
        stream = Stream.through(other)
        stream.send(batch(b"before"))
        await cluster.until(lambda: stream.acked, "an acknowledgement")
        await former.crash()
        for _ in range(1_000):
            stream.send(batch(b"x"))
            await asyncio.sleep(0.001)
        former.start()
        await stream.end(cluster)

    for seed in range(5):
        with_topic.run(scenario, seed=seed)


@pytest.mark.longer
def test_a_request_that_is_throttled_midway_is_not_overtaken() -> None:
    async def scenario(cluster: SimCluster) -> None:
        stream = Stream.through(leading(cluster))
        for number in range(60):
            stream.send(batch(bytes(1_000)))  # makes room when it is committed
            stream.send(mixed(f"a{number}", f"b{number}", f"c{number}", f"d{number}"))
            await asyncio.sleep(cluster.random.uniform(0.0, 0.006))
            stream.send(batch(b"fits where the rest does not"))
            await cluster.until(lambda: stream.answered == stream.sent, "an answer to each")
        await stream.end(cluster)
        assert len(await stored(cluster, GROUP_ID)) == 360

    play_throttled(scenario)


@pytest.mark.longer
def test_what_is_stored_of_a_request_is_not_stored_again_with_the_rest() -> None:
    """Its leader is cut off between two commands of one request."""

    async def scenario(cluster: SimCluster) -> None:
        former = leading(cluster)
        local = cluster.leader(GROUP_ID)
        assert local is not None
        cut_off = asyncio.Event()

        def cut_off_now() -> None:
            if not cut_off.is_set():
                cluster.network.isolate(former.node_id, cluster.nodes)
                cut_off.set()

        local.store.listeners.append(cut_off_now)  # called when the first record is stored
        stream = Stream.through(former)
        stream.send(mixed("plain", "a", "b", "c", "d"))
        await cut_off.wait()
        await successor(cluster, former)
        cluster.network.heal()
        await stream.end(cluster)
        values = [value.rstrip(b"\0") for value in await stored(cluster, GROUP_ID)]
        assert values == [b"plain", b"a", b"b", b"c", b"d"]

    play_throttled(scenario)


def test_many_commands_go_to_the_log_in_slices(monkeypatch) -> None:
    """Other work has its turn between them, and order stays."""
    monkeypatch.setattr("node.log.produce.batch.COMMAND_RECORDS_MAX", 1)

    class Untimed:
        restricted_user = ""

        def time_remaining(self) -> None:
            return None

    async def scenario(cluster: SimCluster) -> None:
        await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
        local = cluster.leader(GROUP_ID)
        assert local is not None
        ids = [f"{number}" for number in range(3 * SENT_AT_ONCE_MAX)]
        records = [records_pb2.Record(value=one.encode(), dedup_id=one) for one in ids]
        many = records_pb2.RecordBatch(
            record_count=len(ids), records=records_pb2.RecordList(records=records)
        )
        # Not by the network: then it is in the log before time goes on, turn by turn.
        function = leading(cluster).services.handlers()[methods.PRODUCE.path].function
        answers = []
        for sent in (many, batch(b"later")):
            request = messaging_pb2.ProduceRequest(topic="t", partition=0, batch=sent)
            received = received_call(request.SerializeToString())
            answers.append(asyncio.ensure_future(function(received, Untimed())))
        taken = []
        while sum(taken) <= len(ids):
            before = local.group.last_index
            await asyncio.sleep(0)  # one turn of the loop
            taken.append(local.group.last_index - before)
        assert max(taken) <= SENT_AT_ONCE_MAX
        counts = [answer.record_count for answer in await asyncio.gather(*answers)]
        assert counts == [len(ids), 1]
        assert await stored(cluster, GROUP_ID) == [one.encode() for one in [*ids, "later"]]

    with_leader.run(scenario)
