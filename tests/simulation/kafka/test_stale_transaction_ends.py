"""An old client's EndTxn names no transaction, so a node that holds one must not apply it late."""

import asyncio

import pytest

from tests.simulation.kafka.test_transactions import opened, with_two_partitions
from tests.simulation.kafka.transactions import find_coordinator, retried, settled_values, succeed


@pytest.mark.longer
@pytest.mark.parametrize("is_first_committed", [True, False])
@with_two_partitions(nodes=3)
async def test_an_end_held_by_a_cut_off_node_spares_the_next_transaction(
    cluster, client, *, is_first_committed
):
    producer = await opened(cluster, is_old=True)
    cut_off = (await find_coordinator(client, "payments")).node_id
    producer.client = cluster.connect(cut_off)
    await succeed(*producer.sending(b"first"))
    cluster.network.isolate(cut_off, cluster.nodes)
    end = producer.end(commit=is_first_committed)
    held = asyncio.create_task(end.send(producer.client))
    await asyncio.sleep(0.1)

    producer.client = cluster.connect(cut_off % 3 + 1)
    for step in (end, *producer.sending(b"second")):
        assert await retried(step.send) == "NONE"
    assert not held.done()
    cluster.network.heal()
    await held

    await succeed(producer.end(commit=not is_first_committed))
    kept = b"first" if is_first_committed else b"second"
    assert await settled_values(producer.client) == [[kept]]


@with_two_partitions
async def test_a_client_may_return_to_the_connection_of_an_earlier_transaction(cluster, other):
    producer = await opened(cluster, is_old=True)
    await succeed(*producer.sending(b"first"))
    for step in (producer.end(commit=True), *producer.sending(b"second")):
        assert await step.send(other) == "NONE"
    assert await retried(producer.end(commit=True).send) == "NONE"
    assert await settled_values(other) == [[b"first", b"second"]]
