"""Counts the sequential round trips between nodes, and compares them with the manual's table."""

import asyncio
from functools import partial

import pytest

from tests.simulation.entries.harness import leading
from tests.simulation.groups.harness import controller_of, coordinator_for
from tests.simulation.loop import run_simulation
from tests.simulation.network import NetworkFaults
from tests.simulation.round_trips.clients import PROTOCOLS, Kafka
from tests.simulation.round_trips.page import published
from tests.simulation.round_trips.waits import AllProtocols, move_leader

# Flushes, the clients' own links and the broker's short timers together take less than this.
ONE_WAY_S = 0.02
# The pauses differ, so that no message always profits from a heartbeat. The first one warms up.
PAUSES_S = (0.3, 0.31, 0.345, 0.38)


async def round_trips(work):
    """Returns the duration of the work in round trips, rounded down to a half, and its result."""
    now = asyncio.get_running_loop().time
    began, result = now(), await work
    return (now() - began + 1e-6) // ONE_WAY_S / 2, result


async def acknowledge(cluster, clients, message):
    """Also waits for the commit, which not every protocol reports."""
    local = leading(cluster, "t")[1]
    machine = local.store.machine
    await clients.acknowledge(message)
    (row,) = cluster.brokers()[0].catalog.subscriptions_of(local.topic)
    async with asyncio.timeout(5):
        while machine.done_below(row.subscription_id) < machine.next_offset:  # noqa: ASYNC110
            await asyncio.sleep(0.001)


async def measure(kind, is_local, random):
    """Returns the most round trips that a message has needed for each of its three stages."""
    cluster = AllProtocols(random)
    await cluster.start()
    # Kafka's commits go to the coordinator. For others, the controller's leader could hide a call.
    node_id = (
        await coordinator_for(cluster, "g") if kind is Kafka else controller_of(cluster) % 3 + 1
    )
    leader_id, clients = node_id if is_local else node_id % 3 + 1, kind(cluster, node_id)
    await clients.create()
    await move_leader(cluster, leader_id)
    await clients.open()
    cluster.network.faults = NetworkFaults.fixed_delay(1000 * ONE_WAY_S)
    samples = []
    for pause_s in PAUSES_S:
        waiting = asyncio.ensure_future(clients.receive())
        await asyncio.sleep(pause_s)
        (sent, _), (delivered, message) = await asyncio.gather(
            round_trips(clients.send()), round_trips(waiting)
        )
        await asyncio.sleep(pause_s / 2)
        acknowledged, _ = await round_trips(acknowledge(cluster, clients, message))
        samples.append((sent, delivered, acknowledged))
    assert leading(cluster, "t")[0] == leader_id
    await clients.close()
    await cluster.close()
    return list(map(max, *samples[1:]))


def test_the_manual_lists_every_protocol():
    assert list(published()) == list(PROTOCOLS)


@pytest.mark.longer
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_message_takes_the_round_trips_that_the_manual_states(protocol, monkeypatch):
    monkeypatch.setattr("cluster.deferred.DEFERRAL_S_MAX", 0.005)  # It is not a round trip.
    local, forwarded = (
        run_simulation(partial(measure, PROTOCOLS[protocol], is_local), seed=1)
        for is_local in (True, False)
    )
    assert local + forwarded == published()[protocol]
