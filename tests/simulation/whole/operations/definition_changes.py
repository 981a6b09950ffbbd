"""Applies versions of a definitions file with --prune, and abandons some attempts halfway."""

import asyncio
import json
from contextlib import suppress

from node.definitions.source import DefinitionsSource

_NAMESPACE = "managed"
_KEPT = "defined-always"
_READERS = "group:readers"


def _version(number, *, prunes):
    place = {"namespace": _NAMESPACE}
    passing = f"defined-{number}"
    document = {
        "virtual_hosts": [{"queues_max": 10 + number, **place}] if number % 2 == 0 else [],
        "queues": [
            {"name": _KEPT, "length_max": 1_000 + number, **place},
            {"name": passing, **place},
        ],
        "bindings": [{"source": "amq.fanout", "queue": passing, **place}],
        "acls": [{"principal": _READERS, "actions": "consume", "topic": f"{_NAMESPACE}/{passing}"}],
    }
    return DefinitionsSource.parse(json.dumps(document).encode(), "file", prunes=prunes)


class DefinitionChanges:
    """The other operations notice if a file reaches beyond its namespace."""

    def __init__(self, site):
        self._site = site

    async def run(self, random):
        site = self._site
        await self._converge(_version(0, prunes=False))
        publish = site.client.routing.publish
        await site.insist(publish, "", b"kept", routing_key=_KEPT, namespace=_NAMESPACE)
        for number in (1, 2):
            await asyncio.sleep(random.uniform(0.0, 3.0))
            with suppress(TimeoutError):
                async with asyncio.timeout(random.uniform(0.0, 0.5)):
                    await site.insist(self._apply, _version(number, prunes=True))

    async def finish(self):
        site = self._site
        # Pruning is refused while a mirror copies to the site.
        prunes = not any(broker.catalog.is_standby for broker in site.cluster.brokers())
        await self._converge(_version(3, prunes=prunes))
        kept = await site.insist(site.client.routing.get_queue, _KEPT, namespace=_NAMESPACE)
        is_intact = kept.ready_messages and kept.config.length_max == 1_003
        site.require(is_intact, "definitions have not changed a queue in place", kept)
        rights = await site.insist(site.client.security.list_acls, _READERS)
        site.require(len(rights) == 1, "definitions have left an old right", rights)
        site.world.facts[f"operator: definitions {'pruned' if prunes else 'applied'}"] += 1

    async def _converge(self, source):
        site = self._site
        await site.eventually("definitions drift", lambda: site.insist(self._apply, source))

    async def _apply(self, source):
        """Returns what has differed."""
        trial = await source.compare(self._site.client)
        if trial.planner.changes and not trial.problems:
            await source.apply(self._site.client, trial)
        return trial.problems or [item for item, _ in trial.planner.changes]
