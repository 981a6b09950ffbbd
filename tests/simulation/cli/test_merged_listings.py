"""Tests how `quorumq read` and `quorumq dlq list` merge partitions, in a simulated cluster."""

import asyncio
from functools import partial

import pytest

from node.api.admin import dead_letter_summary
from node.cli.messages import merged_reader, topic_letters
from quorumq.v1.messaging_pb2 import PartitionGrowth
from tests.conformance.delivery_backends import with_backend


@pytest.mark.longer
def test_a_topic_that_exceeds_the_buffers_is_read_once_up_to_its_end_at_the_start(monkeypatch):
    monkeypatch.setattr(merged_reader, "_BUFFERED_BYTES", 3_000)

    async def scenario(backend):
        async with await backend.connect() as client:
            await client.admin.create_topic("t", partitions=3)
            sent = [b"%d" % number for number in range(30)]
            for number, value in enumerate(sent):
                await client.send("t", value, partition=2 - number * number % 3)
                await asyncio.sleep(0.01)
            open_reader = partial(client.reader, "t", follow=False)
            async with merged_reader.read_by_time(client, open_reader(), open_reader) as reader:
                await client.send("t", b"late", partition=2)
                read = [value async for batch in reader.batches() for value in batch.values()]
            assert read == sent

    with_backend.run(scenario, nodes=1)


def test_records_from_before_a_growth_precede_those_of_added_partitions():
    growths = [PartitionGrowth(boundary_offsets=[5]), PartitionGrowth(boundary_offsets=[9, 2])]
    places = [(0, 4), (0, 5), (1, 1), (0, 9), (1, 2), (2, 0)]
    ranks = [merged_reader._growths_before(growths, *place) for place in places]
    assert ranks == [0, 1, 1, 2, 2, 2]


@pytest.mark.longer
def test_a_partition_with_many_dead_letters_does_not_hide_the_others(monkeypatch):
    monkeypatch.setattr(dead_letter_summary, "RECORDS_PER_PAGE", 2)

    async def scenario(backend):
        async with await backend.connect() as client:
            await client.admin.create_topic("dead", partitions=2)
            await client.admin.create_topic("t", partitions=2)
            await client.admin.create_subscription("t", "q", kind="queue", dead_letter_topic="dead")
            async with client.consumer("t", "q") as consumer, client.reader("dead") as letters:
                for number in range(20):
                    await client.send("t", b"job", partition=number % 2)
                    (await anext(consumer)).dead_letter(reason="broken")
                    await anext(letters)
            listed, _ = await topic_letters.list_unsettled(client, "dead", 2)
            assert [(it.partition, it.offset) for it in listed] == [(0, 0), (0, 1), (1, 0), (1, 1)]

    with_backend.run(scenario, nodes=1)
