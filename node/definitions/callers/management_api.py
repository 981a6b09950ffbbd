"""Serves `POST /api/definitions` of RabbitMQ's management API."""

from __future__ import annotations

import json

from node.base.rpc.errors import RequestRefused
from node.definitions.rabbitmq.applying import TopologyImporter
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.plan import ImportPlan
from node.definitions.rabbitmq.report import ImportReport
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
from quorumq.errors import QuorumqError
from quorumq.v1.security_pb2 import ListUsersRequest


async def load(call: ManagementCall) -> JsonReply:
    """Imports what it can. The response fails if anything else remains, and lists it."""
    report = ImportReport()
    try:
        file = await _parsed(call)
        plan = await _planned(call, file, report)
        client = LocalClient(call.api, call.context)
        await TopologyImporter(client, plan, report, is_dry_run=False, allow_data_loss=True).run()
    except InvalidDefinitions as error:
        raise RequestRefused("BAD_REQUEST", str(error)) from None
    except QuorumqError as error:
        refused = refusal_of(error)
        if report.has_changes:
            refused.error.message += "; a part was imported, and repeating the request completes it"
        raise refused from None
    if not report.missing:
        return no_content()
    first = next(finding for finding in report.findings if finding.level == "missing")
    reason = (
        f"{report.missing} of the definitions could not be carried over, and the others were"
        f" imported. The first is the {first.kind} '{first.name}': {first.problem} {first.advice}"
    )
    return document({"error": "bad_request", "reason": reason, **report.as_json()}, status=400)


async def _parsed(call: ManagementCall) -> DefinitionsFile:
    def parse() -> DefinitionsFile:
        return DefinitionsFile(json.dumps(call.exchange.body).encode(), call.path.get("vhost"))

    return await call.exchange.convert(call.exchange.body_bytes, parse)


async def _planned(call: ManagementCall, file: DefinitionsFile, report: ImportReport) -> ImportPlan:
    body = call.exchange.body
    size = call.exchange.body_bytes
    vhost = call.path.get("vhost")
    with_users = vhost is None and any(body.get(section) for section in ACCESS_SECTIONS)
    if with_users:  # A caller who may not manage users is refused before anything changes.
        await call.api.security.list_users(ListUsersRequest(), call.context)
    return await call.exchange.convert(
        size, lambda: ImportPlan(file, report, with_users=with_users)
    )
