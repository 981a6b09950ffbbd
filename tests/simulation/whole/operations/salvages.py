"""Starts a salvaged or cloned copy of a site beside the original, with the same remote store."""

import asyncio
from dataclasses import replace

from tests.simulation.disk_copies import copy_of, started
from tests.simulation.mirrors.harness import Link

_EXAMINED_S = 6.0  # A sweep of the store and its deletions take less.


async def examine_a_copy(site, own_prefix, random):
    """The original moves on before the copy starts. Its bystanders show any harm at the end."""
    if random.random() < 0.5:
        return
    await asyncio.sleep(random.uniform(0.5, 3.0))
    copy = await copy_of(site.cluster, random.choice(["salvage", "files"]))
    link = Link(site.cluster)
    link.cut()  # The copy's mirrors reach no source.
    copy.service_options = replace(copy.service_options, connect_source=link.connect)
    await asyncio.sleep(random.uniform(1.0, 4.0))
    async with started(copy) as client:
        for topic in await client.admin.list_topics(prefix=own_prefix):
            if random.random() < 0.3:
                await client.admin.delete_topic(topic.name)
        await asyncio.sleep(_EXAMINED_S)
    if random.random() < 0.5:
        await site.client.admin.own_remote_store()
    site.world.facts["operator: copies of a site"] += 1
