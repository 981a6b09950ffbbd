"""The Python library reads and consumes the gaps and tombstones of a compacted topic."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from quorumq.errors import FeatureNotEnabled
from quorumq.testing import MemoryBroker
from tests.simulation.client.test_growth import take, with_operator
from tests.simulation.loop import run_simulation

# One batch. Compaction removes its first record, and others singly and in a run.
SENT = [(key.encode(), None if key == "d" else b"%d" % at) for at, key in enumerate("abacddecca")]
KEPT = [(offset, *SENT[offset]) for offset in (1, 5, 6, 8, 9)]


def rows(records) -> list:
    return [(record.offset, record.key, record.value) for record in records]


@pytest.mark.exhaustive
@with_operator
async def test_readers_and_consumers_get_exactly_the_remaining_records(
    client, admin, _backend, _random
):
    await admin.create_topic("c", compaction=True, tombstone_retention_ms=timedelta(days=2))
    async with client.producer("c", compression="zstd") as producer:
        for key, value in SENT:
            producer.send(value, key=key)
    await asyncio.sleep(30)  # Virtual time, for several retention checks.
    assert rows([record async for record in client.reader("c", follow=False)]) == KEPT

    async with client.reader("c", start=2) as reader:
        assert rows(await reader.getmany(2)) == KEPT[1:3]
        assert reader.positions == {0: 8}
        batch = await anext(reader.batches())
        assert list(zip(batch.offsets, batch.keys(), batch.values(), strict=True)) == KEPT[3:]

    for kind in ("queue", "stream"):
        await admin.create_subscription("c", kind, kind=kind, start="earliest")
        for expected in (KEPT[:2], KEPT[2:]):
            async with client.consumer("c", kind) as consumer:
                taken = await take(consumer, len(expected), lambda record: record.ack())
                assert rows(taken) == expected
    assert (await admin.positions("c", "stream"))[0].position == len(SENT)
    assert await client.pull("c", "queue") == []


def test_the_memory_broker_refuses_compaction_and_growth() -> None:
    async def scenario(_random) -> None:
        async with MemoryBroker() as broker, await broker.connect() as client:
            with pytest.raises(FeatureNotEnabled, match="compact"):
                await client.admin.create_topic("t", compaction=True)
            await client.admin.create_topic("t")
            with pytest.raises(FeatureNotEnabled):
                await client.admin.alter_topic("t", partitions=2)

    run_simulation(scenario, seed=1)
