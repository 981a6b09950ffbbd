"""Exports and imports the topology in RabbitMQ's format, and lists the policies that it implies."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence

from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.arguments import ALTERNATE_EXCHANGE
from node.protocols.amqp.handshake import RABBITMQ_VERSION
from node.protocols.amqp.queue_arguments import declared_arguments, policy_definition
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.bindings import binding_item, stored_bindings
from node.protocols.http.rabbitmq.call import (
    ITEM_BYTES,
    ManagementCall,
    document,
    missing,
    no_content,
)
from node.protocols.http.rabbitmq.exchanges import all_exchanges, exchange_item
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.http.rabbitmq.overview import versions
from node.protocols.http.rabbitmq.queues import all_queues, policy_name
from node.protocols.rabbitmq_import.applying import TopologyImporter
from node.protocols.rabbitmq_import.definitions import DefinitionsFile, InvalidDefinitions
from node.protocols.rabbitmq_import.plan import ImportPlan
from node.protocols.rabbitmq_import.policies import PatternCompiler, policy_patterns
from node.protocols.rabbitmq_import.report import ImportReport
from quorumq.errors import QuorumqError
from quorumq.v1.queues_pb2 import QueueInfo
from quorumq.v1.routing_pb2 import ExchangeInfo
from quorumq.v1.security_pb2 import ListUsersRequest

POLICIES_CPU_S = 5
_ACCESS_SECTIONS = ("users", "permissions", "topic_permissions")
_SPECIAL = re.compile(r"[\\^$.|?*+()\[\]{}]")


async def list_policies(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, await _all_policies(call))


async def get_policy(call: ManagementCall) -> JsonReply:
    for policy in await _all_policies(call):
        if policy["name"] == call.path["name"]:
            return listing.single(call, policy)
    raise missing(f"there is no policy '{call.path['name']}'")


async def export(call: ManagementCall) -> JsonReply:
    """Leaves out exclusive queues with their bindings, and everything about users."""
    queues = [queue for queue in await all_queues(call) if queue.topic]
    exchanges = [one for one in await all_exchanges(call) if not one.predeclared]
    bindings = await stored_bindings(call)
    head = {"rabbit_version": RABBITMQ_VERSION, **versions(call)}

    def render() -> JsonObject:
        kept = {(queue.namespace, queue.name) for queue in queues}
        sections = {
            "parameters": [],
            "policies": [*_policies(queues, exchanges)],
            "queues": [*map(_queue, queues)],
            "exchanges": [*map(exchange_item, exchanges)],
            "bindings": [
                binding_item(one)
                for one in bindings
                if not one.queue or (one.namespace, one.queue) in kept
            ],
        }
        items = [item for section in sections.values() for item in section]
        if call.namespace:
            for item in items:
                del item["vhost"]
            return head | {"original_vhost_name": vhost_of(call.namespace)} | sections
        vhosts = [{"name": name} for name in sorted({"/", *(item["vhost"] for item in items)})]
        empty: JsonObject = {name: [] for name in (*_ACCESS_SECTIONS, "global_parameters")}
        return head | {"vhosts": vhosts} | empty | sections

    return JsonReply(render, (len(queues) + len(exchanges) + len(bindings)) * ITEM_BYTES)


async def load(call: ManagementCall) -> JsonReply:
    """Imports what it can. The response fails if anything else remains, and lists it."""
    report = ImportReport()
    try:
        plan = await _planned(call, report)
        client = LocalClient(call.api, call.context)
        await TopologyImporter(client, plan, report, is_dry_run=False).run()
    except InvalidDefinitions as error:
        raise RequestRefused("BAD_REQUEST", str(error)) from None
    except QuorumqError as error:
        refused = error.__cause__
        if not isinstance(refused, RequestRefused):
            refused = RequestRefused("BAD_REQUEST", str(error))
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


async def _planned(call: ManagementCall, report: ImportReport) -> ImportPlan:
    body, size, vhost = call.exchange.body, call.exchange.body_bytes, call.path.get("vhost")
    file = await call.exchange.convert(
        size, lambda: DefinitionsFile(json.dumps(body).encode(), vhost)
    )
    with_users = vhost is None and any(body.get(section) for section in _ACCESS_SECTIONS)
    if with_users:  # A caller who may not manage users is refused before anything changes.
        await call.api.security.list_users(ListUsersRequest(), call.context)
    compiler = await _compiler(call, file)
    return await call.exchange.convert(
        size, lambda: ImportPlan(file, report, with_users=with_users, compiler=compiler)
    )


async def _compiler(call: ManagementCall, file: DefinitionsFile) -> PatternCompiler:
    """Evaluates the patterns of all policies in advance, so that the plan runs none of them."""
    patterns, names = await call.exchange.convert(
        call.exchange.body_bytes, lambda: policy_patterns(file)
    )
    found = await call.patterns.search(patterns, 0, names, cpu_s=POLICIES_CPU_S) if patterns else []
    results = dict(zip(patterns, found, strict=True))

    def compiled(pattern: str) -> Callable[[str], object]:
        if isinstance(result := results[pattern], str):
            raise ValueError(result)
        return result.__contains__

    return compiled


async def _all_policies(call: ManagementCall) -> list[JsonObject]:
    queues, exchanges = await all_queues(call), await all_exchanges(call)
    return await call.convert(len(queues) + len(exchanges), lambda: [*_policies(queues, exchanges)])


def _policies(
    queues: Sequence[QueueInfo], exchanges: Sequence[ExchangeInfo]
) -> Iterator[JsonObject]:
    """Yields a policy for each queue or exchange that has settings beside its arguments."""
    for queue in queues:
        if definition := policy_definition(queue.policy):
            yield _policy(queue, policy_name(queue), "queues", definition)
    for exchange in exchanges:
        if exchange.config.HasField("default_alternate_exchange"):
            definition = {ALTERNATE_EXCHANGE: exchange.config.default_alternate_exchange}
            yield _policy(exchange, f"exchange.{exchange.name}", "exchanges", definition)


def _policy(
    target: QueueInfo | ExchangeInfo, name: str, apply_to: str, definition: JsonObject
) -> JsonObject:
    literal = _SPECIAL.sub(r"\\\g<0>", target.name)
    return {
        "vhost": vhost_of(target.namespace),
        "name": name,
        "pattern": f"^{literal}$",
        "apply-to": apply_to,
        "definition": definition,
        "priority": 0,
    }


def _queue(info: QueueInfo) -> JsonObject:
    return {
        "name": info.name,
        "vhost": vhost_of(info.namespace),
        "durable": info.config.durable,
        "auto_delete": info.config.auto_delete,
        "arguments": declared_arguments(info.config),
    }
