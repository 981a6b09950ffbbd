"""Defines the calls that manage queues by their typed settings, for every protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.queue_rights import (
    declaring,
    forwarding_rights,
    naming_subscriptions,
    queue_right,
    require_on_queue,
    with_chosen_name,
)
from node.api.access.rules import require
from node.api.admin.held_space import HeldSpace
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.destinations.directory import DestinationDirectory, subscriber_of
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.replicated.queue import total_counts
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.spec import spec_of
from node.messaging.queues.transient.owner import QueueLocked, QueueOwner
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.former_queues import REMNANT_PREFIX
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.names import escape
from node.store.metadata.topics.queue_settings import NotForStreams
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo

__all__ = ["REMNANT_PREFIX", "NamedQueueApi", "QueueHandle", "QueueLocked", "QueueOwner"]

_Named = pb.DeclareQueueRequest | pb.GetQueueRequest | pb.DeleteQueueRequest | pb.PurgeQueueRequest

_COUNTS: Final = (
    "ready_messages",
    "unacknowledged_messages",
    "delayed_messages",
    "withheld_messages",
    "blocking_transaction_id",
    "consumers",
    "activity",
    "account",
)


class NamedQueueApi:
    """Takes the messages of queues.proto. An empty namespace stands for the caller's.

    Declaring and deleting need `admin` on the queue, and purging needs `consume`. An adapter that
    has exclusive queues passes its connection's `owner`. Using the queue of another connection
    raises QueueLocked, unless the request has `force`.
    """

    def __init__(
        self, service: NamedQueues, admission: Admission, held_space: HeldSpace | None = None
    ) -> None:
        self._service = service
        self._held_space = held_space  # None in an API whose protocols cannot purge
        self._admission = admission
        self._members = MemberQueues(service, admission.catalog)
        self.is_surveyed = partial(is_surveyed, admission.catalog)
        self.review_exchange = service.review_exchange

    async def declare_queue(
        self,
        request: pb.DeclareQueueRequest,
        context: RequestContext,
        owner: QueueOwner | None = None,
        *,
        is_server_named: bool = False,
        prefers_shared: bool = True,
        replaces_arguments: bool = True,
    ) -> pb.DeclareQueueResponse:
        """Declares an exclusive queue if there is an `owner`, and otherwise a replicated one.

        An adapter sets `is_server_named` if it has generated the name. It clears
        `replaces_arguments` for applications, which must not overwrite what an operator recorded.
        """
        operation = "DeclareQueue" if owner is None else "DeclareExclusiveQueue"
        if request.config.stream:
            prefers_shared = False  # See `stream_spec`.
        declare = partial(
            self._declare,
            owner,
            is_server_named,
            prefers_shared or request.prefers_shared,
            replaces_arguments,
        )
        rule = partial(self._declare_rule, is_server_named)
        call = self._admission.change(operation, declare, rule)
        return await call(request, context)

    async def get_queue(
        self, request: pb.GetQueueRequest, context: RequestContext, owner: QueueOwner | None = None
    ) -> pb.GetQueueResponse:
        """Without an `owner`, it describes the exclusive queues of any connection, and adds the
        refused messages and the member queues."""
        rule = self._rule(Action.DESCRIBE)
        call = self._admission.query("GetQueue", partial(self._get, owner), rule)
        return await call(request, context)

    async def delete_queue(
        self,
        request: pb.DeleteQueueRequest,
        context: RequestContext,
        owner: QueueOwner | None = None,
        *,
        spares_letters: bool = False,
    ) -> pb.DeleteQueueResponse:
        """With `spares_letters`, kept dead letters do not violate `if_empty`, and outlast the
        deletion. That is for clients which cannot see them."""
        is_own = owner is not None and any(queue.name == request.name for queue in owner.queues)
        operation = "DeleteExclusiveQueue" if is_own else "DeleteQueue"
        rule = self._rule(Action.ADMIN)
        call = self._admission.change(operation, partial(self._delete, owner, spares_letters), rule)
        return await call(request, context)

    async def purge_queue(
        self,
        request: pb.PurgeQueueRequest,
        context: RequestContext,
        owner: QueueOwner | None = None,
    ) -> pb.PurgeQueueResponse:
        rule = self._rule(Action.ADMIN if request.force else Action.CONSUME)
        call = self._admission.change("PurgeQueue", partial(self._purge, owner), rule)
        return await call(request, context)

    def shared_count(self) -> int:
        """Returns the number of shared topics, which stands in for that of very many queues."""
        return self._admission.catalog.shared.counters.topics

    def shared_namespaces(self) -> list[str]:
        return self._admission.catalog.shared.namespaces()

    # --- for adapters with connections -----------------------------------------------------------

    def new_owner(self, on_lost: Callable[[str], None]) -> QueueOwner:
        """Returns the owner of one connection's queues, which the adapter must close."""
        return self._service.transient.new_owner(on_lost)

    async def open(
        self, name: str, context: RequestContext, owner: QueueOwner | None
    ) -> QueueHandle | None:
        """Returns a queue to consume from, if the caller has any right on it."""
        request = pb.GetQueueRequest(name=name)
        with AS_REFUSALS, await self._admission.admit("FindQueue", context) as ticket:
            await self._admission.authorize(ticket, request, self._rule(Action.DESCRIBE))
            return await self._find(request, Action.DESCRIBE, context, owner)

    async def owns(self, name: str, context: RequestContext, owner: QueueOwner) -> bool:
        """Returns whether the owner has an exclusive queue of this name."""
        target = self._service.transient.find(context.namespace, name)
        if target is None or target.is_mailbox or not context.may_list(target.key):
            return False
        queue = await self.open(name, context, owner)
        return queue is not None and queue.is_exclusive

    def open_replies(self, owner: QueueOwner) -> QueueHandle:
        """Returns a mailbox that ends with its consumer. Its name is an address that anybody can
        publish to through any node."""
        return self._service.open_mailbox(owner)

    async def reply_exists(self, address: str) -> bool:
        """Returns whether a reply address still has its consumer."""
        return await self._service.transient.has_mailbox(address)

    # --- admitted calls --------------------------------------------------------------------------

    def check_declaration(self, request: pb.DeclareQueueRequest, context: RequestContext) -> None:
        """Raises RequestRefused if an admitted `declare_queue` would fail. Changes nothing."""
        key = context.queue_key(request.name, request.namespace)
        spec = replace(spec_of(request), prefers_shared=request.prefers_shared)
        self._service.check_declaration(key, request.name, naming_subscriptions(spec, context))

    async def _declare(
        self,
        owner: QueueOwner | None,
        is_server_named: bool,
        prefers_shared: bool,
        replaces_arguments: bool,
        request: pb.DeclareQueueRequest,
        context: RequestContext,
    ) -> pb.DeclareQueueResponse:
        key = context.queue_key(request.name, request.namespace)
        if is_server_named and request.config.stream:
            raise NotForStreams("a generated name")

        def check(queue: QueueHandle) -> None:
            if context.authorizer is not None:
                right = queue_right(Action.ADMIN, queue.key, queue, context)
                require(context, [declaring(right, exists=True, forwards=_may_forward(request))])

        spec = spec_of(request) if is_server_named else with_chosen_name(key, spec_of(request))
        response = await self._service.declare(
            key,
            request.name,
            naming_subscriptions(replace(spec, prefers_shared=prefers_shared), context),
            context,
            owner=owner,
            check=check,
        )
        if response.already_existed and request.config.HasField("arguments_json"):
            # Repeating a declaration takes a narrower right than changing the queue.
            right = queue_right(Action.ADMIN, key, self._service.known(key), context)
            if context.has(right):
                await self._service.record_arguments(
                    key, response.queue, request.config, context, replaces=replaces_arguments
                )
        return response

    async def _get(
        self, owner: QueueOwner | None, request: pb.GetQueueRequest, context: RequestContext
    ) -> pb.GetQueueResponse:
        # A second attempt finds a queue that has replaced the one that this node knew.
        for _ in range(2):
            if (queue := await self._find(request, Action.DESCRIBE, context, owner)) is None:
                break
            if info := await queue.describe(context, renew=request.renew):
                if owner is None:
                    await self._service.add_refusals([queue], [info], context)
                    await self._members.complete([queue], [info], context, with_counts=True)
                return pb.GetQueueResponse(queue=info)
        raise _no_queue(request, context)

    async def _delete(
        self,
        owner: QueueOwner | None,
        spares_letters: bool,
        request: pb.DeleteQueueRequest,
        context: RequestContext,
    ) -> pb.DeleteQueueResponse:
        check = partial(require_on_queue, Action.ADMIN, context)
        key = context.queue_key(request.name, request.namespace)
        info = await self._service.delete(
            key,
            request,
            context,
            owner=owner,
            check=check,
            members_of=self._members.of,
            spares_letters=spares_letters,
        )
        if info is None:
            return pb.DeleteQueueResponse(existed=False)
        count = info.ready_messages
        if owner is None:  # AMQP connections get RabbitMQ's count, which has only the ready ones.
            count += info.delayed_messages + info.unacknowledged_messages
            count += 0 if request.if_empty else info.account.kept_dead_letters
        return pb.DeleteQueueResponse(existed=True, deleted_messages=count)

    async def _purge(
        self, owner: QueueOwner | None, request: pb.PurgeQueueRequest, context: RequestContext
    ) -> pb.PurgeQueueResponse:
        action = Action.ADMIN if request.force else Action.CONSUME
        queue = await self._find(request, action, context, owner)
        # GetQueue counts the messages of member queues for such a caller, so these are purged too.
        members = self._members.of(queue) if queue is not None and owner is None else []
        count = None if queue is None else await queue.purge(context, request.consent)
        if count is None:
            raise _no_queue(request, context)
        for member in members:
            count += await member.purge(context, request.consent) or 0
        response = pb.PurgeQueueResponse(purged_messages=count)
        if self._held_space is not None and queue is not None and not queue.is_exclusive:
            topics = [one.resource for one in (queue, *members)]
            response.warnings.extend(await self._held_space.warnings(topics, context))
        return response

    async def _find(
        self, request: _Named, action: Action, context: RequestContext, owner: QueueOwner | None
    ) -> QueueHandle | None:
        """Raises QueueLocked for another connection's queue, unless the request may inspect it."""
        key = context.queue_key(request.name, request.namespace)
        service = self._service
        inspects = request.force if isinstance(request, pb.PurgeQueueRequest) else owner is None
        if inspects:
            queue = await service.inspect(key, context)
        else:
            queue = await service.find(key, owner, context)
        if queue is not None:
            require_on_queue(action, context, queue)
        return queue

    def _rule(self, action: Action) -> Callable[[_Named, RequestContext], tuple[Permission]]:
        def rule(request: _Named, context: RequestContext) -> tuple[Permission]:
            key = context.queue_key(request.name, request.namespace)
            return (queue_right(action, key, self._service.known(key), context),)

        return rule

    def _declare_rule(
        self, is_server_named: bool, request: pb.DeclareQueueRequest, context: RequestContext
    ) -> Iterator[Permission]:
        key = context.queue_key(request.name, request.namespace)
        queue = self._service.known(key)
        if queue is None and not is_server_named:
            # A client can imitate a generated name, so its owner's suffix grants nothing here.
            right = Permission(Action.ADMIN, key)
        else:
            right = queue_right(Action.ADMIN, key, queue, context)
        yield declaring(right, exists=queue is not None, forwards=_may_forward(request))
        namespace = context.resolve_namespace(request.namespace)
        yield from forwarding_rights(self._admission.catalog, namespace, request)


