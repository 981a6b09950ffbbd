"""Serves /api/connections, /api/channels and /api/consumers for the cluster's AMQP clients."""

from __future__ import annotations

import asyncio
from typing import Any

from node.base.rpc.errors import ignoring
from node.base.rpc.fan_out import for_each
from node.base.work.pace import paced
from node.protocols.amqp.handshake import node_name
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http import json_input
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ManagementCall, missing, no_content
from quorumq.v1 import connections_pb2 as pb

_ARROW = " -> "
_STATES = {"unread": "flow"}
_REASON_BYTES_MAX = 200
_DESCRIBED_AT_ONCE = 8


async def all_connections(call: ManagementCall) -> list[pb.ConnectionInfo]:
    wanted = _filter(call, user=call.path.get("user", ""))
    request = pb.ListConnectionsRequest(filter=wanted)
    return await call.all_pages(call.api.admin.list_connections, request, "connections")


async def consumer_items(call: ManagementCall, queue: str = "") -> list[JsonObject]:
    """Describes the consumers that `basic.consume` has started."""
    request = pb.ListConsumersRequest(filter=_filter(call, queue=queue))
    consumers = await call.all_pages(call.api.admin.list_consumers, request, "consumers")
    return await call.convert(
        len(consumers),
        lambda: [_consumer(info) for info in consumers if info.kind == pb.CONSUMER_KIND_PUSH],
    )


async def list_connections(call: ManagementCall) -> JsonReply:
    infos = await all_connections(call)
    items = await call.convert(len(infos), lambda: [*map(_connection, infos)])
    return await listing.listed(call, items)


async def get_connection(call: ManagementCall) -> JsonReply:
    return listing.single(call, _connection((await _described(call)).connection))


async def close_connection(call: ManagementCall) -> JsonReply:
    await _close(call, (await _described(call)).connection)
    return no_content()


async def close_of_user(call: ManagementCall) -> JsonReply:
    async for info in paced(await all_connections(call)):
        with ignoring("SESSION_NOT_FOUND"):  # It has closed meanwhile.
            await _close(call, info)
    return no_content()


async def _close(call: ManagementCall, info: pb.ConnectionInfo) -> None:
    given = json_input.as_utf8(call.exchange.request.headers.get("X-Reason", ""), "X-Reason")
    reason = given[:_REASON_BYTES_MAX].decode(errors="ignore")
    request = pb.CloseConnectionRequest(connection_id=info.connection_id, reason=reason)
    await call.api.admin.close_connection(request, call.context)


async def list_channels(call: ManagementCall) -> JsonReply:
    described = await _described(call)
    return await listing.listed(
        call, [_channel(described.connection, channel) for channel in described.channels]
    )


async def list_all_channels(call: ManagementCall) -> JsonReply:
    items: list[JsonObject] = []

    async def add(info: pb.ConnectionInfo) -> None:
        with ignoring("SESSION_NOT_FOUND"):  # It has closed meanwhile.
            described = await _described(call, info.connection_id)
            items.extend(_channel(described.connection, channel) for channel in described.channels)
        await asyncio.sleep(0)

    infos = (info for info in await all_connections(call) if info.channel_count)
    await for_each(infos, add, _DESCRIBED_AT_ONCE)
    return await listing.listed(call, items)


async def get_channel(call: ManagementCall) -> JsonReply:
    connection, _, number = call.path["name"].removesuffix(")").rpartition(" (")
    if connection:
        described = await _described(call, connection)
        for channel in described.channels:
            if str(channel.number) == number:
                return listing.single(call, _channel(described.connection, channel))
    raise missing(f"there is no channel '{call.path['name']}'")


async def list_consumers(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, await consumer_items(call))


async def _described(call: ManagementCall, name: str = "") -> pb.DescribeConnectionResponse:
    """Accepts a connection's name, or its id alone. The default is that of the path."""
    name = name or call.path["name"]
    request = pb.DescribeConnectionRequest(connection_id=name.rpartition(_ARROW)[2])
    described = await call.api.admin.describe_connection(request, call.context)
    if described.connection.protocol != "amqp":
        raise missing(f"'{name}' is not an AMQP connection")
    return described


def _filter(call: ManagementCall, **fields: Any) -> pb.ConnectionFilter:
    return pb.ConnectionFilter(protocol="amqp", namespace=call.namespace, **fields)


def _name(info: pb.ConnectionInfo) -> str:
    """Has the id where RabbitMQ has the server's address, which several nodes may share."""
    return f"{info.host}:{info.port}{_ARROW}{info.connection_id}"


def _common(info: pb.ConnectionInfo) -> JsonObject:
    return {
        "node": node_name(info.node_id),
        "user": info.user,
        "vhost": vhost_of(info.namespace) if info.namespace else "",
    }


def _peer(info: pb.ConnectionInfo) -> JsonObject:
    return {"peer_host": info.host, "peer_port": info.port}


def _connection(info: pb.ConnectionInfo) -> JsonObject:
    item: JsonObject = {
        "name": _name(info),
        **_common(info),
        **_peer(info),
        "type": "network",
        "protocol": "AMQP 1-0" if info.protocol_version else "AMQP 0-9-1",
        "state": _STATES.get(info.state, info.state),
        "ssl": info.is_encrypted,
        "connected_at": info.connected_at_ms,
        "timeout": info.heartbeat_ms // 1000,
        "channels": info.channel_count,
        "client_properties": {"product": info.client_library},
        "recv_oct": info.totals.received_bytes,
        "recv_oct_details": {"rate": info.rates.received_bytes},
        "send_oct": info.totals.sent_bytes,
        "send_oct_details": {"rate": info.rates.sent_bytes},
    }
    if info.protocol_version:
        item["container_id"] = info.container_id
    if info.client_name:
        item["user_provided_name"] = item["client_properties"]["connection_name"] = info.client_name
    return item


def _channel(info: pb.ConnectionInfo, channel: pb.ChannelInfo) -> JsonObject:
    return {
        "name": f"{_name(info)} ({channel.number})",
        "number": channel.number,
        **_common(info),
        "connection_details": {"name": _name(info), **_peer(info)},
        "confirm": channel.is_confirming,
        "transactional": channel.is_transactional,
        "consumer_count": channel.consumer_count,
        "prefetch_count": channel.consumer_prefetch,
        "global_prefetch_count": channel.channel_prefetch,
        "messages_unacknowledged": channel.held_messages,
    }


def _consumer(consumer: pb.ConsumerInfo) -> JsonObject:
    info = consumer.connection
    return {
        "consumer_tag": consumer.name,
        "queue": {"name": consumer.queue, "vhost": vhost_of(consumer.namespace)},
        "ack_required": consumer.HasField("held_messages"),
        "exclusive": consumer.is_exclusive,
        "prefetch_count": consumer.prefetch,
        "arguments": {"x-priority": consumer.priority} if consumer.priority else {},
        "channel_details": {
            "name": f"{_name(info)} ({consumer.channel})",
            "number": consumer.channel,
            "connection_name": _name(info),
            "node": node_name(info.node_id),
            "user": info.user,
            **_peer(info),
        },
    }
