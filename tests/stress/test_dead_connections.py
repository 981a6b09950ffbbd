"""A connection that nobody ends: the client has to notice, which takes it half a minute."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.load import ClientLoad, leader_of
from tests.integration.proxies import Proxy


@pytest.mark.exhaustive
@pytest.mark.asyncio
async def test_a_connection_dies_without_an_end() -> None:
    """The node is up and leads. Its partitions are produced to through the others, until it can be
    reached again."""
    cluster, topic = LocalCluster(), "t"
    async with AsyncExitStack() as stack:
        proxies = {}
        for node_id, node in cluster.nodes.items():
            proxies[node_id] = proxy = await stack.enter_async_context(Proxy(node.client_endpoint))
            node.settings["advertise"] = proxy.endpoint
        await stack.enter_async_context(cluster)
        servers = [proxy.endpoint for proxy in proxies.values()]
        client = await stack.enter_async_context(await connect(servers))
        async with ClientLoad(client, topic) as load:
            silent = proxies[await leader_of(client, topic)]
            load.listen()
            silent.silent = True
            await load.progress()
            print(f"until it was left: {load.longest_silence_ms()} ms")
            load.listen()
            await load.progress(200)
            print(f"longest time without an acknowledgement then: {load.longest_silence_ms()} ms")
            silent.silent = False
            await load.progress()
        await load.check(cluster)
