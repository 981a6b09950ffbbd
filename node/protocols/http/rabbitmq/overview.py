"""Describes the broker: its overview, nodes, feature flags and the caller."""

from __future__ import annotations

from cluster.addresses import host_of, port_of
from node.api.auth.permissions import Action, Permission
from node.base.config import PROTOCOLS
from node.protocols.amqp.arguments import DECLARABLE_TYPES
from node.protocols.amqp.handshake import PRODUCT, RABBITMQ_VERSION, node_name
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ManagementCall, document, missing
from node.protocols.http.rabbitmq.connections import all_connections
from node.protocols.http.rabbitmq.exchanges import all_exchanges
from node.protocols.http.rabbitmq.queues import totals_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.admin_pb2 import GetStatisticsRequest
from quorumq.v1.security_pb2 import WhoAmIRequest

_FEATURE_FLAGS = {
    "implicit_default_bindings": "Every queue is bound to the default exchange",
    "quorum_queue": "Queues are replicated with Raft",
    "stream_filtering": "Consumers of a stream can filter its messages",
    "stream_queue": "Queues can have the type stream",
}

_LISTENER_NAMES = {"mqtt_websocket": "http/web-mqtt", "stomp_websocket": "http/web-stomp"}
_TLS_LISTENER_NAMES = {
    "amqp": "amqp/ssl",
    "http": "https",
    "mqtt": "mqtt/ssl",
    "mqtt_websocket": "https/web-mqtt",
    "stomp": "stomp/ssl",
    "stomp_websocket": "https/web-stomp",
}


def versions(call: ManagementCall) -> JsonObject:
    return {
        "rabbitmq_version": RABBITMQ_VERSION,
        "product_name": PRODUCT,
        "product_version": call.server.node.version,
    }


async def get_overview(call: ManagementCall) -> JsonReply:
    node = call.server.node
    name = node_name(node.config.machine_id)
    overview = versions(call) | {
        "management_version": RABBITMQ_VERSION,
        "cluster_name": node.cluster_id(),
        "node": name,
        "rates_mode": "basic",
        "disable_stats": False,
        "enable_queue_totals": True,
        "default_queue_type": "classic",
        "exchange_types": [{"name": kind, "enabled": True} for kind in DECLARABLE_TYPES],
        "listeners": [
            {
                "node": name,
                "protocol": protocol,
                "ip_address": host_of(endpoint),
                "port": port_of(endpoint),
            }
            for protocol, endpoint in own_listeners(call).items()
        ],
    }
    if wants_counts(call, "object_totals", "queue_totals", "message_stats"):
        overview |= await _overview_totals(call)
    return listing.single(call, overview)


async def get_version(_call: ManagementCall) -> JsonReply:
    return document(RABBITMQ_VERSION)


async def get_cluster_name(call: ManagementCall) -> JsonReply:
    return document({"name": call.server.node.cluster_id()})


async def list_feature_flags(call: ManagementCall) -> JsonReply:
    common = {"state": "enabled", "stability": "required", "provided_by": PRODUCT, "doc_url": ""}
    flags = [{"name": name, "desc": text, **common} for name, text in _FEATURE_FLAGS.items()]
    return await listing.listed(call, flags)


async def who_am_i(call: ManagementCall) -> JsonReply:
    context = call.context
    name = (await call.api.security.who_am_i(WhoAmIRequest(), context)).principal
    tag = "management"
    if context.has(Permission(Action.DESCRIBE)):
        tag = "administrator" if context.has(Permission(Action.ADMIN)) else "monitoring"
    return document({"name": name, "tags": [tag]})


async def _overview_totals(call: ManagementCall) -> JsonObject:
    connections = await all_connections(call)
    are_listed = not call.has_many_queues
    totals = [*(await call.api.queues.totals(None, call.context)).values()] if are_listed else []
    has_totals = are_listed and all(one.is_complete for one in totals)
    queue_count = sum(one.queues for one in totals)
    rates = [connection.rates for connection in connections]
    return {
        "queue_totals": totals_of(totals) if has_totals else {},
        "message_stats": {
            "publish_details": {"rate": sum((one.published_messages for one in rates), 0.0)},
            "deliver_get_details": {"rate": sum((one.delivered_messages for one in rates), 0.0)},
        },
        "object_totals": {
            "connections": len(connections),
            "channels": sum(connection.channel_count for connection in connections),
            "consumers": sum(connection.consumer_count for connection in connections),
            "queues": queue_count if are_listed else call.api.queues.shared_count(),
            "exchanges": len(await all_exchanges(call)),
        },
    }


def wants_counts(call: ManagementCall, *fields: str) -> bool:
    return not call.is_set("disable_stats") and listing.wants(call, fields)


async def cluster_view(call: ManagementCall) -> pb.GetClusterResponse:
    return await call.api.admin.get_cluster(pb.GetClusterRequest(), call.context)


async def list_nodes(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, [*map(_node_item, (await cluster_view(call)).nodes)])


async def get_node(call: ManagementCall) -> JsonReply:
    return listing.single(call, _node_item(await _named_node(call)))


async def get_node_memory(call: ManagementCall) -> JsonReply:
    """Has only the total. Telegraf accepts a null for a node that has not answered."""
    node_id = (await _named_node(call)).node_id
    sample = await call.api.admin.get_statistics(GetStatisticsRequest(max_items=1), call.context)
    for one in sample.nodes:
        if one.node_id == node_id and one.HasField("resident_bytes"):
            return document({"memory": {"strategy": "rss", "total": {"rss": one.resident_bytes}}})
    return document({"memory": None})


async def _named_node(call: ManagementCall) -> pb.NodeInfo:
    for info in (await cluster_view(call)).nodes:
        if node_name(info.node_id) == call.path["name"]:
            return info
    raise missing(f"there is no node '{call.path['name']}'")


def own_listeners(call: ManagementCall) -> dict[str, str]:
    """Returns this node's endpoints by protocol, under RabbitMQ's names where it has them."""
    config = call.server.node.config
    listeners = {"grpc": config.listen, "clustering": config.peer_listen}
    for protocol in sorted(("http", *PROTOCOLS)):
        if endpoint := getattr(config, f"{protocol}_listen"):
            # One port can serve both plaintext and TLS, which RabbitMQ lists as two listeners.
            if config.tls_mode != "required" or protocol not in _TLS_LISTENER_NAMES:
                listeners[_LISTENER_NAMES.get(protocol, protocol)] = endpoint
            if config.tls_cert_file and protocol in _TLS_LISTENER_NAMES:
                listeners[_TLS_LISTENER_NAMES[protocol]] = endpoint
    return listeners


def _node_item(info: pb.NodeInfo) -> JsonObject:
    item = {
        "name": node_name(info.node_id),
        "type": "disc",
        "running": info.state != pb.NODE_STATE_DEAD,
        "being_drained": info.state in (pb.NODE_STATE_DRAINING, pb.NODE_STATE_DRAINED),
        # Raft has no split brain.
        "partitions": [],
        "mem_alarm": info.memory_alarm,
        "disk_free_alarm": info.disk_full,
        "product_version": info.version,
    }
    if info.memory_limit_bytes:
        item["mem_limit"] = info.memory_limit_bytes
        item["mem_used"] = info.memory_used_bytes
    if info.disk_total_bytes:
        item["disk_free"] = info.disk_free_bytes
    return item
