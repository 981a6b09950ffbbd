"""Exports the topology in RabbitMQ's format."""

from __future__ import annotations

from node.api.exchanges import sns_bindings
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
)
from node.protocols.http.rabbitmq.exchanges import all_exchanges, exchange_item
from node.protocols.http.rabbitmq.overview import versions
from node.protocols.http.rabbitmq.policies import policy_items
from node.protocols.http.rabbitmq.vhosts import (
    find_hosts,
    limit_items,
    metadata_of,
)
from node.protocols.rabbitmq_json.policy_json import policy_item
from node.v1.virtual_hosts_pb2 import VirtualHost
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.queues_pb2 import QueueInfo

_LIMITS = "vhost-limits"
ACCESS_SECTIONS = ("users", "permissions", "topic_permissions")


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
    empty: JsonObject = {name: [] for name in (*ACCESS_SECTIONS, "global_parameters")}
    return {"vhosts": vhosts, **empty, **sections}


async def list_parameters(call: ManagementCall) -> JsonReply:
    policies = await call.policies()
    hosts = await find_hosts(call)
    items = await call.convert(len(policies) + len(hosts), lambda: _parameters(policies, hosts))
    wanted = call.path.get("component")
    return await listing.listed(call, [one for one in items if wanted in (None, one["component"])])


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
