"""Defines the calls with which Redis clients use queue subscriptions as consumer groups.

A step (`GroupStep`) is one operation on a group, such as a read, a claim or an acknowledgement.
This module checks rights and quotas and resolves names. `RedisGroupService` takes the step to the
partition's leader.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.ticket import Ticket
from node.api.admin.calls import AdminApi
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.api.consent.effects import Effect, Kind, Part, removal_from
from node.api.context import RequestContext
from node.api.events.requests import part_of_topic
from node.api.redis_streams.removal import (
    authorize_removal,
    remove,
    report_deletions,
    report_removal,
)
from node.base.background.timing import backoff_s
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.pace import paced
from node.delivery.redis_groups.early_read import PageEncoder
from node.delivery.redis_groups.proposer import READ_ENTRIES_MAX
from node.delivery.redis_groups.service import (
    REPLY_BYTES_MAX,
    Group,
    RedisGroupService,
    StepReply,
    WaitQueue,
)
from node.delivery.redis_groups.views import session_id_of
from node.log.redis_streams.pages import UNRESERVED_BYTES_MAX, ReplyRoom
from node.partition.redis_groups.group import PENDING_LEASE_ID
from node.partition.redis_groups.ids import add_ids, columns_of, id_message, id_of, ids_of
from node.partition.redis_streams.ids import ID_MAX
from node.store.metadata.events.resources import Target
from node.store.metadata.partition_router import full_name
from node.store.metadata.protection import subscription_protection
from node.store.metadata.protection_checks import refusal_by
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import LEASED_RECORDS_MAX
from node.v1 import pending_pb2 as own
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging

__all__ = [
    "ID_MAX",
    "MISSING",
    "READ_ENTRIES_MAX",
    "REPLY_BYTES_MAX",
    "GroupRef",
    "StepReply",
    "StreamGroupApi",
    "StreamRead",
    "add_ids",
    "id_message",
    "id_of",
    "ids_of",
]

WhileWaiting = Callable[[], AbstractContextManager[None]]

# These reasons mean that the stream or the group does not exist.
MISSING = ("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND")

_Step = own.GroupStep
_BACKOFF_S_MIN = 0.001
_BACKOFF_S_MAX = 0.1
_CLAIMS = (_Step.KIND_CLAIM, _Step.KIND_AUTO_CLAIM)
_SETTLING = (_Step.KIND_ACK, _Step.KIND_ACK_DELETE, _Step.KIND_NACK)


class GroupRef(NamedTuple):
    """Names a subscription in one partition of a topic."""

    topic: str
    partition: int
    name: str


@dataclass(slots=True)
class StreamRead:
    """One stream's part of an XREADGROUP. Once tried, it has an `outcome` or is `refused`."""

    ref: GroupRef
    step: own.GroupStep
    room: ReplyRoom
    encode: PageEncoder
    outcome: StepReply | None = None
    refused: RequestRefused | None = None
    group: Group | None = None

    @property
    def has_reply(self) -> bool:
        """Whether the stream appears in the reply, as a history does even if it is empty."""
        is_history = self.step.kind == _Step.KIND_READ_HISTORY
        return self.outcome is not None and (is_history or bool(self.outcome.result.entries.ms))


