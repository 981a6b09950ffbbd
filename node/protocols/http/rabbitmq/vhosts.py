"""Serves /api/vhosts and /api/vhost-limits.

A virtual host is a namespace, and `/` is the default one. It need not be created, so it may have
queues but no stored `VirtualHost` settings. `call.namespace` is empty if the path names none.
"""

from __future__ import annotations

from node.api.context import DEFAULT_NAMESPACE
from node.api.queues.calls import QueueTotals
from node.api.virtual_host_rules import LIMITS
from node.base.rpc.errors import bad_request
from node.protocols.amqp.arguments import QUEUE_TYPES
from node.protocols.amqp.vhosts import namespace_of, vhost_of
from node.protocols.http import json_input
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ManagementCall, missing, no_content, tags_of
from node.protocols.http.rabbitmq.exchanges import all_exchanges
from node.protocols.http.rabbitmq.overview import wants_counts
from node.protocols.http.rabbitmq.queues import TOTALS, totals_of
from node.v1.virtual_hosts_pb2 import PutVirtualHostRequest, VirtualHost


async def find_hosts(call: ManagementCall) -> list[VirtualHost]:
    """Returns the path's virtual host if it exists, or without one all that have settings."""
    wanted = VirtualHost(namespace=call.namespace)
    found = await call.api.virtual_hosts.find(wanted, call.context)
    is_configured = call.path.get("vhost") in ("/", *call.server.node.config.amqp_virtual_hosts)
    return [wanted] if is_configured and not found else found


async def require_hosts(call: ManagementCall) -> list[VirtualHost]:
    """Works like `find_hosts`, but refuses a path with an unknown virtual host."""
    found = await find_hosts(call)
    if call.namespace and not found:
        raise missing(f"vhost {call.path['vhost']} not found")
    return found


def own_namespace(vhost: str) -> str:
    """Refuses a name under which a change would reach or read back as another virtual host."""
    namespace = namespace_of(vhost)
    if vhost == DEFAULT_NAMESPACE:
        raise bad_request("vhost", "'default' is another name of '/'; choose a different one")
    if vhost_of(namespace) != vhost:
        raise bad_request("vhost", "the name is too long")
    return namespace


async def list_vhosts(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, await _items(call))


async def get_vhost(call: ManagementCall) -> JsonReply:
    (item,) = await _items(call)
    return listing.single(call, item)


async def put_vhost(call: ManagementCall) -> JsonReply:
    request = _settings_change(call.path["vhost"], call.exchange.body)
    existed = bool(await find_hosts(call))
    await call.api.virtual_hosts.put_virtual_host(request, call.context)
    return no_content(is_created=not existed)


def _settings_change(vhost: str, given: JsonObject) -> PutVirtualHostRequest:
    """The default queue type stays unless another is given."""
    for field in ("tracing", "protected_from_deletion"):
        if given.get(field) not in (None, False, "false"):
            raise bad_request(field, "is not supported")
    description = json_input.as_text(given.get("description") or "", "description")
    host = VirtualHost(
        namespace=own_namespace(vhost), description=description, tags=tags_of(given.get("tags"))
    )
    kind = given.get("default_queue_type") or given.get("defaultqueuetype")
    if kind not in (None, "", "undefined"):
        host.default_queue_type = json_input.as_choice(kind, "default_queue_type", QUEUE_TYPES)
    return PutVirtualHostRequest(host=host, fields=["description", "tags"])


def metadata_of(host: VirtualHost) -> JsonObject:
    return {
        "description": host.description,
        "tags": list(host.tags),
        "default_queue_type": host.default_queue_type or "classic",
    }


async def _items(call: ManagementCall) -> list[JsonObject]:
    """Describes the path's virtual host, or all. Message totals are left out if the queues are too
    many to list, or if the counts of one are unknown."""
    hosts = {host.namespace: host for host in await require_hosts(call)}
    with_counts = wants_counts(call, *TOTALS) and not call.has_many_queues
    scope = call.namespace or None
    totals = await call.api.queues.totals(scope, call.context) if with_counts else {}
    in_use = [*hosts, *totals]
    if not (with_counts or call.has_many_queues):
        in_use += (namespace for namespace, _ in await call.api.queues.names(scope, call.context))
    namespaces = await _shown_namespaces(call, in_use)

    def item_of(namespace: str) -> JsonObject:
        metadata = metadata_of(hosts.get(namespace) or VirtualHost())
        item = {"name": vhost_of(namespace), **metadata, "metadata": metadata, "tracing": False}
        total = totals.get(namespace, QueueTotals())
        if with_counts and total.is_complete:
            item |= totals_of([total])
        return item

    return await call.convert(len(namespaces), lambda: [*map(item_of, namespaces)])


async def _shown_namespaces(call: ManagementCall, in_use: list[str]) -> set[str]:
    """Returns the path's namespace, or else the configured ones, or else all that hold anything."""
    if call.namespace:
        return {call.namespace}
    if configured := call.server.node.config.amqp_virtual_hosts:
        return {*map(namespace_of, configured)}
    return {
        DEFAULT_NAMESPACE,
        *in_use,
        *(_shared_namespaces(call) if call.has_many_queues else ()),
        *(exchange.namespace for exchange in await all_exchanges(call)),
    }


def _shared_namespaces(call: ManagementCall) -> list[str]:
    """Returns the namespaces with shared topics if the caller may describe the cluster."""
    return call.api.queues.shared_namespaces() if call.context.may_list_all() else []


# --- limits --------------------------------------------------------------------------------------


async def list_limits(call: ManagementCall) -> JsonReply:
    hosts = await require_hosts(call)
    return await listing.listed(call, await call.convert(len(hosts), lambda: limit_items(hosts)))


async def put_limit(call: ManagementCall) -> JsonReply:
    return await _set_limit(call, call.exchange.body.get("value"))


async def delete_limit(call: ManagementCall) -> JsonReply:
    return await _set_limit(call, -1)


async def _set_limit(call: ManagementCall, value: object) -> JsonReply:
    """As in RabbitMQ, -1 removes a limit, and 0 allows nothing."""
    host = VirtualHost(namespace=own_namespace(call.path["vhost"]))
    field = LIMITS[json_input.as_choice(call.path["name"], "limit", LIMITS)]
    limit = json_input.as_integer(value, "value", -1, json_input.UINT32_MAX)
    if limit >= 0:
        setattr(host, field, limit)
    await require_hosts(call)
    request = PutVirtualHostRequest(host=host, fields=[field])
    await call.api.virtual_hosts.put_virtual_host(request, call.context)
    return no_content()


def limit_items(hosts: list[VirtualHost]) -> list[JsonObject]:
    items: list[JsonObject] = []
    for host in hosts:
        present = {field.name: value for field, value in host.ListFields()}
        limits = {name: present[field] for name, field in LIMITS.items() if field in present}
        if limits:
            items.append({"vhost": vhost_of(host.namespace), "value": limits})
    return items
