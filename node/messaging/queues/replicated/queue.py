"""Implements the queue interface for a subscription of a replicated topic.

queues/handle.py documents the public methods. A result of None means that the queue has been
deleted. A queue is *unwanted* when auto-delete or its idle expiry is due, and its leader deletes it
before answering a request for its counts. To *renew* a queue is to restart its idle time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import cast

from node.base.accounts import total_account
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.push.replicated import BufferCount
from node.delivery.push.source import ConsumerOptions, LeasingSource, MessageSource, PushReceiver
from node.delivery.push.sources import ReplicatedSources
from node.log.closing import TopicClosing
from node.messaging.queues.handle import Emptiness, QueueHandle, deletion_refusal
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.replicated.views import BrokerCall, QueueViews, count_as_ready
from node.messaging.queues.spec import QueueChange, QueueSpec
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.policies.active_controls import active_controls
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.subjects import queue_subject
from node.store.metadata.protection import subscription_protection
from node.store.metadata.topics import queue_settings, subscription_settings
from node.store.metadata.topics.model import namespace_of
from node.store.shared.openings import expires_while_parked
from node.v1.consume_pb2 import CountQueueRequest
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.admin_pb2 import PLACEMENT_SHARED

_GONE = frozenset({"SUBSCRIPTION_NOT_FOUND", "TOPIC_NOT_FOUND"})
_BUFFER_COUNTS_MAX = 2  # The buffer is then given back, which always allows an exact count.
# A deletion without conditions waits this long for the queue's leaders, which outlasts an election.
_LAST_COUNT_TIMEOUT_S = 5.0

Counting = PartitionOperation[CountQueueRequest, pb.QueueInfo]


@dataclass(frozen=True, slots=True)
class ReplicatedServices:
    """Holds what all replicated queues of a node use.

    `spread` returns when all nodes route by this node's version of the catalog.
    `delete_unbound` runs a deletion after removing most of the queue's bindings.
    """

    router: PartitionRouter
    declarations: QueueDeclarations
    views: QueueViews
    sources: ReplicatedSources
    closing: TopicClosing
    spread: Callable[[], Awaitable[object]]
    delete_unbound: Callable[[NamedQueue, Callable[[Call], Awaitable[None]], Call], Awaitable[None]]

    async def create(self, key: str, name: str, spec: QueueSpec, call: Call) -> NamedQueue | None:
        """Returns None if another caller has taken the key. Otherwise `confirm` must follow."""
        self._check_partitions(key, name, spec)
        return await self.declarations.declare(
            key, name, spec, call, counts_next=spec.config is not None
        )

    def check_declaration(self, key: str, name: str, spec: QueueSpec) -> None:
        """Raises RequestRefused if the catalog shows that `create` or `confirm` would fail."""
        assert spec.config is not None, "only a declaration with typed settings is checked"
        row = self.declarations.directory.get(key)
        if row is None:
            self._check_partitions(key, name, spec)
            self.declarations.check(key, name, spec)
            return
        _refuse_other_settings(row, spec.config)
        _refuse_other_partitions(row.name, row.partitions, spec)
        if row.is_stream or spec.policy is None:
            return
        if spec.policy != row.subscription_config.policy:
            _policy_change(row, spec.policy)(row)

    def _check_partitions(self, key: str, name: str, spec: QueueSpec) -> None:
        if spec.config is not None:
            topic = self.router.catalog.topic_by_name(key)
            if topic is not None:
                _refuse_other_partitions(name, topic.partitions, spec)
            if (spec.topic_config.partitions if topic is None else topic.partitions) > 1:
                queue_settings.check_partitionable(spec.config, "config")
                queue_settings.check_partitionable(spec.subscription_config.policy, "policy")


class ReplicatedQueue:
    """Implements `QueueHandle`. The leaders of the queue's partitions have its counts.

    Only the declaration that has created the queue passes `recent`. Until that deadline, `confirm`
    may not need to ask the leader to restart the queue's idle time.
    """

    is_exclusive = False
    is_stream = False

    def __init__(
        self, row: NamedQueue, services: ReplicatedServices, recent: Deadline | None = None
    ) -> None:
        self.name = row.name
        self.key = row.key
        self.storage_id = row.topic_id
        self.resource = row.topic
        self.subscription = row.subscription
        self.subscription_id = row.subscription_id
        self._row = row
        self._services = services
        self._recent = recent

    @property
    def is_single_active(self) -> bool:
        return self._row.subscription_config.single_active_consumer

    @property
    def shows_delivery_count(self) -> bool:
        config = subscription_settings.effective_config(self._row.subscription_config)
        return config.shows_delivery_count or config.HasField("delivery_limit")

    def ack_timeout_ms(self) -> int:
        settings = self._settings_in_force()
        return 0 if settings is None else settings.ack_timeout_ms

    def keeps_rejected(self) -> bool:
        settings = self._settings_in_force()
        return settings is not None and settings.keeps_dead_letters

    def _settings_in_force(self) -> subscription_settings.QueueSettings | None:
        catalog = self._services.router.catalog
        row = catalog.subscription_by_id(self._row.subscription_id)
        return None if row is None else settings_with_policies(catalog, row)

    def source(self, priority: int, options: ConsumerOptions | None = None) -> MessageSource:
        sources = self._services.sources
        return sources.of(self._row, self._count_ready, priority=priority, options=options)

    def settings(self) -> pb.QueueInfo:
        """Describes the queue without its counts."""
        config = self._row.subscription_config
        catalog = self._services.router.catalog
        info = pb.QueueInfo(
            name=self.name,
            namespace=namespace_of(self.key),
            config=queue_settings.config_of(config),
            policy=config.policy if config.HasField("policy") else None,
            topic=self._row.topic,
            subscription=self.subscription,
            shared=self._row.topic_config.placement == PLACEMENT_SHARED,
        )
        row = catalog.subscription_by_id(self._row.subscription_id)
        if row is None:
            return info
        if controls := active_controls(catalog, row, self._services.router.wall_ms()):
            info.controls.CopyFrom(controls)
        if policies := policies_of(catalog):
            policies.matching(queue_subject(catalog, row)).name_in(info)
        if info.policy_name and (rules := settings_with_policies(catalog, row).rules):
            effective = pb.QueueInfo(
                effective_dead_letter_exchange=rules.dead_letter_exchange,
                effective_dead_letter_routing_key=rules.dead_letter_routing_key,
            )
            info.MergeFrom(effective)
        topic = catalog.topic(row.topic) if catalog.mirrors else None
        reason = None if topic is None else catalog.why_read_only(topic)
        if reason:
            info.read_only_reason = reason
        if (protection := subscription_protection(catalog, row)) is not None:
            info.protected_by = protection.source
        return info

    async def count(
        self, call: Call, deadline: Deadline, *, renew: bool, is_poll: bool = False
    ) -> pb.QueueInfo | None:
        """Asks the leaders for the counts. They first delete the queue if that is due."""
        request = CountQueueRequest(renew=renew, is_poll=is_poll)
        return await self._counted(self._services.views.count, request, call, deadline)

    async def describe(self, call: Call, *, renew: bool) -> pb.QueueInfo | None:
        """With `renew`, the messages that this node has leased ahead count as ready."""
        if not renew:  # Monitoring must not interrupt the leasing ahead.
            return await self.count(call, Deadline.of(call), renew=False)
        for _ in range(_BUFFER_COUNTS_MAX):
            if (source := self._services.sources.only_source(self.subscription_id)) is None:
                break
            if (buffer := await source.count_buffer()) is None:
                break
            info = await self._count_with(buffer, call)
            if info is None or source.is_valid(buffer):
                return info
        await self.quiesce()
        return await self.count(call, Deadline.of(call), renew=True)

    async def _count_with(self, buffer: BufferCount, call: Call) -> pb.QueueInfo | None:
        request = CountQueueRequest(
            renew=True, buffering_session_id=buffer.session_id, last_lease_id=buffer.last_lease_id
        )
        info = await self._counted(self._services.views.count, request, call, Deadline.of(call))
        if info is not None:
            count_as_ready(info, buffer.records)
        return info

    async def has_more_for(self, source: MessageSource, receiver: PushReceiver) -> bool:
        """Also counts the messages that the leader has leased but the source has yet to get."""
        leasing = cast(LeasingSource, source)
        if leasing.is_standby(receiver) or leasing.is_held_back():
            return False
        session_id, leased_before = leasing.leased
        call = BrokerCall()
        request = CountQueueRequest(session_id=session_id)
        info = await self._counted(self._services.views.count, request, call, Deadline.of(call))
        _, leased_after = leasing.leased
        if info is None:
            return False
        is_in_transit = info.unacknowledged_messages > max(leased_before, leased_after)
        return info.ready_messages > 0 or is_in_transit

    async def confirm(self, spec: QueueSpec, call: Call) -> pb.QueueInfo | None:
        row = self._row
        if spec.config is None and not self._may_be_unwanted():
            return self.settings()
        if self._needs_no_leader():
            return self._as_created()
        # This comes first, because an abandoned queue's settings cause no conflict.
        info = await self._review(self._services.views.claim, call, renew=True)
        if info is None or spec.config is None:
            return info
        _refuse_other_settings(row, spec.config)
        _refuse_other_partitions(row.name, row.partitions, spec)
        if spec.policy is not None and spec.policy != row.subscription_config.policy:
            await self._services.declarations.update(
                row.key, _policy_change(row, spec.policy), call
            )
            info.ClearField("policy")
            info.MergeFrom(pb.QueueInfo(policy=spec.policy))
        return info

    async def purge(self, call: Call, consent: bytes = b"") -> int | None:
        await self.quiesce()
        request = pb.PurgeQueueRequest(name=self._row.subscription_id, consent=consent)
        answers = await self._ask(self._services.views.purge, request, call, Deadline.of(call))
        return None if answers is None else sum(answer.purged_messages for answer in answers)

    async def has_kept_letters(self, call: Call) -> bool:
        if (info := await self._final_count(call, Deadline.of(call))) is None:
            return False
        return 0 < info.account.kept_dead_letters == info.account.waiting_dead_letters

    async def delete(
        self, request: pb.DeleteQueueRequest, call: Call, emptiness: Emptiness
    ) -> pb.QueueInfo | None:
        """Deletes the queue. `if_unused` can miss a consumer that arrives after the check."""
        info: pb.QueueInfo | None = self.settings()
        is_conditional = request.if_unused or request.if_empty
        if is_conditional:
            info = await self._checked_count(request, emptiness, call)
        else:
            # A queue that has lost its majority, or is not open yet, can be deleted nevertheless.
            deadline = Deadline(min(_LAST_COUNT_TIMEOUT_S, Deadline.of(call).left_s() / 2))
            with suppress(RequestRefused):
                info = await self._final_count(call, deadline)
        if info is not None:
            delete = partial(self._services.declarations.delete, self._row)
            if request.if_empty:
                info = await self._delete_while_closed(request, emptiness, call)
            elif is_conditional:  # Nothing may delay it after the check.
                await delete(call)
            else:
                await self._services.delete_unbound(self._row, delete, call)
        await self._services.spread()
        return info

    async def _checked_count(
        self, request: pb.DeleteQueueRequest, emptiness: Emptiness, call: Call
    ) -> pb.QueueInfo | None:
        """Returns the last counts. Raises RequestRefused if they violate a condition."""
        for member in emptiness.members():
            await _require_empty(member, call)
        info = await self._final_count(call, Deadline.of(call))
        if info is not None and (refusal := deletion_refusal(request, info, emptiness)) is not None:
            raise refusal
        return info

    async def _delete_while_closed(
        self, request: pb.DeleteQueueRequest, emptiness: Emptiness, call: Call
    ) -> pb.QueueInfo | None:
        """Checks the conditions again while no message can arrive, and deletes the queue. Closing
        delays publishers, so only a queue that has passed the check once gets here."""
        closing = self._services.closing
        topic_ids = [self.storage_id, *(member.storage_id for member in emptiness.members())]
        deadline = Deadline.of(call)
        while True:
            async with closing.closed(topic_ids, deadline) as closed:
                # A node that knows of the closing does not confirm a message that comes too late.
                await self._services.spread()
                if (info := await self._checked_count(request, emptiness, call)) is None:
                    return None
                # The caller can still reject a message that it holds, on another channel.
                may_reject = info.unacknowledged_messages > 0 and self.keeps_rejected()
                spares_letters = may_reject or info.account.kept_dead_letters > 0
                try:
                    await self._services.declarations.delete(
                        self._row, call, closed, spares_letters=spares_letters
                    )
                except RequestRefused:
                    if not (closing.has_reopened(closed) and deadline.left_s() > 0):
                        raise
                else:
                    return info

    async def claim(self, call: Call) -> bool:
        if not self._may_be_unwanted():
            return True
        # Declaring an exchange is no use of a queue that expires.
        return await self._review(self._services.views.claim, call, renew=False) is not None

    async def release(self) -> None:
        if self._row.subscription_config.declared.auto_delete:
            with suppress(RequestRefused):  # The next leader deletes the queue.
                await self._review(self._services.views.release, BrokerCall(), renew=False)

    async def _review(self, operation: Counting, call: Call, *, renew: bool) -> pb.QueueInfo | None:
        """Claims or releases an auto-delete queue, and only counts any other. Returns the counts,
        or None once no node routes to the deleted queue."""
        services = self._services
        if not self._row.subscription_config.declared.auto_delete:
            operation = services.views.count
        request = CountQueueRequest(renew=renew, is_declaration=renew)
        if (info := await self._counted(operation, request, call, Deadline.of(call))) is None:
            await services.spread()
        return info

    def _needs_no_leader(self) -> bool:
        """Returns whether this declaration has created a shared queue, and need not renew it."""
        if self._recent is None or not self._services.declarations.opens_itself(self._row):
            return False
        if (settings := self._settings_in_force()) is None:
            return False
        if settings.rules is None or not settings.rules.idle_expiry_ms:
            return True
        return expires_while_parked(settings) and self._recent.left_s() > 0

    def _as_created(self) -> pb.QueueInfo:
        """Returns the settings with the counts that the queue had at its creation."""
        info = self.settings()
        info.MergeFrom(_NO_COUNTS)
        info.account.since_ms = self._row.created_at_ms
        return info

    def _may_be_unwanted(self) -> bool:
        """Returns whether the queue is gone, or has settings that delete it when it is unused."""
        settings = self._settings_in_force()
        if settings is None:
            return True
        rules = settings.rules
        return bool(rules and (rules.auto_delete or rules.idle_expiry_ms))

    async def quiesce(self) -> None:
        await self._services.sources.quiesce(self._row.subscription_id)

    async def _count_ready(self) -> int:
        """Returns the number of ready messages for a consumer, which is a use of the queue."""
        call = BrokerCall()
        if (info := await self.count(call, Deadline.of(call), renew=True, is_poll=True)) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"there is no queue {self.key}")
        return info.ready_messages

    async def _final_count(self, call: Call, deadline: Deadline) -> pb.QueueInfo | None:
        """Lets the queue's dead letters leave, and counts it for the last time."""
        try:
            async with asyncio.timeout_at(deadline.at):
                await self.quiesce()
        except TimeoutError:
            raise RequestRefused("NO_LEADER", "the queue's leader has not answered") from None
        return await self._counted(self._services.views.finish, CountQueueRequest(), call, deadline)

    async def _counted(
        self, operation: Counting, request: CountQueueRequest, call: Call, deadline: Deadline
    ) -> pb.QueueInfo | None:
        """Returns the settings with the total counts, or None if the queue has been deleted."""
        request.subscription_id = self._row.subscription_id
        if (counts := await self._ask(operation, request, call, deadline)) is None:
            return None
        info = self.settings()
        info.MergeFrom(total_counts(counts))
        return info

    async def _ask[Q, R](
        self, operation: PartitionOperation[Q, R], request: Q, call: Call, deadline: Deadline
    ) -> list[R] | None:
        """Returns the answer of each partition, or None if the queue has been deleted."""
        router = self._services.router
        if (topic := router.catalog.topic_by_id(self._row.topic_id)) is None:
            return None
        answers = []
        for answer in await router.ask_all(topic.group_ids, operation, request, deadline):
            if isinstance(answer, RequestRefused):
                if answer.reason in _GONE:
                    current = await self._services.declarations.current(self.key, call)
                    if current is None or current.subscription_id != self._row.subscription_id:
                        return None
                raise answer
            answers.append(answer)
        return answers


