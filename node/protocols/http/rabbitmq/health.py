"""Serves the health checks. A check that fails answers 503."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from cluster.addresses import port_of
from node.base.work.pace import paced
from node.protocols.amqp.handshake import node_name
from node.protocols.http import json_input
from node.protocols.http.exchange import JsonReply
from node.protocols.http.rabbitmq.call import ManagementCall, document
from node.protocols.http.rabbitmq.overview import cluster_view, own_listeners
from quorumq.v1 import admin_pb2 as pb

_DAY_MS = 86_400_000
_DAYS = {"days": 1, "weeks": 7, "months": 30, "years": 365}
_PROTOCOL_ALIASES = {"amqp091": "amqp", "amqp-0-9-1": "amqp", "amqps": "amqp/ssl"}
_QUEUES_SHOWN = 100


async def check_ready(call: ManagementCall) -> JsonReply:
    """Passes if this node takes requests and reaches a leader of the catalog."""
    if call.server.is_draining:
        return _failed("this node is shutting down")
    if not call.api.admin.topology.controller:
        return _failed("this node reaches no leader of the cluster's catalog")
    return _passed()


async def check_alarms(call: ManagementCall) -> JsonReply:
    return _alarms([*(await cluster_view(call)).nodes])


async def check_local_alarms(call: ManagementCall) -> JsonReply:
    view = await cluster_view(call)
    return _alarms([node for node in view.nodes if node.node_id == view.answering_node_id])


async def check_quorum_critical(call: ManagementCall) -> JsonReply:
    """Fails if a partition or the nodes as a whole would lose their majority without this node."""
    nodes = (await cluster_view(call)).nodes
    if len(nodes) == 1:
        return _passed(reason="single node cluster")
    topology = call.api.admin.topology
    own = call.server.node.config.machine_id
    critical = []
    topics = await topology.all_topics(call.context) + topology.stand_ins()
    async for topic in paced(topics):
        for partition in topology.partition_replicas(topic):
            live_nodes = [*map(topology.node_of, partition.live_replicas)]
            members = [*map(topology.node_of, partition.replicas)]
            if _is_needed_for_majority(own, live_nodes, members):
                critical.append({"name": topic.name, "type": "quorum"})
                break
    if critical:
        reason = "partitions would lose their majority if this node were stopped"
        return _failed(reason, queues=critical[:_QUEUES_SHOWN])
    # Only worker 0 of a node, which has the node's id, votes in the controller.
    reachable = {one.node_id for one in topology.listeners("amqp") if one.is_reachable}
    live = [node.node_id for node in nodes if node.node_id in reachable]
    if _is_needed_for_majority(own, live, [node.node_id for node in nodes]):
        return _failed("the cluster would lose its majority if this node were stopped", queues=[])
    return _passed()


async def check_port(call: ManagementCall) -> JsonReply:
    port = json_input.as_integer(call.path["port"], "port", 0, 65_535)
    ports = [port_of(endpoint) for endpoint in own_listeners(call).values()]
    if port not in ports:
        return _failed("No active listener", missing=port, ports=ports)
    return _passed(port=port)


async def check_protocols(call: ManagementCall) -> JsonReply:
    protocols = [*own_listeners(call)]
    asked = (_PROTOCOL_ALIASES.get(name, name) for name in call.path["names"].lower().split(","))
    if absent := [name for name in asked if name not in protocols]:
        return _failed("No active listener", missing=absent, protocols=protocols)
    return _passed(protocols=protocols)


async def check_certificate(call: ManagementCall) -> JsonReply:
    count = json_input.as_integer(call.path["count"], "the period")
    days = count * _DAYS[json_input.as_choice(call.path["unit"], "the unit", _DAYS)]
    node = call.server.node
    expires_at_ms = node.certificate_expires_at_ms()
    if expires_at_ms is not None and expires_at_ms < node.wall_ms() + days * _DAY_MS:
        expired = [{"node": node_name(node.config.machine_id), "expires_at_ms": expires_at_ms}]
        return _failed("Certificates expiring", expired=expired)
    return _passed()


async def check_connection_limit(call: ManagementCall) -> JsonReply:
    node = call.server.node
    amqp = node.counters.protocols.get("amqp")
    limit = node.config.amqp_connections_max
    if amqp is not None and amqp.connections >= limit:
        return _failed(f"this node has reached its limit of {limit} AMQP connections")
    return _passed()


async def check_ready_for_clients(call: ManagementCall) -> JsonReply:
    if not call.server.node.config.amqp_listen:
        return _failed("this node does not serve AMQP; set amqp_listen")
    ready = await check_ready(call)
    return await check_connection_limit(call) if ready.status == 200 else ready


def _is_needed_for_majority(node_id: int, live: Sequence[int], members: Sequence[int]) -> bool:
    """This node counts even if it is not `live`, since its other workers may only seem silent."""
    return node_id in members and len(live) - live.count(node_id) <= len(members) // 2


def _alarms(nodes: list[pb.NodeInfo]) -> JsonReply:
    alarms = [
        {"node": node_name(node.node_id), "resource": resource}
        for node in nodes
        for resource, is_set in (("disk", node.disk_full), ("memory", node.memory_alarm))
        if is_set
    ]
    return _failed("resource alarm(s) in effect", alarms=alarms) if alarms else _passed()


def _passed(**details: Any) -> JsonReply:
    return document({"status": "ok", **details})


def _failed(reason: str, **details: Any) -> JsonReply:
    return document({"status": "failed", "reason": reason, **details}, status=503)
