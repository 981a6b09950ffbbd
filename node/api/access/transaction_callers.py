"""Decides who may use a transactional id or a session, and who may see its transactions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from node.api.access.admission import Admission
from node.api.access.rules import denied, missing_right
from node.api.access.ticket import Ticket
from node.api.auth.permissions import ANONYMOUS, Action, Permission
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.base.rpc.errors import RequestRefused, bad_request
from node.messaging.transactions.coordinators import Caller
from node.partition.coordinator.rows import is_session, session_key
from node.v1.transactions_pb2 import CoordinatorRow
from quorumq.v1.transactions_pb2 import OpenTransactionalProducerRequest

ID_BYTES_MAX = 255


def id_key(namespace: str, transactional_id: str, context: RequestContext) -> str:
    """Returns NAMESPACE/ID, by which the coordinator knows the id. Raises RequestRefused."""
    if not 1 <= len(transactional_id.encode()) <= ID_BYTES_MAX:
        raise bad_request("transactional_id", f"must have 1 to {ID_BYTES_MAX} bytes")
    return f"{context.resolve_namespace(namespace)}/{transactional_id}"


def named_caller(namespace: str, transactional_id: str, context: RequestContext) -> Caller:
    """Identifies the user of a transactional id to the coordinator. An id belongs to the principal
    that opened it, but an ACL entry on the id overrides that."""
    key = id_key(namespace, transactional_id, context)
    right = id_right(Action.PRODUCE, key)
    if context.is_denied(right):
        raise missing_right(context, right)
    return Caller(key, owner_name(context), context.has(right))


def session_caller(session: str, context: RequestContext) -> Caller:
    """Identifies a caller that has a session instead of a transactional id. The key depends on the
    principal, so nobody can use another principal's session."""
    return Caller(session_key(owner_name(context), session), owner_name(context))


def namespace_rule(request: OpenTransactionalProducerRequest, context: RequestContext) -> tuple[()]:
    """Keeps a principal from claiming the ids of a namespace in which it has no rights."""
    caller = named_caller(request.namespace, request.transactional_id, context)
    namespace = caller.key.partition("/")[0]
    authorizer = context.authorizer
    if caller.overrides_owner or authorizer is None:
        return ()
    if not authorizer.is_user_of(context.principal, namespace):
        raise denied(f"{context.principal.name} may not produce or consume in {namespace}")
    return ()


def may_on_row(action: Action, context: RequestContext, row: CoordinatorRow) -> bool:
    """Returns whether the caller may perform the action on a stored transactional id or session."""
    is_own = row.owner == context.principal.name
    if is_session(row.key):
        return is_own or context.has(Permission(action))
    right = id_right(action, row.key)
    return not context.is_denied(right) if is_own else context.has(right)


@contextmanager
def auditing_denial(admission: Admission, ticket: Ticket) -> Iterator[None]:
    """Records a denial by the coordinator, which alone knows the owner of an id."""
    try:
        yield
    except RequestRefused as refused:
        if refused.reason == "PERMISSION_DENIED":
            admission.record_denial(ticket.operation, ticket.context, refused)
        raise


def id_right(action: Action, key: str) -> Permission:
    """ACL entries name an id of the default namespace as it is, and others as NAMESPACE/ID."""
    return Permission(action, transactional_id=key.removeprefix(f"{DEFAULT_NAMESPACE}/"))


def owner_name(context: RequestContext) -> str:
    """Returns the name under which coordinators record the owner of a transaction."""
    return "" if context.principal is ANONYMOUS else context.principal.name
