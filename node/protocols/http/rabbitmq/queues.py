"""Serves /api/queues.

A queue's JSON object has three parts: its settings from the catalog, the nodes of its replicas, and
its counts. Only its leader knows the counts, so a paged list asks only for those of its page. If it
is sorted by name, it also reads only the settings of its page.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial

from node.api.queues.calls import QueueTotals
from node.api.topics.topology import Topic
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.protocols.amqp import arguments
from node.protocols.amqp.declarations import RESERVED_PREFIX, rabbitmq_texts, reserved_text
from node.protocols.amqp.errors import access_refused, not_found
from node.protocols.amqp.handshake import node_name
from node.protocols.amqp.methods import QueueDeclare
from node.protocols.amqp.queues import apply_declaration
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ITEM_BYTES, ManagementCall, no_content
from node.protocols.http.rabbitmq.connections import consumer_items
from node.protocols.http.request_parts import TIMEOUT_HEADER
from node.protocols.rabbitmq_json.policy_json import effective_definition, own_policy_identity
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.policies_pb2 import Policy

TOTALS = ("messages", "messages_ready", "messages_unacknowledged")
_COUNT_FIELDS = (*TOTALS, "messages_delayed", "consumers", "message_stats", "state")
_NAME_ORDERS = ("", "name", "vhost")
_NODE_FIELDS = ("node", "leader", "members", "online")

# Returns the effective definition for a namespace, a policy's name and an operator policy's name.
_Definitions = Callable[[str, str, str], JsonObject]
_Key = tuple[str, str]  # the virtual host and the name
_Listed = tuple[JsonObject, pb.QueueInfo]
_WARNINGS_MAX = 4  # Proxies limit the size of headers.


async def named_queue(call: ManagementCall, name: str) -> pb.QueueInfo:
    """Returns a queue without its counts, for which it needs no leader."""
    request = pb.ListQueuesRequest(names=[name], **call.scope)
    for info in (await call.api.queues.list_queues(request, call.context)).queues:
        return info
    return await _counted_queue(call, name)  # This tells a missing queue from a hidden one.


async def list_queues(call: ManagementCall) -> JsonReply:
    if TIMEOUT_HEADER not in call.exchange.request.headers:
        # Without a deadline, each part of a long list gets the broker's default time.
        call.exchange.context = replace(call.context, deadline=None)
    is_paged = "page" in call.query
    if is_paged and call.query.get("sort", "") in _NAME_ORDERS and not call.has_many_queues:
        names = await call.api.queues.names(call.namespace or None, call.context)
        vhost = cache(vhost_of)
        items = [{"name": name, "vhost": vhost(namespace)} for namespace, name in names]
        return await listing.listed(call, items, partial(_describe, call))
    # The name filter applies only to paged lists. The broker can apply a plain text early.
    is_searched = is_paged and not call.is_set("use_regex")
    are_counted = _wants_counts(call) and not is_paged
    infos = await call.queues(
        containing=call.query.get("name", "") if is_searched else "", with_counts=are_counted
    )
    definitions = await _definitions(call, infos)
    items = await call.convert(len(infos), lambda: [_settings(one, definitions) for one in infos])
    by_name = {_key_of(item): info for item, info in zip(items, infos, strict=True)}
    complete = partial(_complete, call, by_name, are_counted=are_counted)
    return await listing.listed(call, items, complete)


async def get_queue(call: ManagementCall) -> JsonReply:
    info = await _counted_queue(call, call.path["name"])
    item = _settings(info, await _definitions(call, [info]))
    await _add_nodes(call, [(item, info)])
    await _add_counts(call, [(item, info)])
    if not call.is_set("disable_stats") and listing.wants(call, ["consumer_details"]):
        item["consumer_details"] = await consumer_items(call, info.name)
    return listing.single(call, item, size=info.consumers * ITEM_BYTES)


async def declare_queue(call: ManagementCall) -> JsonReply:
    name = call.path["name"]
    if name.startswith(RESERVED_PREFIX):
        raise access_refused(reserved_text("queue", name))
    method = QueueDeclare(
        arguments=call.arguments(),
        durable=call.flag("durable"),
        auto_delete=call.flag("auto_delete"),
    )
    with rabbitmq_texts("queue", name, call.namespace):
        response = await apply_declaration(
            call.api, method, name, call.vhost_context, replaces_arguments=True
        )
    return no_content(is_created=not response.already_existed)


async def delete_queue(call: ManagementCall) -> JsonReply:
    request = pb.DeleteQueueRequest(
        name=call.path["name"],
        namespace=call.namespace,
        if_unused=call.is_set("if-unused"),
        if_empty=call.is_set("if-empty"),
    )
    with rabbitmq_texts("queue", request.name, call.namespace):
        response = await call.api.queues.delete_queue(request, call.context, spares_letters=True)
        if not response.existed:
            raise not_found("queue", request.name, call.namespace)
    return no_content()


async def purge_queue(call: ManagementCall) -> JsonReply:
    request = pb.PurgeQueueRequest(name=call.path["name"], namespace=call.namespace)
    with rabbitmq_texts("queue", request.name, call.namespace):
        purged = await call.api.queues.purge_with_letters(request, call.context)
    # RabbitMQ's reply has no body, so the warnings go into a header. JSON quotes them in ASCII.
    warnings = ", ".join(f"199 - {json.dumps(text)}" for text in purged.warnings[:_WARNINGS_MAX])
    return no_content(headers={"Warning": warnings} if warnings else None)


def totals_of(parts: Sequence[QueueTotals]) -> JsonObject:
    ready = sum(part.ready_messages for part in parts)
    held = sum(part.unacknowledged_messages for part in parts)
    dead_letters = sum(part.departing_messages for part in parts)
    return dict(zip(TOTALS, (ready + held + dead_letters, ready, held), strict=True))


async def _counted_queue(call: ManagementCall, name: str) -> pb.QueueInfo:
    request = pb.GetQueueRequest(name=name, namespace=call.namespace)
    with rabbitmq_texts("queue", name, call.namespace):
        return (await call.api.queues.get_queue(request, call.context)).queue


def _key_of(item: JsonObject) -> _Key:
    return item["vhost"], item["name"]


def _wants_counts(call: ManagementCall) -> bool:
    are_disabled = call.is_set("disable_stats") and not call.is_set("enable_queue_totals")
    return not are_disabled and listing.wants(call, _COUNT_FIELDS)


async def _describe(call: ManagementCall, items: list[JsonObject]) -> None:
    """Completes items that have only a name, and removes those whose queues are gone by now."""
    queues = await _with_infos(call, items, with_counts=_wants_counts(call))
    definitions = await _definitions(call, [info for _, info in queues])
    async for item, info in paced(queues):
        item |= _settings(info, definitions)
    infos = {_key_of(item): info for item, info in queues}
    items[:] = [item for item in items if _key_of(item) in infos]
    await _complete(call, infos, items, are_counted=True)


async def _complete(
    call: ManagementCall,
    infos: dict[_Key, pb.QueueInfo],
    items: list[JsonObject],
    *,
    are_counted: bool,
) -> None:
    """Adds the nodes and the counts to `items`, as far as the request shows or sorts by them."""
    queues = [(item, infos[_key_of(item)]) for item in items]
    if listing.wants(call, _NODE_FIELDS):
        await _add_nodes(call, queues)
    if _wants_counts(call):
        counted = queues if are_counted else await _with_infos(call, items, with_counts=True)
        await _add_counts(call, counted)


async def _with_infos(
    call: ManagementCall, items: list[JsonObject], *, with_counts: bool
) -> list[_Listed]:
    by_name = {_key_of(item): item for item in items}
    queues = []
    for names in slices(sorted({name for _, name in by_name}), PAGE_SIZE_MAX):
        request = pb.ListQueuesRequest(names=names, with_counts=with_counts, **call.scope)
        for info in await call.all_pages(call.api.queues.list_queues, request, "queues"):
            key = vhost_of(info.namespace), info.name
            if key in by_name:  # The name may also exist in other virtual hosts.
                queues.append((by_name[key], info))
    return queues


async def _add_counts(call: ManagementCall, queues: Sequence[_Listed]) -> None:
    """Adds the states and the counts. A queue whose counts are only late is still running."""
    async for item, info in paced(queues):
        if info.HasField("ready_messages"):
            item |= _counts(info)
        else:
            is_down = call.api.queues.is_down(info.name, call.context, info.namespace)
            item["state"] = "down" if is_down else _state(info)


async def _add_nodes(call: ManagementCall, queues: Sequence[_Listed]) -> None:
    topology = call.api.admin.topology

    def name_of(worker_id: int) -> str:
        return node_name(topology.node_of(worker_id))

    def fields_of(topic: Topic) -> JsonObject:
        partition = topology.partition_replicas(topic)[0]
        return {
            "node": name_of(partition.leader or partition.replicas[0]),
            "leader": name_of(partition.leader) if partition.leader else None,
            "members": [*map(name_of, partition.replicas)],
            "online": [*map(name_of, partition.live_replicas)],
        }

    # A replicated queue is stored in a topic. An exclusive one has none.
    names = dict.fromkeys(info.topic for _, info in queues if info.topic)
    topics = await topology.find_topics(names, call.context, within_s=0, is_for_sending=False)
    by_group: dict[int, JsonObject] = {}  # Shared queues have the nodes of their Raft group.
    async for item, info in paced(queues):
        if isinstance(topic := topics.get(info.topic), Topic):
            group_id = topology.raft_group_of(topic.group_ids[0])
            if group_id not in by_group:
                by_group[group_id] = fields_of(topic)
            item |= by_group[group_id]


async def _definitions(call: ManagementCall, infos: Sequence[pb.QueueInfo]) -> _Definitions:
    policies: dict[tuple[str, str, bool], Policy] = {}
    if any(info.policy_name or info.operator_policy_name for info in infos):
        policies = {
            (one.namespace, one.name, one.is_operator): one for one in await call.policies()
        }

    @cache
    def merged(namespace: str, name: str, operator: str) -> JsonObject:
        return effective_definition(
            policies.get((namespace, name, False)), policies.get((namespace, operator, True))
        )

    return merged


def _settings(info: pb.QueueInfo, definitions: _Definitions) -> JsonObject:
    # There is no `delivery_limit`: NServiceBus would answer any value with a new policy.
    # Settings stored beside the queue's arguments are shown as a policy for this queue alone.
    own = arguments.policy_definition(info.policy) if info.HasField("policy") else {}
    own_name = own_policy_identity("queue", info.name)[0] if own else None
    definition = own | definitions(info.namespace, info.policy_name, info.operator_policy_name)
    item = {
        "name": info.name,
        "vhost": vhost_of(info.namespace),
        **_declaration(info.config.SerializeToString()),
        "exclusive": info.HasField("exclusive_node_id"),
        "policy": info.policy_name or own_name,
        "operator_policy": info.operator_policy_name or None,
        "effective_policy_definition": definition,
    }
    if item["exclusive"]:
        item["node"] = node_name(info.exclusive_node_id)
    return item


@lru_cache(maxsize=64)  # The queues of a long list have few different declarations.
def _declaration(serialized: bytes) -> JsonObject:
    config = pb.QueueConfig.FromString(serialized)
    return {
        "type": arguments.queue_type(config),
        "durable": config.durable,
        "auto_delete": config.auto_delete,
        "arguments": arguments.declared_arguments(config),
    }


def _state(info: pb.QueueInfo) -> str:
    """RabbitMQ cannot pause a queue, so the word for that is LavinMQ's."""
    return "paused" if info.controls.paused else "running"


def _counts(info: pb.QueueInfo) -> JsonObject:
    total = QueueTotals()
    total.add(info)
    counts = totals_of([total]) | {"state": _state(info), "messages_delayed": info.delayed_messages}
    if info.HasField("consumers"):
        counts["consumers"] = info.consumers
    if info.HasField("activity"):
        counts["message_stats"] = _message_stats(info.activity)
    return counts


def _message_stats(activity: pb.QueueActivity) -> JsonObject:
    stats: JsonObject = {}
    for name, meter in (
        ("publish", activity.published),
        ("deliver_get", activity.delivered),
        ("ack", activity.acknowledged),
    ):
        stats |= {name: meter.total, f"{name}_details": {"rate": round(meter.per_second, 3)}}
    return stats