async def _require_empty(member: QueueHandle, call: Call) -> None:
    await member.quiesce()
    info = await member.describe(call, renew=False)
    condition = pb.DeleteQueueRequest(name=member.name, if_empty=True)
    if info is not None and (refusal := deletion_refusal(condition, info, Emptiness())) is not None:
        raise refusal


def total_counts(parts: Sequence[pb.QueueInfo]) -> pb.QueueInfo:
    """Returns only the counts of a queue, given those of its partitions or members."""
    info = pb.QueueInfo(account=total_account(parts))
    info.ready_messages = sum(part.ready_messages for part in parts)
    info.unacknowledged_messages = sum(part.unacknowledged_messages for part in parts)
    info.delayed_messages = sum(part.delayed_messages for part in parts)
    if withheld := sum(part.withheld_messages for part in parts):
        most = max(parts, key=lambda part: part.withheld_messages)
        info.withheld_messages = withheld
        info.blocking_transaction_id = most.blocking_transaction_id
    info.consumers = max(part.consumers for part in parts)
    if all(part.HasField("activity") for part in parts):
        for name in ("published", "delivered", "acknowledged"):
            meter = getattr(info.activity, name)
            shares = [getattr(part.activity, name) for part in parts]
            meter.total = sum(share.total for share in shares)
            meter.per_second = sum(share.per_second for share in shares)
    return info


