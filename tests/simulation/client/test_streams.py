"""The client's consumers of a stream subscription share its partitions while nodes die."""

from __future__ import annotations

import asyncio

import pytest

from tests.conformance.delivery_backends import ClusterBackend
from tests.conformance.stream_readers import PARTITIONS, Reading, produce, set_up, until_seen
from tests.simulation.harness import simulated

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("seed", [14, 0])
@simulated(nodes=3, until_s=600)
async def test_consumers_come_and_go_while_nodes_die(cluster, *, seed: int):
    """Whoever left in order is waited for by nobody, whatever broke meanwhile."""
    random = cluster.random
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client:
        await set_up(client)
        seen: list[tuple[int, int]] = []
        readers = [Reading(client, seen)]
        troubling = asyncio.ensure_future(backend.trouble(random))
        for _ in range(12):
            await produce(client, 25)
            await asyncio.sleep(random.uniform(0, 1.5))
            if len(readers) < 2 or random.random() < 0.5:
                readers.append(Reading(client, seen))
            else:
                await readers.pop(random.randrange(len(readers))).leave()
        troubling.cancel()
        await asyncio.wait([troubling])
        await until_seen(seen, 300 * PARTITIONS, within_s=10)  # no session has expired by then
        for reader in readers:
            await reader.leave()
        assert sorted(seen) == [(p, at) for p in range(PARTITIONS) for at in range(300)]


@simulated(nodes=3, until_s=600)
async def test_who_was_silent_for_too_long_is_told_what_it_lost(cluster):
    """Others have it by then."""
    async with await ClusterBackend(cluster).connect() as client:
        await set_up(client)
        readers = [Reading(client, [], session_timeout_ms=5_000)]
        await produce(client, 10)
        await until_seen(readers[0].seen, 10 * PARTITIONS)
        servers = [cluster.clients.server(node.client_endpoint) for node in cluster.nodes.values()]
        for server in servers:
            server.cut()
        await asyncio.sleep(12)
        for server in servers:
            server.repair()
        readers.append(Reading(client, []))
        await asyncio.sleep(20)
        assert sorted(p for reader in readers for p in reader.assigned) == [0, 1, 2, 3]
        assert all(reader.assigned for reader in readers)
        for reader in readers:
            await reader.leave()