def _may_forward(request: pb.DeclareQueueRequest) -> bool:
    return request.config.HasField("dead_letter_exchange") or request.HasField("policy")


def _no_queue(request: _Named, context: RequestContext) -> RequestRefused:
    text = f"no queue {request.name!r} in namespace {context.resolve_namespace(request.namespace)}"
    return RequestRefused("SUBSCRIPTION_NOT_FOUND", text)


class MemberQueues:
    """Shows an ActiveMQ `Subscriber` with a pattern as one queue, although its messages are in one
    member queue for each matching topic."""

    def __init__(self, queues: NamedQueues, catalog: TopicCatalog) -> None:
        self._queues = queues
        self._rows = queues.declarations.directory
        self._directory = DestinationDirectory(catalog, self._rows, queues.transient.directory)

    def of(self, queue: QueueHandle) -> list[QueueHandle]:
        """Returns the members in the order of their names. Other queues have none."""
        row = self._rows.get(queue.key)
        subscriber = None if row is None else subscriber_of(row)
        if subscriber is None or not subscriber.has_members:
            return []
        namespace = namespace_of(queue.key)
        keys = set[str]()
        for pattern in subscriber.topics:
            for topic in self._directory.topics_of(namespace, subscriber, pattern):
                with suppress(RequestRefused):  # The member's name may be too long.
                    keys.add(f"{namespace}/{escape(subscriber.prefix + topic)}")
        members = filter(None, map(self._queues.known, keys - {queue.key}))
        return sorted(members, key=lambda member: member.name)

    async def complete(
        self,
        queues: Sequence[QueueHandle],
        infos: Sequence[QueueInfo],
        context: RequestContext,
        *,
        with_counts: bool,
    ) -> None:
        """Adds the members that the caller may describe. `infos` may have any order."""
        members = {
            _identity(queue): [
                member
                for member in self.of(queue)
                if context.has(queue_right(Action.DESCRIBE, member.key, member, context))
            ]
            for queue in queues
        }
        known = {(info.namespace, info.name): info for info in infos}
        others = [
            member
            for group in members.values()
            for member in group
            if _identity(member) not in known
        ]
        if with_counts and others:
            for info in await self._queues.describe_all(others, context, with_counts=True):
                known[info.namespace, info.name] = info
        for info in infos:
            if group := members.get((info.namespace, info.name)):
                info.member_queues.extend(member.name for member in group)
                if with_counts:
                    _add_counts(info, [known[_identity(member)] for member in group])


def _add_counts(info: QueueInfo, members: Sequence[QueueInfo]) -> None:
    """Adds the members' counts to `info`. If any are missing, all counts are cleared, because a
    partial sum would look like a small backlog."""
    parts = [info, *members]
    is_counted = all(one.HasField("ready_messages") for one in parts)
    total = total_counts(parts) if is_counted else QueueInfo()
    for name in _COUNTS:
        info.ClearField(name)
    info.MergeFrom(total)


def _identity(queue: QueueHandle) -> tuple[str, str]:
    return namespace_of(queue.key), queue.name
