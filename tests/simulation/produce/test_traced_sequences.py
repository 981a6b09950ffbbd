"""A trace reports the sequence number of a record that follows skipped ones in its entry."""

from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.produce.harness import identity, named, opened, produce, with_leader
from tests.simulation.reading_harness import batch_of


@with_leader
async def test_skipped_repeats_keep_their_sequence_numbers(cluster):
    producer = await opened(cluster, 1)
    first = identity(producer.producer_id, producer.epoch, 0)
    await produce(cluster, 1, partition=0, batch=batch_of(named("aabac")), producer=first)
    sequences = []
    for offset in range(3):
        request = admin.TraceRecordRequest(topic="t", partition=0, offset=offset)
        (trace,) = (await api_of(cluster).admin.trace_record(request, ANYONE)).traces
        sequences.append(trace.producer.sequence)
    assert sequences == [0, 2, 4]
