"""Unary Produce calls with one record share batches, and each keeps its own result."""

from __future__ import annotations

import asyncio

import pytest

from quorumq.errors import QuorumqError
from quorumq.v1 import messaging_pb2
from quorumq.v1.records_pb2 import Header, Record, RecordBatch, RecordList
from tests.simulation.cluster import SimCluster
from tests.simulation.produce.harness import GROUP_ID, batch, leading, produce, stored, successor
from tests.simulation.reading_harness import with_topic

Result = messaging_pb2.ProduceResponse | BaseException


def single(**fields: object) -> RecordBatch:
    return RecordBatch(record_count=1, records=RecordList(records=[Record(**fields)]))


def batches_stored(cluster: SimCluster) -> int:
    return sum(broker.counters.produce_requests for broker in cluster.brokers())


async def together(
    cluster: SimCluster, batches: list[RecordBatch], **fields: object
) -> list[Result]:
    await produce(cluster, 1, batch=batch(b"first"), partition=0)
    calls = (
        produce(cluster, 1, batch=one, request_id=n, **fields) for n, one in enumerate(batches)
    )
    return await asyncio.gather(*calls, return_exceptions=True)


@with_topic(partitions=3)
async def test_overlapping_calls_share_batches_and_keep_their_own_offsets(cluster: SimCluster):
    batches = [batch(*[b"%d" % n] * (3 if n % 20 == 0 else 1)) for n in range(60)]
    answers = await together(cluster, batches)
    assert batches_stored(cluster) <= 12
    logs = [await stored(cluster, GROUP_ID + partition) for partition in range(3)]
    assert sum(map(len, logs)) == 1 + sum(one.record_count for one in batches)
    for n, (sent, answer) in enumerate(zip(batches, answers, strict=True)):
        offsets = range(answer.base_offset, answer.base_offset + sent.record_count)
        assert (answer.request_id, answer.record_count) == (n, sent.record_count)
        assert [result.offset for result in answer.results] == list(offsets)
        assert {logs[answer.partition][offset] for offset in offsets} == {b"%d" % n}
        assert answer.leader.client_endpoint


@pytest.mark.longer
@with_topic
async def test_a_bad_call_fails_alone(cluster: SimCluster) -> None:
    unknown_field = RecordBatch.FromString(batch(b"x").SerializeToString() + b"\x78\x01")
    bad = [
        single(headers=[Header(name="quorumq-own")]),
        single(timestamp_ms=-1),
        single(priority=10),
        unknown_field,
    ]
    good = [batch(b"a"), single(value=b"b", protocol_data=b"\x01"), batch(b"c")]
    answers = await together(cluster, [*good, *bad, *good], partition=0)
    assert [isinstance(one, QuorumqError) for one in answers] == [0] * 3 + [1] * 4 + [0] * 3
    assert all(one.outcome_known and not one.retriable for one in answers[3:7])
    assert not any(one.results for one in answers[:3])
    assert sorted(await stored(cluster, GROUP_ID)) == [*b"a a b b c c first".split()]


@pytest.mark.longer
@with_topic
async def test_calls_with_one_dedup_id_store_one_record(cluster: SimCluster) -> None:
    answers = await together(cluster, [batch(b"x", dedup_id=f"{n % 4}") for n in range(12)])
    assert sum(not answer.duplicate for answer in answers) == 4
    assert all(one.results[0].duplicate == one.duplicate for one in answers)
    assert len({(n % 4, one.base_offset) for n, one in enumerate(answers)}) == 4
    assert len(await stored(cluster, GROUP_ID)) == 5


@pytest.mark.longer
@with_topic
async def test_each_call_has_its_own_deadline_and_a_true_outcome_when_the_leader_is_cut_off(
    cluster,
):
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    former, loop = leading(cluster), asyncio.get_running_loop()
    await produce(cluster, former.node_id, batch=batch(b"first"))
    cluster.network.isolate(former.node_id, cluster.nodes)

    async def call(value: bytes, timeout_s: float) -> messaging_pb2.ProduceResponse:
        return await produce(cluster, former.node_id, timeout_s, batch=batch(value))

    in_flight = asyncio.ensure_future(call(b"in flight", 60))
    await asyncio.sleep(0.02)
    patient, began = asyncio.ensure_future(call(b"patient", 60)), loop.time()
    with pytest.raises(QuorumqError) as caught:
        await call(b"hasty", 0.3)
    assert (caught.value.reason, caught.value.outcome_known) == ("NO_LEADER", True)
    assert 0.2 < loop.time() - began < 0.3
    await successor(cluster, former)
    cluster.network.heal()
    assert [(await one).base_offset for one in (in_flight, patient)] == [1, 2]
    assert await stored(cluster, GROUP_ID) == [b"first", b"in flight", b"patient"]
