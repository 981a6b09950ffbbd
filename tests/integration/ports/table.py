"""Runs the clients of all protocols side by side."""

from __future__ import annotations

import asyncio
from uuid import uuid4

from botocore.credentials import Credentials
from prometheus_client.parser import text_string_to_metric_families

from node.cli.nodes.cluster import warnings_of
from tests.integration.load import WITHIN_S
from tests.integration.metrics import get
from tests.integration.ports.clients import PROTOCOLS, Credential

PORTS = {kind.listener for kind in PROTOCOLS}


class Table:
    """Runs a step for each protocol, and reports the failures of all by their names."""

    credential: Credential

    def __init__(self, cluster, site):
        self.cluster = cluster
        self.site = site
        self.user = f"user-{uuid4().hex[:8]}"

    async def new_credential(self, ttl_ms=0):
        security = self.site.root.security
        token = await security.create_token(self.user, ttl_ms=ttl_ms)
        key = await security.create_token(self.user, ttl_ms=ttl_ms, access_key=True)
        return Credential(token.secret, Credentials(key.token.token_id, key.secret))

    async def created(self, has=lambda _: True):
        """Returns a client, which has not connected yet, of a new queue for each protocol."""
        kinds = filter(has, PROTOCOLS)
        clients = [kind(self.site, f"q{uuid4().hex[:12]}", self.credential) for kind in kinds]
        await self.each([self.like(client) for client in clients], lambda one: one.create())
        return clients

    def like(self, client):
        return type(client)(self.site, client.name, self.credential)

    async def each(self, clients, step):
        async def bounded(client):
            async with asyncio.timeout(WITHIN_S):
                return await step(client)

        results = await asyncio.gather(*map(bounded, clients), return_exceptions=True)
        failures = {
            type(client).__name__: result
            for client, result in zip(clients, results, strict=True)
            if isinstance(result, Exception)
        }
        if failures:
            raise ExceptionGroup(f"failed for {', '.join(failures)}", list(failures.values()))
        return results

    async def check_stored(self, counts, *, missing_max=0):
        async def check(client):
            missing = counts[client] - await self.like(client).stored()
            assert 0 <= missing <= missing_max, type(client).__name__

        await self.each(list(counts), check)

    async def open_ports(self):
        listed = await self.site.root.admin.list_connections()
        return {one.port for one in listed.connections}

    async def limit_warnings(self):
        warnings = warnings_of(await self.site.root.admin.get_cluster())
        return [text for text in warnings if "connections_max" in text]

    async def refusals(self):
        counts = dict.fromkeys(PORTS, 0)
        _, text = await get(self.site.node, "/metrics")
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                if sample.name == "quorumq_refused_connections_total":
                    counts[sample.labels["listener"]] += sample.value
        return counts
