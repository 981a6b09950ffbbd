"""Exports and imports the topology in RabbitMQ's format."""

from __future__ import annotations

import json

from node.api.exchanges import sns_bindings
from node.base.rpc.errors import RequestRefused
from node.definitions.rabbitmq.applying import TopologyImporter
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.plan import ImportPlan
from node.definitions.rabbitmq.report import ImportReport
from node.protocols.amqp.arguments import declared_arguments
from node.protocols.amqp.handshake import RABBITMQ_VERSION
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.bindings import binding_item, stored_bindings
from node.protocols.http.rabbitmq.call import (
    ITEM_BYTES,
    ManagementCall,
    document,
    no_content,
    refusal_of,
)
from node.protocols.http.rabbitmq.exchanges import all_exchanges, exchange_item
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.http.rabbitmq.overview import versions
from node.protocols.http.rabbitmq.policies import policy_items
from node.protocols.http.rabbitmq.vhosts import (
    find_hosts,
    limit_items,
    metadata_of,
)
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.protocols.rabbitmq_json.policy_json import policy_item
from node.v1.virtual_hosts_pb2 import VirtualHost
from quorumq.errors import QuorumqError
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.queues_pb2 import QueueInfo
from quorumq.v1.security_pb2 import ListUsersRequest

_LIMITS = "vhost-limits"
_ACCESS_SECTIONS = ("users", "permissions", "topic_permissions")


async def export(call: ManagementCall) -> JsonReply:
    """Leaves out exclusive queues with their bindings, and everything about users."""
    queues = [queue for queue in await call.queues() if queue.topic]
    exchanges = [one for one in await all_exchanges(call) if not one.predeclared]
    bindings = await stored_bindings(call)
    policies = await call.policies()
    hosts = await find_hosts(call)
    head = {"rabbit_version": RABBITMQ_VERSION, **versions(call)}

    def render() -> JsonObject:
        for queue in queues:
            queue.policy.ClearField("priority_max")  # JMS queues have it, but no policy can.
        exported_queues = {(queue.namespace, queue.name) for queue in queues}
        sections = {
            "parameters": _parameters(policies, hosts),
            "policies": policy_items(policies, queues, exchanges),
            "queues": [*map(_queue, queues)],
            "exchanges": [*map(exchange_item, exchanges)],
            "bindings": [
                binding_item(binding)
                for binding in bindings
                if not binding.queue
                or (binding.namespace, binding.queue) in exported_queues
                or sns_bindings.is_subscription(binding)  # It needs no queue.
            ],
        }
        if call.namespace:
            return head | _for_one_vhost(sections, call.namespace)
        return head | _for_all_vhosts(sections, hosts)

    count = len(queues) + len(exchanges) + len(bindings) + len(policies) + len(hosts)
    return JsonReply(render, count * ITEM_BYTES)


def _for_one_vhost(sections: dict[str, list[JsonObject]], namespace: str) -> JsonObject:
    """Removes the virtual host from the items, so that they can be imported into any other."""
    for items in sections.values():
        for item in items:
            del item["vhost"]
    return {"original_vhost_name": vhost_of(namespace), **sections}


def _for_all_vhosts(sections: dict[str, list[JsonObject]], hosts: list[VirtualHost]) -> JsonObject:
    """Adds the list of virtual hosts, and the sections that are always exported empty."""
    settings = {vhost_of(host.namespace): {"metadata": metadata_of(host)} for host in hosts}
    in_use = {item["vhost"] for items in sections.values() for item in items}
    vhosts = [
        {"name": name, **settings.get(name, {})} for name in sorted({"/", *settings, *in_use})
    ]
    empty: JsonObject = {name: [] for name in (*_ACCESS_SECTIONS, "global_parameters")}
    return {"vhosts": vhosts, **empty, **sections}


async def list_parameters(call: ManagementCall) -> JsonReply:
    policies = await call.policies()
    hosts = await find_hosts(call)
    items = await call.convert(len(policies) + len(hosts), lambda: _parameters(policies, hosts))
    wanted = call.path.get("component")
    return await listing.listed(call, [one for one in items if wanted in (None, one["component"])])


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
    with_users = vhost is None and any(body.get(section) for section in _ACCESS_SECTIONS)
    if with_users:  # A caller who may not manage users is refused before anything changes.
        await call.api.security.list_users(ListUsersRequest(), call.context)
    return await call.exchange.convert(
        size, lambda: ImportPlan(file, report, with_users=with_users)
    )


def _parameters(policies: list[Policy], hosts: list[VirtualHost]) -> list[JsonObject]:
    limits = [{"name": "limits", "component": _LIMITS, **one} for one in limit_items(hosts)]
    return [_parameter(one) for one in policies if one.is_operator] + limits


def _parameter(operator_policy: Policy) -> JsonObject:
    value = policy_item(operator_policy)
    identity = {"vhost": value.pop("vhost"), "name": value.pop("name")}
    return {**identity, "component": "operator_policy", "value": value}


def _queue(info: QueueInfo) -> JsonObject:
    return {
        "name": info.name,
        "vhost": vhost_of(info.namespace),
        "durable": info.config.durable,
        "auto_delete": info.config.auto_delete,
        "arguments": declared_arguments(info.config),
    }