@dataclass(eq=False, repr=False)
class StreamGroupApi:
    """Needs the right `consume` on the subscription, `describe` to inspect it, and `admin` to
    create, move or delete it. Methods raise RequestRefused."""

    _service: RedisGroupService
    _admission: Admission
    _admin: AdminApi
    _wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._router = self._service.router
        self._access = self._service.access

    # --- groups ----------------------------------------------------------------------------------

    async def create(self, ref: GroupRef, step: own.GroupStep, context: RequestContext) -> bool:
        """Creates a group. Returns False if it exists, which needs only the right `consume`."""
        deadline = Deadline.of(context)
        with AS_REFUSALS, await self._admission.admit("CreateSubscription", context) as ticket:
            await self._authorize(ticket, ref, Action.CONSUME)
            topic = await self._access.topic(context.qualify(ref.topic), None, deadline)
            group_id = self._router.group_id(topic, ref.partition)
            row = self._access.catalog.subscription_by_name(topic.number, ref.name)
            if row is not None:
                known = own.GroupInfoRequest(subscription_ids=[row.subscription_id])
                if row.kind is not SubscriptionKind.QUEUE:
                    return False
                if (await self._service.info(group_id, known, deadline)).groups:
                    return False
            step = await self._service.locate(group_id, step, deadline)
        try:
            await self._subscribe(ref, topic, step, context)
        except RequestRefused as refused:
            if refused.reason != "ALREADY_EXISTS":
                raise
            return False
        return bool((await self.step(ref, step, context)).result.count)

    async def _subscribe(
        self, ref: GroupRef, topic: Topic, step: own.GroupStep, context: RequestContext
    ) -> None:
        config = admin.SubscriptionConfig(
            kind=admin.SUBSCRIPTION_KIND_QUEUE, leased_records_max=LEASED_RECORDS_MAX
        )
        request = admin.CreateSubscriptionRequest(topic=ref.topic, name=ref.name, config=config)
        if id_of(step.id):
            if topic.partitions == 1:  # The id means nothing in other partitions.
                request.start.offset = step.position
            with ignoring("OFFSET_OUT_OF_RANGE"):  # It was trimmed meanwhile.
                await self._admin.create_subscription(request, context)
                return
        request.start.earliest.SetInParent()
        await self._admin.create_subscription(request, context)

    async def destroy(self, ref: GroupRef, context: RequestContext) -> None:
        await self.check(ref, context)
        request = admin.DeleteSubscriptionRequest(topic=ref.topic, name=ref.name)
        await self._admin.delete_subscription(request, context)

    async def check(self, ref: GroupRef, context: RequestContext) -> None:
        """Raises RequestRefused unless the group exists."""
        with AS_REFUSALS, await self._admission.admit("DescribeSubscription", context) as ticket:
            await self._authorize(ticket, ref, Action.DESCRIBE)
            await self._access.fresh(Deadline.of(context))
            await self._resolve(ref, context)

    async def info(
        self, ref: GroupRef, context: RequestContext, *, with_consumers: bool
    ) -> tuple[dict[str, own.GroupInfo], int]:
        """Returns groups by name, and the leader's time. Without a name in `ref`, these are all
        that the caller may see."""
        deadline = Deadline.of(context)
        request = own.GroupInfoRequest(with_consumers=with_consumers)

        async def ask(group: Group) -> own.GroupInfoResponse:
            request.subscription_ids[:] = [group.subscription_id]
            response = await self._service.info(group.group_id, request, deadline)
            if not response.groups:
                raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"{ref.name} was deleted")
            return response

        with AS_REFUSALS, await self._admission.admit("DescribeSubscription", context) as ticket:
            await self._authorize(ticket, ref, Action.DESCRIBE)
            if ref.name:
                answer = await self._in_group(ref, context, ask)
                return {ref.name: answer.groups[0]}, answer.now_ms
            topic = await self._access.topic(context.qualify(ref.topic), None, deadline)
            names = {
                row.subscription_id: row.name
                for row in self._access.catalog.subscriptions_of(topic.number)
                if row.kind is SubscriptionKind.QUEUE and context.may_list(topic.name, row.name)
            }
            request.subscription_ids.extend(names)
            group_id = self._router.group_id(topic, ref.partition)
            answer = await self._service.info(group_id, request, deadline)
            return {names[one.subscription_id]: one for one in answer.groups}, answer.now_ms

    # --- entries ---------------------------------------------------------------------------------

    async def step(
        self,
        ref: GroupRef,
        step: own.GroupStep,
        context: RequestContext,
        room: ReplyRoom | None = None,
    ) -> StepReply:
        """Applies any step but a read, exactly once."""

        def run(group: Group) -> Awaitable[StepReply]:
            if step.kind in _CLAIMS:
                self._service.consumers.note(group, step.consumer, context.client)
            is_confined = step.force and not context.has(
                Permission(Action.CONSUME, context.qualify(ref.topic))
            )
            return self._service.step(group, step, room, is_confined=is_confined)

        if step.kind == _Step.KIND_SET_ID:
            named = part_of_topic(context.qualify(ref.topic), ref.name)
            return await self._admission.run_change(
                "Seek",
                context,
                audited=admin.SeekRequest(topic=context.qualify(ref.topic), subscription=ref.name),
                needs=lambda: [Permission(Action.ADMIN, context.qualify(ref.topic), ref.name)],
                run=partial(self._in_group, ref, context, partial(self._seek, step, context, run)),
                effect=Effect(Kind.SEEKS, [Part(named)]),  # It has an id, and no offset.
            )
        operation = "Ack" if step.kind in _SETTLING else "Pull"
        with AS_REFUSALS, await self._admission.admit(operation, context) as ticket:
            await self._authorize(ticket, ref, Action.CONSUME)
            if step.kind == _Step.KIND_ACK_DELETE:
                await authorize_removal(self._admission, ticket, ref.topic)
                return await self._in_group(ref, context, partial(self._remove, ticket, ref, run))
            if step.kind == _Step.KIND_DELETE_CONSUMER:
                delete = partial(self._delete_consumer, context, run)
                return await self._in_group(ref, context, delete)
            if is_claim := step.kind in _CLAIMS:
                await self._await_quota(ticket)
            outcome = await self._in_group(ref, context, run)
            if is_claim:
                self._count_sent(outcome, context)
            return outcome

    async def _seek(
        self,
        step: own.GroupStep,
        context: RequestContext,
        run: Callable[[Group], Awaitable[StepReply]],
        group: Group,
    ) -> StepReply:
        """A protected group may only move back. A step without an id moves to the end."""
        catalog = self._access.catalog
        row = catalog.subscription_by_id(group.subscription_id)
        if row and (protection := subscription_protection(catalog, row)):
            request = own.GroupInfoRequest(subscription_ids=[group.subscription_id])
            answer = await self._service.info(group.group_id, request, Deadline.of(context))
            for info in answer.groups:
                if not step.HasField("id") or id_of(step.id) > id_of(info.last_id):
                    raise refusal_by(protection, "this id would skip entries")
        return await run(group)

    async def _remove(
        self,
        ticket: Ticket,
        ref: GroupRef,
        run: Callable[[Group], Awaitable[StepReply]],
        group: Group,
    ) -> StepReply:
        topic = self._access.catalog.topic_by_name(full_name(ticket.context.qualify(ref.topic)))
        if topic is None or group.group_id not in topic.group_ids:
            raise RequestRefused("TOPIC_NOT_FOUND", f"{ref.topic} was deleted")
        effect = removal_from(topic.name)
        reply = await remove(self._admission, ticket, topic, effect, partial(run, group))
        report_deletions(self._admission, ticket.context, topic, reply.result.outcomes)
        return reply

    async def _delete_consumer(
        self, context: RequestContext, run: Callable[[Group], Awaitable[StepReply]], group: Group
    ) -> StepReply:
        reply = await run(group)
        if target := Target.of_subscription(self._access.catalog, group.subscription_id):
            event = target.event("DeleteConsumer", "they were pending for the deleted consumer")
            report_removal(self._admission, context, event, reply.result.count)
        return reply

    async def read(
        self,
        reads: Sequence[StreamRead],
        context: RequestContext,
        block_ms: int | None,
        while_waiting: WhileWaiting,
    ) -> None:
        """Performs the reads, until one is refused or the reply is full. If none has a reply, it
        waits for `block_ms`, where 0 means for ever and None not at all. It waits within
        `while_waiting`, and only there can it be cancelled without losing entries."""
        with AS_REFUSALS, await self._admission.admit("Pull", context) as ticket:
            async for read in paced(reads):
                await self._authorize(ticket, read.ref, Action.CONSUME)
                topic = full_name(context.qualify(read.ref.topic))
                polled = context.client.poll(topic, read.ref.name)
                polled.session_id = session_id_of(read.step.consumer)
                try:
                    await self._resolve(read.ref, context)
                except RequestRefused as refused:
                    read.refused = refused
                    return
            await self._await_quota(ticket)
            since_ms = self._wall_ms()
            began = asyncio.get_running_loop().time()
            size = 0
            for read in reads:
                if size >= REPLY_BYTES_MAX or not await self._read(read, ticket):
                    return
                size += 0 if read.outcome is None else read.outcome.size
                if size > UNRESERVED_BYTES_MAX:
                    await read.room.await_room()
            if block_ms is not None and not any(read.has_reply for read in reads):
                until = began + block_ms / 1000 if block_ms else None
                with ExitStack() as waiting:
                    for read in reads:
                        self._note_waiting(read, context, waiting)
                    await self._block(reads, ticket, since_ms, until, while_waiting)

    def _note_waiting(self, read: StreamRead, context: RequestContext, until: ExitStack) -> None:
        """Keeps a blocked reader among the connected consumers, however long it waits."""
        assert read.group is not None, "a read that was not tried"
        topic = full_name(context.qualify(read.ref.topic))
        client = context.client
        until.enter_context(client.poll(topic, read.ref.name))
        until.enter_context(self._service.consumers.waiting(read.group, read.step.consumer, client))

    async def _block(
        self,
        reads: Sequence[StreamRead],
        ticket: Ticket,
        since_ms: int,
        until: float | None,
        while_waiting: WhileWaiting,
    ) -> None:
        """Waits for a stream to have entries and reads it, until a read has a reply or is refused.
        The timeout interrupts only the wait, because a read that has begun delivers entries."""
        pause_s = 0.0
        for empty_reads in itertools.count(1):
            queues = {_wait_queue(read, ticket.context): read for read in reversed(reads)}
            wait = partial(self._service.wait, list(queues), since_ms, reads[0].step.count)
            woken = None
            with suppress(TimeoutError), while_waiting():
                async with asyncio.timeout_at(until):
                    await asyncio.sleep(pause_s)
                    woken = queues[await ticket.guard(wait)]
            if woken is None or not await self._read(woken, ticket, is_woken=True):
                return
            if woken.has_reply:
                return
            pause_s = backoff_s(empty_reads, _BACKOFF_S_MIN, _BACKOFF_S_MAX)

    async def _read(self, read: StreamRead, ticket: Ticket, *, is_woken: bool = False) -> bool:
        """Returns False if the read is refused."""
        context = ticket.context
        if is_woken:  # The ticket lasts while the caller may read any one of its streams.
            await self._authorize(ticket, read.ref, Action.CONSUME)

        def run(group: Group) -> Awaitable[StepReply]:
            read.group = group
            self._service.consumers.note(group, read.step.consumer, context.client)
            if read.step.kind == _Step.KIND_READ_HISTORY:
                return self._service.step(group, read.step, read.room)
            return self._service.read_new(
                group, read.step, read.room, read.encode, is_woken=is_woken
            )

        try:
            read.outcome = await self._in_group(read.ref, context, run)
        except RequestRefused as refused:
            read.refused = refused
            return False
        self._count_sent(read.outcome, context)
        return True

    async def pending(
        self, ref: GroupRef, query: own.PendingQuery, context: RequestContext
    ) -> own.PendingPage:
        ask = partial(self._service.query, query=query)
        with AS_REFUSALS, await self._admission.admit("ListLeases", context) as ticket:
            await self._authorize(ticket, ref, Action.DESCRIBE)
            return await self._in_group(ref, context, ask)

    async def prepare_ack(
        self, ref: GroupRef, ids: Sequence[int], context: RequestContext
    ) -> tuple[list[int], messaging.AckRequest] | None:
        """Returns the ids that are pending, and the request that acknowledges them within a
        transaction. That is aborted if one of them is no longer pending."""
        page = await self.pending(ref, own.PendingQuery(entries=columns_of(ids)), context)
        if not page.entries.offsets:
            return None
        request = messaging.AckRequest(topic=ref.topic, subscription=ref.name)
        settlement = request.settlements.add(partition=ref.partition, lease_id=PENDING_LEASE_ID)
        settlement.ack.SetInParent()
        for offset in sorted(page.entries.offsets):
            if settlement.ranges and settlement.ranges[-1].last + 1 == offset:
                settlement.ranges[-1].last = offset
            else:
                settlement.ranges.add(first=offset, last=offset)
        return list(ids_of(page.entries)), request

    # --- rights, quotas and names ----------------------------------------------------------------

    async def _authorize(self, ticket: Ticket, ref: GroupRef, action: Action) -> None:
        if ticket.context.authorizer is not None:
            topic = ticket.context.qualify(ref.topic)
            name = ref.name or None
            need = Permission(action, topic, name, not name and action is Action.DESCRIBE)
            await self._admission.authorize(ticket, None, lambda _request, _context: (need,))

    async def _await_quota(self, ticket: Ticket) -> None:
        if ticket.context.authorizer is not None:
            quotas = self._admission.quotas
            principal = ticket.context.principal
            quotas.check(principal, Traffic.CONSUME, wait_s_max=HOLD_S)
            if wait_s := quotas.wait_s(principal, Traffic.CONSUME):
                await ticket.sleep(wait_s)

    def _count_sent(self, outcome: StepReply, context: RequestContext) -> None:
        context.client.delivered += outcome.done
        if context.authorizer is not None and outcome.done:
            self._admission.quotas.charge(context.principal, Traffic.CONSUME, outcome.size)

    async def _resolve(self, ref: GroupRef, context: RequestContext) -> Group:
        deadline = Deadline.of(context)
        topic = await self._router.topic(context.qualify(ref.topic), None, deadline)
        topic = await self._router.with_partition(topic, ref.partition, deadline)
        row = await self._access.known_subscription(topic, ref.name, None, deadline)
        topic = self._access.catalog.topic(row.topic) or topic  # It may have been replaced.
        return Group(self._router.group_id(topic, ref.partition), _queue_id(row))

    async def _in_group[T](
        self, ref: GroupRef, context: RequestContext, run: Callable[[Group], Awaitable[T]]
    ) -> T:
        """Runs again if this node has missed that the group was deleted and created anew."""
        group = await self._resolve(ref, context)
        try:
            return await run(group)
        except RequestRefused as refused:
            if refused.reason not in MISSING:
                raise
            await self._access.fresh(Deadline.of(context))
            if (current := await self._resolve(ref, context)) == group:
                raise
        return await run(current)


def _queue_id(row: Subscription) -> str:
    if row.kind is not SubscriptionKind.QUEUE:
        text = f"{row.name} is a subscription of kind STREAM, but a consumer group is a QUEUE"
        raise RequestRefused("BAD_REQUEST", text)
    return row.subscription_id


def _wait_queue(read: StreamRead, context: RequestContext) -> WaitQueue:
    assert read.group is not None, "a read that was not tried"
    has_claim = read.step.HasField("min_idle_ms")
    topic = full_name(context.qualify(read.ref.topic))
    return WaitQueue(topic, read.group, read.step.min_idle_ms if has_claim else None)
