"""Maps each gRPC method to its call in the broker API."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import grpc.aio

from node.api.admin.calls import AdminApi
from node.api.admin.connections.calls import ClientActivity
from node.api.admin.security import SecurityApi
from node.api.auth.credentials import Credentials, parse_authorization
from node.api.auth.options import AuthMode
from node.api.backup.calls import BackupApi
from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.exchanges.calls import RoutingApi
from node.api.schedules import ScheduleApi
from node.api.transactions.calls import TransactionApi
from node.base.rpc import backup_methods
from node.base.rpc import methods as opaque
from node.base.rpc.call import Handler
from node.protocols.grpc.ending import end_call
from node.protocols.grpc.origins import OriginOf
from quorumq import methods
from quorumq.channel import Kind, Method

_GrpcContext = grpc.aio.ServicerContext[Any, Any]
_Table = list[tuple[Method[Any, Any], Callable[..., Any]]]
ClientOf = Callable[[_GrpcContext], ClientActivity]


def unlisted_client(_call: _GrpcContext) -> ClientActivity:
    """Serves a transport without connections, such as the simulator's."""
    return ClientActivity()


def grpc_handlers(api: BrokerApi, origin_of: OriginOf, client_of: ClientOf) -> dict[str, Handler]:
    """Returns the handlers of the public services, by method path."""
    table = _messaging(api) + _admin(api.admin) + _routing(api.routing)
    table += _security(api.security) + _transactions(api.transactions) + _backup(api.backup)
    table += _schedules(api.schedules)
    context_of = partial(_context, origin_of, client_of)
    handlers = {method.path: _handler(method, function, context_of) for method, function in table}
    if api.callers.auth_mode is not AuthMode.REQUIRED:
        return handlers

    async def screen(operation: str, call: _GrpcContext) -> None:
        """Keeps unknown callers from making the node buffer and decode their requests."""
        if not client_of(call).user:
            await api.callers.authenticate(operation, context_of(call))

    return {
        path: replace(handler, screen=partial(screen, path.rpartition("/")[2]))
        for path, handler in handlers.items()
    }


def _messaging(api: BrokerApi) -> _Table:
    return [
        (opaque.PRODUCE, api.publish),
        (opaque.PRODUCE_STREAM, api.publish_stream),
        (methods.OPEN_PRODUCER, api.open_producer),
        (opaque.READ, partial(api.fetch, evict=end_call)),
        (methods.COMMIT, api.commit),
        (methods.GET_POSITIONS, api.get_positions),
        (opaque.CONSUME, api.consume),
        (opaque.PULL, api.receive),
        (methods.ACK, api.settle),
    ]


def _admin(admin: AdminApi) -> _Table:
    return [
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
        (methods.LIST_CONSUMER_GROUPS, admin.list_consumer_groups),
        (methods.DESCRIBE_CONSUMER_GROUP, admin.describe_consumer_group),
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
        (methods.SUMMARIZE_DEAD_LETTERS, admin.summarize_dead_letters),
        (methods.TRACE_RECORD, admin.trace_record),
        (methods.GET_STATISTICS, admin.get_statistics),
        (methods.GET_STATISTICS_HISTORY, admin.get_statistics_history),
        (methods.LIST_CONNECTIONS, admin.list_connections),
        (methods.LIST_CONSUMERS, admin.list_consumers),
        (methods.DESCRIBE_CONNECTION, admin.describe_connection),
        (methods.CLOSE_CONNECTION, admin.close_connection),
        (methods.GET_CLUSTER, admin.get_cluster),
        (methods.ADD_NODE, admin.add_node),
        (methods.DRAIN_NODE, admin.drain_node),
        (methods.REMOVE_NODE, admin.remove_node),
        (methods.MOVE_REPLICA, admin.move_replica),
        (methods.TRANSFER_LEADER, admin.transfer_leader),
        (methods.RECOVER_PARTITION, admin.recover_partition),
        (methods.DELETE_SET_ASIDE, admin.delete_set_aside),
        (methods.GET_OPERATION, admin.get_operation),
        (methods.CANCEL_OPERATION, admin.cancel_operation),
        (methods.LIST_OPERATIONS, admin.list_operations),
    ]


