"""Maps each gRPC method to its call in the broker API."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc.aio

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.auth.credentials import Origin
from node.protocols.grpc.ending import end_call
from node.rpc import methods as opaque
from node.rpc.call import Handler
from quorumq import methods
from quorumq.channel import Kind, Method

_GrpcContext = grpc.aio.ServicerContext[Any, Any]


def direct_origin(peer: str) -> Origin:
    """Describes a connection that gRPC accepted itself, named like `ipv4:127.0.0.1:50000`."""
    return Origin(host=peer.partition(":")[2].rpartition(":")[0], connection_id=peer)


def grpc_handlers(api: BrokerApi, origin_of: Callable[[str], Origin]) -> dict[str, Handler]:
    """Returns the handlers of the public services, by method path."""
    admin = api.admin
    table: list[tuple[Method[Any, Any], Callable[..., Any]]] = [
        (opaque.PRODUCE, api.publish),
        (opaque.PRODUCE_STREAM, api.publish_stream),
        (methods.OPEN_PRODUCER, api.open_producer),
        (opaque.READ, partial(api.fetch, evict=end_call)),
        (methods.COMMIT, api.commit),
        (methods.GET_POSITIONS, api.get_positions),
        (opaque.CONSUME, api.consume),
        (opaque.PULL, api.receive),
        (methods.ACK, api.settle),
        (methods.CREATE_TOPIC, admin.create_topic),
        (methods.ALTER_TOPIC, admin.alter_topic),
        (methods.DELETE_TOPIC, admin.delete_topic),
        (methods.DESCRIBE_TOPIC, admin.describe_topic),
        (methods.LIST_TOPICS, admin.list_topics),
        (methods.CREATE_SUBSCRIPTION, admin.create_subscription),
        (methods.ALTER_SUBSCRIPTION, admin.alter_subscription),
        (methods.DELETE_SUBSCRIPTION, admin.delete_subscription),
        (methods.DESCRIBE_SUBSCRIPTION, admin.describe_subscription),
        (methods.LIST_SUBSCRIPTIONS, admin.list_subscriptions),
        (methods.GET_METADATA, admin.get_metadata),
        (methods.LIST_OFFSETS, admin.list_offsets),
        (methods.GET_RECORD, admin.get_record),
        (methods.DELETE_RECORDS, admin.delete_records),
        (methods.LIST_PRODUCERS, admin.list_producers),
        (methods.LIST_LEASES, admin.list_leases),
        (methods.RELEASE_LEASES, admin.release_leases),
        (methods.LIST_SESSIONS, admin.list_sessions),
        (methods.KICK_SESSION, admin.kick_session),
        (methods.SEEK, admin.seek),
        (methods.PURGE, admin.purge),
        (methods.BROWSE_RECORDS, admin.browse_records),
        (methods.CANCEL_RECORDS, admin.cancel_records),
        (methods.REDRIVE, admin.redrive),
        (methods.GET_CLUSTER, admin.get_cluster),
        (methods.ADD_NODE, admin.add_node),
        (methods.DRAIN_NODE, admin.drain_node),
        (methods.REMOVE_NODE, admin.remove_node),
        (methods.MOVE_REPLICA, admin.move_replica),
        (methods.TRANSFER_LEADER, admin.transfer_leader),
        (methods.RECOVER_PARTITION, admin.recover_partition),
        (methods.GET_OPERATION, admin.get_operation),
        (methods.CANCEL_OPERATION, admin.cancel_operation),
        (methods.LIST_OPERATIONS, admin.list_operations),
    ]
    return {method.path: _handler(method, function) for method, function in table}


def _handler(method: Method[Any, Any], function: Callable[..., Any]) -> Handler:
    if method.kind is Kind.BIDI_STREAM:
        return Handler(
            method, lambda requests, call: function(requests, call.write, _context(call))
        )
    return Handler(method, lambda request, call: function(request, _context(call)))


def _context(call: _GrpcContext) -> RequestContext:
    remaining_s = call.time_remaining()
    return RequestContext(
        deadline=None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s,
        # gRPC names a peer "ipv4:host:port" or "ipv6:[host]:port".
        client_host=lambda: call.peer().partition(":")[2].rpartition(":")[0],
    )
