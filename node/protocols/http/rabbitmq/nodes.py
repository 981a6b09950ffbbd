"""Serves /api/nodes."""

from __future__ import annotations

from node.base.config import PROTOCOLS
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ManagementCall, missing, node_name
from quorumq.v1 import admin_pb2 as pb

_RENAMED = {"mqtt_websocket": "http/web-mqtt", "stomp_websocket": "http/web-stomp"}
_ENCRYPTED = {
    "amqp": "amqp/ssl",
    "http": "https",
    "mqtt": "mqtt/ssl",
    "mqtt_websocket": "https/web-mqtt",
    "stomp": "stomp/ssl",
    "stomp_websocket": "https/web-stomp",
}


async def cluster_view(call: ManagementCall) -> pb.GetClusterResponse:
    return await call.api.admin.get_cluster(pb.GetClusterRequest(), call.context)


async def list_nodes(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, [*map(_item, (await cluster_view(call)).nodes)])


async def get_node(call: ManagementCall) -> JsonReply:
    for info in (await cluster_view(call)).nodes:
        if node_name(info.node_id) == call.path["name"]:
            return listing.single(call, _item(info))
    raise missing(f"there is no node '{call.path['name']}'")


def own_listeners(call: ManagementCall) -> dict[str, str]:
    """Returns this node's endpoints by protocol, under RabbitMQ's names where it has them."""
    config = call.server.node.config
    listeners = {"grpc": config.listen, "clustering": config.peer_listen}
    for protocol in sorted(("http", *PROTOCOLS)):
        if endpoint := getattr(config, f"{protocol}_listen"):
            if config.tls_mode != "required" or protocol not in _ENCRYPTED:
                listeners[_RENAMED.get(protocol, protocol)] = endpoint
            if config.tls_cert_file and protocol in _ENCRYPTED:
                listeners[_ENCRYPTED[protocol]] = endpoint
    return listeners


def _item(info: pb.NodeInfo) -> JsonObject:
    item = {
        "name": node_name(info.node_id),
        "type": "disc",
        "running": info.state != pb.NODE_STATE_DEAD,
        "being_drained": info.state in (pb.NODE_STATE_DRAINING, pb.NODE_STATE_DRAINED),
        # Raft has no split brain, and a node has no memory alarm.
        "partitions": [],
        "mem_alarm": False,
        "disk_free_alarm": info.disk_full,
        "product_version": info.version,
    }
    if info.disk_total_bytes:
        item["disk_free"] = info.disk_free_bytes
    return item
