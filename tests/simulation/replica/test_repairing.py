"""A damaged entry is had from another replica; the scenario of none that has it is in
test_services_reading_trouble.py (rule R14, invariant 3)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from quorumq import methods
from quorumq.errors import Corrupt
from quorumq.v1 import admin_pb2
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.consuming_harness import create_queue
from tests.simulation.damage import all_stored, damage_entry, entry_of, lose_entry, replica_of
from tests.simulation.reading_harness import (
    Writer,
    at,
    errors_told,
    group_of,
    leading_node,
    read,
    values,
    with_topic,
)

Harm = Callable[[SimNode, int, int], Awaitable[None]]
HARMS = pytest.mark.parametrize("harm", [damage_entry, lose_entry])


async def harmed(cluster: SimCluster, node: SimNode, harm: Harm) -> Writer:
    """Record 20 of 200 is harmed on this node."""
    writer = Writer(cluster, 0)
    await writer.write(200)
    group_id = group_of(cluster)
    await all_stored(cluster, node, 200)
    await harm(node, group_id, entry_of(node, group_id, 20))
    await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "its replica")
    return writer


@pytest.mark.longer
@HARMS
@with_topic
async def test_a_reader_sees_nothing_of_a_damaged_entry(cluster: SimCluster, *, harm: Harm) -> None:
    node = cluster.nodes[2]
    writer = await harmed(cluster, node, harm)
    responses = await read(cluster, 2, partitions=[at(0, until_offset=100)])
    assert values(responses) == writer.stored[:100]
    assert errors_told(responses, "end_of_partition") == []
    assert is_whole(node, writer)


@pytest.mark.longer
@HARMS
@with_topic
async def test_a_record_asked_for_alone_is_repaired(cluster: SimCluster, *, harm: Harm) -> None:
    node = cluster.nodes[3]
    writer = await harmed(cluster, node, harm)
    await lead(cluster, node, group_of(cluster))
    request = admin_pb2.GetRecordRequest(topic="t", offset=20)
    answer = await ask(cluster, 1, methods.GET_RECORD, request)
    assert answer.record.value == writer.stored[20]
    assert is_whole(node, writer)


@pytest.mark.exhaustive
@HARMS
@with_topic
async def test_a_replica_catches_up_from_one_that_is_damaged(cluster: SimCluster, *, harm: Harm):
    """Else the others could never be filled again as long as the damaged one leads."""
    node, wiped = cluster.nodes[1], cluster.nodes[2]
    writer = await harmed(cluster, node, harm)
    await lead(cluster, node, group_of(cluster))
    await wiped.crash(wipe=True)
    wiped.start()

    def is_filled() -> bool:
        if wiped.broker is None:
            return False
        local = wiped.broker.replicas.get(group_of(cluster))
        return local is not None and local.store.machine.next_offset == 200

    await cluster.until(is_filled, "a new replica with all records")
    assert is_whole(wiped, writer)
    assert is_whole(node, writer)


async def lead(cluster: SimCluster, node: SimNode, group_id: int) -> None:
    """Until the node's replica leads."""
    mine = replica_of(node, group_id)

    def leads() -> bool:
        leader = cluster.leader(group_id)
        if leader is not None and leader is not mine and not leader.group.core.transferee:
            leader.group.transfer_leadership(mine.group.replica_id)
        return leader is mine

    await cluster.until(leads, "the damaged one to lead")


def is_whole(node: SimNode, writer: Writer) -> bool:
    """Whether record 20 lies on this node's disk as it was written."""
    stored = replica_of(node, group_of(node.cluster)).store.read(20, bytes_max=0)
    return writer.stored[20] in stored[0].batch


@pytest.mark.longer
@pytest.mark.parametrize("by_key", [False, True])
@with_topic(copies=1)
async def test_what_is_damaged_everywhere_is_told_to_consumers_and_can_be_cancelled(
    cluster, *, by_key
):
    """By its offset, which the error names."""
    await create_queue(cluster, ordered_by_key=by_key)
    await Writer(cluster, 0).write(200)
    node, offsets = leading_node(cluster), list[int]()
    await damage_entry(node, group_of(cluster), entry_of(node, group_of(cluster), 20))
    async with (
        await ClusterBackend(cluster).connect() as client,
        client.consumer("t", "q") as consumer,
    ):

        async def take_all() -> None:
            while len(offsets) < 199:
                record = await anext(consumer)
                offsets.append(record.offset)
                record.ack()

        with pytest.raises(Corrupt, match="offsets 20 to 20 is damaged"):
            await take_all()
        await asyncio.sleep(5.0)
        counted = [broker.counters.errors.get("CORRUPT", 0) for broker in cluster.brokers()]
        assert sum(counted) > 0, "there is an alert"
        await client.admin.cancel_records("t", "q", [(0, 20)])
        await take_all()  # it is told once
    assert offsets == [offset for offset in range(200) if offset != 20]
