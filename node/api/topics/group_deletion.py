"""Implements DeleteConsumerGroup, which any node accepts, although only a coordinator can serve it.

The node that has authenticated the caller passes its identity to the group's coordinator. There the
call takes the same way as Kafka's DeleteGroups, with the same rights, audit entry and event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.api import PeerError
from node.api.auth.credentials import Origin
from node.api.auth.login_copies import principal_in, principal_message
from node.api.auth.permissions import ANONYMOUS
from node.api.context import RequestContext
from node.base.background.timing import RETRY_S
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.store.metadata.topics.names import escape
from node.v1.group_deletion_pb2 import DeleteGroupAsCaller, GroupDeletionOutcome
from quorumq.v1 import admin_pb2 as pb


async def delete_consumer_group(
    locator: CoordinatorLocator, request: pb.DeleteConsumerGroupRequest, context: RequestContext
) -> pb.DeleteConsumerGroupResponse:
    """Waits while the coordinator is elected or loads the group. Raises RequestRefused."""
    forwarded = DeleteGroupAsCaller(name=request.name, host=context.client_host())
    if context.principal is not ANONYMOUS:
        forwarded.principal.CopyFrom(principal_message(context.principal))
    deadline = Deadline.of(context)
    while (refused := await _attempt(locator, forwarded, deadline)) is not None:
        if refused.reason != "NO_LEADER" or deadline.left_s() < 2 * RETRY_S:
            raise refused
        await asyncio.sleep(RETRY_S)
    return pb.DeleteConsumerGroupResponse()


async def _attempt(
    locator: CoordinatorLocator, request: DeleteGroupAsCaller, deadline: Deadline
) -> RequestRefused | None:
    try:
        outcome = await locator.ask_to_delete(escape(request.name), request, deadline)
    except GroupRefused as refused:
        return _refusal(request.name, refused)
    except PeerError as error:
        return RequestRefused("OUTCOME_UNKNOWN", f"the group's coordinator did not answer: {error}")
    return RequestRefused.from_error(outcome.error) if outcome.HasField("error") else None


async def delete_for_peer(
    delete: Callable[[str, RequestContext], Awaitable[None]], request: DeleteGroupAsCaller
) -> GroupDeletionOutcome:
    """Runs on the coordinator."""
    principal = principal_in(request.principal) if request.HasField("principal") else ANONYMOUS
    context = RequestContext(principal, origin=lambda: Origin(request.host))
    try:
        await delete(request.name, context)
    except GroupRefused as refused:
        return GroupDeletionOutcome(error=_refusal(request.name, refused).error)
    except Exception as failure:  # Bugs are logged by refused_of.
        return GroupDeletionOutcome(error=refused_of(failure).error)
    return GroupDeletionOutcome()


def _refusal(name: str, refused: GroupRefused) -> RequestRefused:
    if refused.error is GroupError.GROUP_ID_NOT_FOUND:
        return RequestRefused("SUBSCRIPTION_NOT_FOUND", f"no consumer group {name!r}")
    if refused.error is GroupError.NON_EMPTY_GROUP:
        why = "it has members; stop them first" if str(refused) == refused.error.name else refused
        return RequestRefused("OPERATION_CONFLICT", f"consumer group {name!r} is in use: {why}")
    return RequestRefused("NO_LEADER", f"the group's coordinator is not ready: {refused}")
