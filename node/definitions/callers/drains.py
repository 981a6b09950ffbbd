"""Imports the topology of a RabbitMQ source, for a mirror that drains its queues."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.mirrors.sources import SourceError
from node.definitions.rabbitmq.applying import TopologyImporter
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.plan import ImportPlan
from node.definitions.rabbitmq.report import ImportReport
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.protocols.sources.drains.rabbitmq_management import ImportedTopology
from quorumq.errors import QuorumqError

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
    report = ImportReport()
    try:
        plan = await asyncio.to_thread(_plan, export, queues, context.namespace, report)
        await TopologyImporter(LocalClient(api, context), plan, report, is_dry_run=is_dry_run).run()
    except (InvalidDefinitions, QuorumqError) as error:
        raise SourceError(f"the topology cannot be imported: {error}") from None
    items = [one.item for one in plan.exchanges] + [one.item for one in plan.policies]
    items += [one.item for one in plan.bindings]
    missing = (finding for finding in report.findings if finding.level == "missing")
    return ImportedTopology(
        [(item.kind, item.name) for item in items],
        [(finding.kind, finding.name, finding.problem) for finding in missing],
    )


def _plan(data: bytes, queues: Collection[str], namespace: str, report: ImportReport) -> ImportPlan:
    """Plans the import. Items lose their virtual host, so they go to the mirror's namespace."""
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
    plan = ImportPlan(file, report, with_users=False)
    for vhost in plan.virtual_hosts:
        report.omits_settings(vhost, "its limits would also apply to this cluster's own clients")
    plan.virtual_hosts.clear()
    return plan