_NO_COUNTS = total_counts([pb.QueueInfo(activity={})])


def _refuse_other_settings(queue: NamedQueue, asked: pb.QueueConfig) -> None:
    """Raises ALREADY_EXISTS unless the queue has the settings that a declaration asks for."""
    current = deepcopy(queue_settings.config_of(queue.subscription_config))
    if not queue.subscription_config.HasField("declared"):
        current.durable = asked.durable  # Its creator had no such choice.
    queue_settings.refuse_other_config(queue.name, asked=asked, current=current)


def _refuse_other_partitions(name: str, current: int, spec: QueueSpec) -> None:
    if spec.topic_config.HasField("partitions") and spec.topic_config.partitions != current:
        text = f"received {spec.topic_config.partitions} but current is {current}"
        raise RequestRefused(
            "ALREADY_EXISTS",
            f"the topic of queue {name!r} exists with another number of partitions: {text}",
            violations=[("partitions", text)],
        )


def _policy_change(
    declared: NamedQueue, policy: pb.QueueConfig
) -> Callable[[NamedQueue], QueueChange]:
    def change(queue: NamedQueue) -> QueueChange:
        if queue.subscription_id != declared.subscription_id:
            raise RequestRefused("OPERATION_CONFLICT", "the queue was replaced", retriable=True)
        if not queue.subscription_config.HasField("declared"):
            raise subscription_settings.bad_config(
                "policy", "needs a queue that DeclareQueue has created"
            )
        if queue.partitions > 1:
            queue_settings.check_partitionable(policy, "policy")
        return QueueChange(
            subscription_config=queue_settings.subscription_config_of(
                queue.subscription_config.declared, policy
            ),
            subscription_fields=("policy", "failed_attempts_max"),
        )

    return change
