"""Serves /api/exchanges."""

from __future__ import annotations

from node.api.policy_rules import ExchangePolicies
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.arguments import (
    DECLARABLE_TYPES,
    exchange_config,
    exchange_declaration,
    unrecorded,
)
from node.protocols.amqp.declarations import RESERVED_PREFIX, rabbitmq_texts, reserved_text
from node.protocols.amqp.errors import access_refused, not_found, precondition_failed, resource
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ManagementCall, no_content
from node.protocols.rabbitmq_json.items import PREDECLARED
from node.protocols.rabbitmq_json.policy_json import effective_definition
from quorumq.v1 import routing_pb2 as pb


def exchange_named(segment: str) -> str:
    """Returns the exchange that a path names. A path cannot contain the empty name."""
    return "" if segment == "amq.default" else segment


async def all_exchanges(call: ManagementCall) -> list[pb.ExchangeInfo]:
    request = pb.ListExchangesRequest(**call.scope)
    return await call.all_pages(call.api.routing.list_exchanges, request, "exchanges")


async def named_exchange(call: ManagementCall, name: str) -> pb.ExchangeInfo:
    request = pb.GetExchangeRequest(name=name, namespace=call.namespace)
    with rabbitmq_texts("exchange", name, call.namespace):
        return (await call.api.routing.get_exchange(request, call.context)).exchange


async def list_exchanges(call: ManagementCall) -> JsonReply:
    infos = await all_exchanges(call)
    return await listing.listed(call, await _with_policies(call, infos))


async def get_exchange(call: ManagementCall) -> JsonReply:
    info = await named_exchange(call, exchange_named(call.path["name"]))
    return listing.single(call, (await _with_policies(call, [info]))[0])


async def declare_exchange(call: ManagementCall) -> JsonReply:
    name = call.path["name"]
    kind = call.text("type")
    if kind not in DECLARABLE_TYPES:
        raise precondition_failed(f"unknown exchange type '{kind}'")
    if name.startswith(RESERVED_PREFIX) and name not in PREDECLARED:
        raise access_refused(reserved_text("exchange", name))
    arguments = call.arguments()
    with rabbitmq_texts("exchange", name, call.namespace):
        config = exchange_config(
            kind,
            arguments,
            durable=call.flag("durable"),
            auto_delete=call.flag("auto_delete"),
            internal=call.flag("internal"),
        )
        request = pb.DeclareExchangeRequest(name=name, namespace=call.namespace, config=config)
        response = await call.api.routing.declare_exchange(request, call.context)
    ignored = unrecorded(arguments, config.arguments_json)
    call.api.ignored_settings.of_exchange(name, ignored, call.vhost_context)
    return no_content(is_created=not response.already_existed)


async def delete_exchange(call: ManagementCall) -> JsonReply:
    name = call.path["name"]
    if_unused = call.is_set("if-unused")
    what = resource("exchange", name, call.namespace)
    if name.startswith(RESERVED_PREFIX):
        raise access_refused(f"deletion of system {what} not allowed")
    request = pb.DeleteExchangeRequest(name=name, namespace=call.namespace, if_unused=if_unused)
    try:
        response = await call.api.routing.delete_exchange(request, call.context)
    except RequestRefused as refused:
        if refused.reason == "OPERATION_CONFLICT" and if_unused:
            raise precondition_failed(f"{what} in use") from None
        raise
    if not response.existed:
        raise not_found("exchange", name, call.namespace)
    return no_content()


async def _with_policies(call: ManagementCall, infos: list[pb.ExchangeInfo]) -> list[JsonObject]:
    stored = await call.policies()

    def render() -> list[JsonObject]:
        policies = ExchangePolicies(stored)
        items = [*map(exchange_item, infos)]
        for info, item in zip(infos, items, strict=True):
            policy, operator = policies.of(info.namespace, info.name)
            if policy or operator:
                item["policy"] = policy.name if policy else None
                item["operator_policy"] = operator.name if operator else None
                item["effective_policy_definition"] = effective_definition(policy, operator)
        return items

    return await call.convert(len(infos) * (1 + len(stored)), render)


def exchange_item(info: pb.ExchangeInfo) -> JsonObject:
    kind, arguments = exchange_declaration(info.config)
    return {
        "name": info.name,
        "vhost": vhost_of(info.namespace),
        "type": kind,
        "durable": info.config.durable,
        "auto_delete": info.config.auto_delete,
        "internal": info.config.internal,
        "arguments": arguments,
    }
