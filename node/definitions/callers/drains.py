"""Imports the topology of a RabbitMQ source, for a mirror that drains its queues."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection
from typing import cast

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.mirrors.sources import SourceError
from node.definitions.parse import sections as s
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.export import Export
from node.definitions.rabbitmq.parser import read_export
from node.definitions.rabbitmq.report import ImportReport
from node.definitions.source import DefinitionsSource
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.protocols.sources.drains.rabbitmq_management import ImportedTopology
from quorumq import Client, QuorumqError

_SECTIONS = ("queues", "exchanges", "bindings", "policies", "parameters")


async def import_topology(
    api: BrokerApi,
    context: RequestContext,
    export: bytes,
    queues: Collection[str],
    *,
    is_dry_run: bool,
) -> ImportedTopology:
    """Implements ImportTopology. Raises SourceError."""
    client = cast("Client", LocalClient(api, context))
    try:
        file = await asyncio.to_thread(_parsed, export, queues, context.namespace)
        source = DefinitionsSource(file, is_import=True)
        trial = await source.compare(client, omits_losses=True)
        outcome = trial if is_dry_run else await source.apply(client, trial)
    except (InvalidDefinitions, QuorumqError) as error:
        raise SourceError(f"the topology cannot be imported: {error}") from None
    items = [
        file.name_of(item, value)
        for section in (s.EXCHANGES, s.POLICIES, *s.ROUTES)
        for item, value in file.of(section).items()
    ]
    return ImportedTopology(
        [(item.kind, item.name) for item in items],
        [(one.item.kind, one.item.name, one.problem) for one in ImportReport(outcome).missing],
    )


def _parsed(data: bytes, queues: Collection[str], namespace: str) -> Export:
    """Items lose their virtual host, so they go to the mirror's namespace."""
    try:
        given = json.loads(data)
        document = {
            name: [{k: v for k, v in item.items() if k != "vhost"} for item in given.get(name, ())]
            for name in _SECTIONS
        }
        document["queues"] = [queue for queue in document["queues"] if queue["name"] in queues]
        document["bindings"] = [
            binding
            for binding in document["bindings"]
            if binding["destination_type"] != "queue" or binding["destination"] in queues
        ]
    except (ValueError, AttributeError, KeyError, TypeError) as error:
        raise InvalidDefinitions(f"the definitions are malformed: {error!r}") from None
    file = DefinitionsFile(json.dumps(document).encode(), vhost_of(namespace))
    export = read_export(file, with_users=False)
    export.sections.pop(s.VIRTUAL_HOSTS, None)  # Its limits would apply to this cluster's clients.
    return export
