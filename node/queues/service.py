"""Declares, describes, purges and deletes queues by their typed settings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from node.consume.queue.config import (
    config_of,
    refuse_lifetime,
    refuse_other_config,
    subscription_config_of,
)
from node.metadata.model import namespace_of
from node.metadata.partition_router import PartitionOperation, PartitionRouter
from node.metadata.subscription_settings import bad_config
from node.partition.commands import DECLARED_QUEUES_VERSION
from node.queues.replicated.declarations import QueueChange, QueueDeclarations, QueueSpec
from node.queues.replicated.directory import NamedQueue
from node.queues.replicated.views import BrokerCall, QueueViews
from node.records.ingest import BYTES_LIMIT
from node.rpc.call import Call, Deadline
from node.rpc.errors import RequestRefused
from node.rpc.fan_out import ask_all
from quorumq.channel import Q, R
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.admin_pb2 import TopicConfig

# Dead-letter exchanges use dedup ids. They repeat only the last 1,000 letters of a queue.
_DEDUP_IDS_MAX = 20_000
_DECLARATIONS_MAX = 3  # if the queue is deleted meanwhile
_LIST_COUNTS_S = 2.0
_GONE = frozenset({"SUBSCRIPTION_NOT_FOUND", "TOPIC_NOT_FOUND"})


class NamedQueues:
    """Takes keys as QueueDeclarations does. Its methods raise RequestRefused.

    `check_free` raises if an exclusive queue has the key.
    """

    def __init__(
        self,
        router: PartitionRouter,
        declarations: QueueDeclarations,
        views: QueueViews,
        check_free: Callable[[str, Deadline], Awaitable[object]],
    ) -> None:
        self._check_free = check_free
        self.declarations = declarations
        self._router = router
        self._views = views

    async def declare(
        self, key: str, request: pb.DeclareQueueRequest, call: Call
    ) -> pb.DeclareQueueResponse:
        """Takes a checked request. An equal declaration writes nothing."""
        await self._router.ensure_cluster_version(DECLARED_QUEUES_VERSION)
        for _ in range(_DECLARATIONS_MAX):
            queue, is_new = await self._found_or_created(key, request, call)
            # This comes first, because an abandoned queue's settings are no obstacle.
            if (info := await self.describe(queue, call, renew=True)) is None:
                continue
            _refuse_other(queue, request.config)
            if request.HasField("policy") and request.policy != queue.subscription_config.policy:
                change = _policy_change(queue, request.policy)
                await self.declarations.update(key, change, call)
                info.ClearField("policy")
                info.MergeFrom(pb.QueueInfo(policy=request.policy))
            return pb.DeclareQueueResponse(queue=info, already_existed=not is_new)
        raise RequestRefused("OPERATION_CONFLICT", f"queue {key} was deleted", retriable=True)

    async def _found_or_created(
        self, key: str, request: pb.DeclareQueueRequest, call: Call
    ) -> tuple[NamedQueue, bool]:
        if (queue := await self.declarations.find(key, call, fresh=False)) is not None:
            return queue, False
        await self._check_free(key, Deadline.of(call))
        subscription = subscription_config_of(request.config, request.policy)
        topic = self._router.catalog.topic_by_name(key)
        if topic is not None and topic.partitions > 1:
            refuse_lifetime(request.config, "config")
            refuse_lifetime(request.policy, "policy")
        spec = QueueSpec(
            subscription_config=subscription,
            topic_config=TopicConfig(
                record_bytes_max=BYTES_LIMIT, dedup_window_count=_DEDUP_IDS_MAX
            ),
        )
        return await self.declarations.declare(key, request.name, spec, call)

    async def describe(self, queue: NamedQueue, call: Call, *, renew: bool) -> pb.QueueInfo | None:
        """Returns the queue with its counts, or None if it has been deleted."""
        request = pb.GetQueueRequest(name=queue.subscription_id, renew=renew)
        counts = await self._ask(queue, self._views.count, request, call, Deadline.of(call))
        return None if counts is None else _with_counts(queue, counts)

    async def count_ready(self, queue: NamedQueue) -> int:
        """Returns the number of ready messages for a consumer, which is a use of the queue."""
        if (info := await self.describe(queue, BrokerCall(), renew=True)) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"there is no queue {queue.key}")
        return info.ready_messages

    async def describe_all(self, queues: Sequence[NamedQueue], call: Call) -> list[pb.QueueInfo]:
        """Leaves out the counts of a queue that does not answer in time."""
        deadline = Deadline(min(_LIST_COUNTS_S, Deadline.of(call).left_s()))

        async def count(queue: NamedQueue) -> pb.QueueInfo:
            request = pb.GetQueueRequest(name=queue.subscription_id)
            counts = await self._ask(queue, self._views.count, request, call, deadline)
            return info_of(queue) if counts is None else _with_counts(queue, counts)

        answers = zip(queues, await ask_all(queues, count), strict=True)
        return [info_of(queue) if isinstance(a, RequestRefused) else a for queue, a in answers]

    async def purge(self, queue: NamedQueue, call: Call) -> int | None:
        """Returns the number of purged messages, or None if the queue has been deleted."""
        request = pb.PurgeQueueRequest(name=queue.subscription_id)
        answers = await self._ask(queue, self._views.purge, request, call, Deadline.of(call))
        return None if answers is None else sum(answer.purged_messages for answer in answers)

    async def delete(
        self, queue: NamedQueue, request: pb.DeleteQueueRequest, call: Call
    ) -> pb.DeleteQueueResponse:
        """Checks the conditions just before the deletion, but not in the same step."""
        finish = pb.GetQueueRequest(name=queue.subscription_id)
        counts = await self._ask(queue, self._views.finish, finish, call, Deadline.of(call))
        if counts is None:
            return pb.DeleteQueueResponse()
        info = _with_counts(queue, counts)
        for condition, is_failed, text in (
            ("if_unused", request.if_unused and info.consumers, "in use"),
            ("if_empty", request.if_empty and info.ready_messages, "not empty"),
        ):
            if is_failed:
                message = f"queue {queue.name!r} is {text}"
                raise RequestRefused("OPERATION_CONFLICT", message, violations=[(condition, text)])
        await self.declarations.delete(queue, call)
        return pb.DeleteQueueResponse(existed=True, deleted_messages=info.ready_messages)

    async def _ask(
        self,
        queue: NamedQueue,
        operation: PartitionOperation[Q, R],
        request: Q,
        call: Call,
        deadline: Deadline,
    ) -> list[R] | None:
        """Returns the answer of each partition, or None if the queue has been deleted."""
        await self._router.ensure_cluster_version(DECLARED_QUEUES_VERSION)
        if (topic := self._router.catalog.topic_by_id(queue.topic_id)) is None:
            return None
        answers = []
        for answer in await self._router.ask_all(topic.group_ids, operation, request, deadline):
            if isinstance(answer, RequestRefused):
                if answer.reason in _GONE:
                    current = await self.declarations.current(queue.key, call)
                    if current is None or current.subscription_id != queue.subscription_id:
                        return None
                raise answer
            answers.append(answer)
        return answers


def info_of(queue: NamedQueue) -> pb.QueueInfo:
    subscription = queue.subscription_config
    return pb.QueueInfo(
        name=queue.name,
        namespace=namespace_of(queue.key),
        config=config_of(subscription),
        policy=subscription.policy if subscription.HasField("policy") else None,
        topic=queue.topic,
        subscription=queue.subscription,
    )


def _with_counts(queue: NamedQueue, partitions: Sequence[pb.QueueInfo]) -> pb.QueueInfo:
    info = info_of(queue)
    info.ready_messages = sum(one.ready_messages for one in partitions)
    info.unacknowledged_messages = sum(one.unacknowledged_messages for one in partitions)
    info.consumers = max(one.consumers for one in partitions)
    return info


def _refuse_other(queue: NamedQueue, asked: pb.QueueConfig) -> None:
    current = pb.QueueConfig()
    current.CopyFrom(config_of(queue.subscription_config))
    if not queue.subscription_config.HasField("declared"):
        current.durable = asked.durable  # Its creator had no such choice.
    refuse_other_config(queue.name, asked=asked, current=current)


def _policy_change(
    declared: NamedQueue, policy: pb.QueueConfig
) -> Callable[[NamedQueue], QueueChange]:
    def change(queue: NamedQueue) -> QueueChange:
        if queue.subscription_id != declared.subscription_id:
            raise RequestRefused("OPERATION_CONFLICT", "the queue was replaced", retriable=True)
        if not queue.subscription_config.HasField("declared"):
            raise bad_config("policy", "needs a queue that DeclareQueue has created")
        if queue.partitions > 1:
            refuse_lifetime(policy, "policy")
        return QueueChange(
            subscription_config=subscription_config_of(queue.subscription_config.declared, policy),
            subscription_fields=("policy", "failed_attempts_max"),
        )

    return change
