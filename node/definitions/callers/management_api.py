"""Serves `POST /api/definitions` of RabbitMQ's management API."""

from __future__ import annotations

import json
from typing import cast

from node.base.rpc.errors import RequestRefused
from node.definitions.plan.planner import Accepted
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.export import Export
from node.definitions.rabbitmq.parser import read_export
from node.definitions.rabbitmq.report import ImportReport
from node.definitions.source import DefinitionsSource
from node.protocols.http.exchange import JsonReply
from node.protocols.http.rabbitmq.call import (
    ManagementCall,
    document,
    no_content,
    refusal_of,
)
from node.protocols.http.rabbitmq.definitions import ACCESS_SECTIONS
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq import Client, QuorumqError

_REPEAT = "a part may have been imported, and repeating the request completes it"


async def load(call: ManagementCall) -> JsonReply:
    """Imports what it can. The response fails if anything else remains, and lists it."""
    client = cast("Client", LocalClient(call.api, call.context))
    try:
        source = DefinitionsSource(await _parsed(call), is_import=True)
        trial = await source.compare(client)
    except InvalidDefinitions as error:
        raise RequestRefused("BAD_REQUEST", str(error)) from None
    except QuorumqError as error:
        raise refusal_of(error) from None
    try:
        report = ImportReport(await source.apply(client, trial, accepted=Accepted.ANYTHING))
    except QuorumqError as error:
        refused = refusal_of(error)
        refused.error.message += f"; {_REPEAT}"
        raise refused from None
    if not report.missing:
        return no_content()
    first = report.missing[0]
    reason = (
        f"{len(report.missing)} of the definitions could not be carried over, and the others were"
        f" imported. The first is the {first.item.kind} '{first.item.name}': {first.problem}"
        f" {first.advice}"
    )
    return document({"error": "bad_request", "reason": reason, **report.as_json()}, status=400)


async def _parsed(call: ManagementCall) -> Export:
    body = call.exchange.body
    vhost = call.path.get("vhost")

    def parse() -> Export:
        file = DefinitionsFile(json.dumps(body).encode(), vhost)
        with_users = vhost is None and any(body.get(section) for section in ACCESS_SECTIONS)
        return read_export(file, with_users=with_users)

    return await call.exchange.convert(call.exchange.body_bytes, parse)