def _routing(routing: RoutingApi) -> _Table:
    return [
        (methods.DECLARE_EXCHANGE, routing.declare_exchange),
        (methods.GET_EXCHANGE, routing.get_exchange),
        (methods.LIST_EXCHANGES, routing.list_exchanges),
        (methods.DELETE_EXCHANGE, routing.delete_exchange),
        (methods.DECLARE_QUEUE, routing.declare_queue),
        (methods.GET_QUEUE, routing.get_queue),
        (methods.LIST_QUEUES, routing.list_queues),
        (methods.DELETE_QUEUE, routing.delete_queue),
        (methods.PURGE_QUEUE, routing.purge_queue),
        (methods.BIND, routing.bind),
        (methods.UNBIND, routing.unbind),
        (methods.LIST_BINDINGS, routing.list_bindings),
        (methods.PUBLISH, routing.publish),
    ]


def _security(security: SecurityApi) -> _Table:
    return [
        (methods.WHO_AM_I, security.who_am_i),
        (methods.CREATE_USER, security.create_user),
        (methods.ALTER_USER, security.alter_user),
        (methods.DELETE_USER, security.delete_user),
        (methods.LIST_USERS, security.list_users),
        (methods.CREATE_TOKEN, security.create_token),
        (methods.REVOKE_TOKEN, security.revoke_token),
        (methods.LIST_TOKENS, security.list_tokens),
        (methods.GRANT_ACCESS, security.grant_access),
        (methods.REVOKE_ACCESS, security.revoke_access),
        (methods.LIST_ACLS, security.list_acls),
        (methods.SET_QUOTA, security.set_quota),
        (methods.LIST_QUOTAS, security.list_quotas),
    ]


def _transactions(transactions: TransactionApi) -> _Table:
    return [
        (methods.OPEN_TRANSACTIONAL_PRODUCER, transactions.open_transactional_producer),
        (methods.TRANSACT, transactions.transact),
        (methods.LIST_TRANSACTIONS, transactions.list_transactions),
        (methods.DESCRIBE_TRANSACTION, transactions.describe_transaction),
        (methods.ABORT_TRANSACTION, transactions.abort_transaction),
    ]


def _schedules(schedules: ScheduleApi) -> _Table:
    return [
        (methods.CREATE_SCHEDULE, schedules.create_schedule),
        (methods.LIST_SCHEDULES, schedules.list_schedules),
        (methods.CANCEL_SCHEDULE, schedules.cancel_schedule),
    ]


def _backup(backup: BackupApi) -> _Table:
    return [
        (backup_methods.EXPORT_CATALOG, backup.export_catalog),
        (backup_methods.CAPTURE_PARTITION, backup.capture_partition),
        (backup_methods.EXPORT_STATE, backup.export_state),
        (backup_methods.EXPORT_RECORDS, backup.export_records),
        (backup_methods.INSPECT_PARTITION, backup.inspect_partition),
        (backup_methods.HOLD_COMMITS, backup.hold_commits),
        (backup_methods.BEGIN_RESTORE, backup.begin_restore),
        (backup_methods.IMPORT_CATALOG, backup.import_catalog),
        (backup_methods.IMPORT_PARTITION, backup.import_partition),
        (backup_methods.END_RESTORE, backup.end_restore),
    ]


def _handler(
    method: Method[Any, Any],
    function: Callable[..., Any],
    context_of: Callable[[_GrpcContext], RequestContext],
) -> Handler:
    if method.kind is Kind.BIDI_STREAM:
        return Handler(
            method, lambda requests, call: function(requests, call.write, context_of(call))
        )
    return Handler(method, lambda request, call: function(request, context_of(call)))


def _context(origin_of: OriginOf, client_of: ClientOf, call: _GrpcContext) -> RequestContext:
    remaining_s = call.time_remaining()
    return RequestContext(
        deadline=None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s,
        origin=lambda: origin_of(call),
        credentials=lambda: _credentials(call),
        client=client_of(call),
        is_call=True,
    )


def _credentials(call: _GrpcContext) -> Credentials | None:
    for name, value in call.invocation_metadata() or ():
        if name == "authorization":
            return parse_authorization(str(value))
    return None
