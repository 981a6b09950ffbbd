"""Defines the calls with which protocol adapters declare and find queues.

A queue is a subscription of a topic. Its `key` is its namespace and its escaped name. A change goes
through `run_change`, which checks the permissions from `needs`, calls `run`, and audits the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.queue_rights import declaring, queue_right, require_on_queue, with_chosen_name
from node.api.access.rules import require
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.queues.census import QueueCensus, QueueTotals
from node.api.queues.listing import QueueListing
from node.api.queues.named_queues import NamedQueueApi, QueueOwner
from node.base.rpc.errors import RequestRefused
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.messaging.queues.replicated.directory import NamedQueue as Queue
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.spec import QueueChange, QueueSpec
from node.store.metadata.listing import key_prefixes, scan_queue_keys
from node.store.metadata.topics.model import namespace_of
from node.v1.objects_pb2 import AuditedQueue
from quorumq.v1 import admin_pb2, queues_pb2
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import DeleteQueueRequest

__all__ = ["Queue", "QueueApi", "QueueChange", "QueueSpec", "QueueTotals"]


class QueueApi(NamedQueueApi):
    """Adds the calls of adapters that keep their own settings in a queue.

    These take queue names as clients give them, in the caller's namespace.

    Any right on a queue's topic lets a caller see the queue, and `admin` lets it manage the queue.
    The name of a missing queue counts as a topic name.
    """

    def __init__(self, service: NamedQueues, admission: Admission, admin: AdminService) -> None:
        super().__init__(service, admission, admin.held_space)
        self._declarations = service.declarations
        self._directory = service.declarations.directory
        self._records = admin.records
        self._ranking = admin.ranking
        self._census = QueueCensus(service, admin.held_space.statistics)
        # Listing needs no permission, because it omits the queues that the caller may not see.
        self.list_queues = admission.query("ListQueues", self._list, lambda *_: ())

    async def _list(
        self, request: queues_pb2.ListQueuesRequest, context: RequestContext
    ) -> queues_pb2.ListQueuesResponse:
        await self._service.declarations.refresh(context)
        listing = QueueListing(self._service, self._admission.catalog, request, context)
        if request.order:
            chosen = await listing.ranked(self._ranking)
            token = ""
        else:
            chosen, token = await listing.page()
        infos = await self._service.describe_all(chosen, context, with_counts=request.with_counts)
        await self._members.complete(chosen, infos, context, with_counts=request.with_counts)
        if request.order:
            ranks = {
                (namespace_of(queue.key), queue.name): rank for rank, queue in enumerate(chosen)
            }
            infos = sorted(infos, key=lambda info: ranks[info.namespace, info.name])
        return queues_pb2.ListQueuesResponse(queues=infos, next_page_token=token)

    async def purge_kept_letters(self, key: str, context: RequestContext) -> None:
        """Completes the purge of another broker's protocol, whose clients can neither see kept dead
        letters nor expect them to arrive later. `key` is that of the purged queue."""
        queue = self._service.known(key)
        if queue is None or not await queue.has_kept_letters(context):
            return
        right = queue_right(Action.CONSUME, key, queue, context)
        request = admin_pb2.CancelRecordsRequest(
            topic=queue.resource, subscription=queue.subscription, waiting_dead_letters=True
        )
        discard = self._admission.change(
            "CancelRecords", self._records.cancel_records, lambda *_: (right,)
        )
        await discard(request, context)

    async def purge_with_letters(
        self,
        request: queues_pb2.PurgeQueueRequest,
        context: RequestContext,
        owner: QueueOwner | None = None,
    ) -> queues_pb2.PurgeQueueResponse:
        """Purges a queue for RabbitMQ's clients. The count leaves out its kept dead letters."""
        response = await self.purge_queue(request, context, owner)
        await self.purge_kept_letters(context.queue_key(request.name, request.namespace), context)
        return response

    async def names(
        self, namespace: str | None, context: RequestContext
    ) -> Sequence[tuple[str, str]]:
        """Returns the namespace and name of each queue that `list_queues` would describe. None
        stands for all namespaces. The scope must be one that `is_surveyed`."""
        with AS_REFUSALS, await self._admission.admit("ListQueues", context):
            await self._declarations.refresh(context)
            scope = namespace and context.resolve_namespace(namespace)
            return await self._census.names(scope, context)

    async def totals(
        self, namespace: str | None, context: RequestContext
    ) -> dict[str, QueueTotals]:
        """Sums the queues that `names` returns, by namespace."""
        with AS_REFUSALS, await self._admission.admit("ListQueues", context):
            await self._declarations.refresh(context)
            scope = namespace and context.resolve_namespace(namespace)
            return await self._census.totals(scope, context)

    def is_down(self, name: str, context: RequestContext, namespace: str = "") -> bool:
        """Tells a queue that has no leader from one whose counts are only late."""
        return self._service.is_down(context.queue_key(name, namespace))

    async def find(
        self, name: str, context: RequestContext, *, fresh: bool = False
    ) -> Queue | None:
        """Asks the controller only if `fresh` is set or this node does not know the queue."""
        with AS_REFUSALS, await self._admission.admit("FindQueue", context) as ticket:
            key = context.queue_key(name)
            if context.authorizer is not None:
                await self._admission.authorize(ticket, key, self._describe_rule)
            queue = await self._declarations.find(key, context, fresh=fresh)
            if queue is not None and context.authorizer is not None:
                require(context, [_describe(queue)])
            return queue

    async def list(
        self,
        context: RequestContext,
        accepts: Callable[[Queue], bool] = lambda _queue: True,
        *,
        count: int = PAGE_SIZE_MAX,
        prefix: str = "",
        after: str = "",
    ) -> Sequence[Queue]:
        """Returns up to `count` visible queues that pass `accepts`, sorted by name. The scan runs
        in key order, and begins after the queue named `after`."""
        with AS_REFUSALS, await self._admission.admit("ListQueues", context):
            await self._declarations.refresh(context)
            prefixes = key_prefixes(context.namespace, prefix)
            found = []
            start = context.queue_key(after) if after else ""
            async for key in scan_queue_keys(self._admission.catalog, prefixes, start):
                queue = self._directory.get(key)
                if not queue or not queue.name.startswith(prefix):
                    continue
                if accepts(queue) and context.has(_describe(queue)):
                    found.append(queue)
                    if len(found) == count:
                        break
            return sorted(found, key=lambda queue: queue.name)

    def of_topic(self, topic: str, context: RequestContext) -> Queue | None:
        """Returns a queue on the topic that an admitted caller may see, as this node knows it."""
        queues = self._directory.of_topic(context.qualify(topic))
        return next((queue for queue in queues if context.has(_describe(queue))), None)

    async def declare(
        self, name: str, spec: QueueSpec, context: RequestContext
    ) -> tuple[Queue, bool]:
        """Returns the queue, and whether this call created it. An existing one stays unchanged."""
        key = context.queue_key(name)
        config = _qualified(spec.subscription_config, context)
        spec = replace(spec, topic=context.qualify(spec.topic) or key, subscription_config=config)
        spec = with_chosen_name(key, spec)

        def needs() -> Iterator[Permission]:
            exists = self._directory.get(key) is not None
            forwards = bool(config.dead_letter_topic) or spec.topic != key
            for resource in (key, spec.topic):
                yield declaring(
                    Permission(Action.ADMIN, resource), exists=exists, forwards=forwards
                )
            yield from _dead_letter_rights(config)

        async def run() -> tuple[Queue, bool]:
            check = partial(require_on_queue, Action.DESCRIBE, context)
            response = await self._service.declare(
                key, name, spec, context, owner=None, check=check
            )
            if (queue := self._directory.get(key)) is None:
                raise RequestRefused(
                    "OPERATION_CONFLICT", f"queue {key} was deleted", retriable=True
                )
            return queue, not response.already_existed

        audited = AuditedQueue(
            name=key,
            topic=spec.topic,
            subscription=spec.subscription,
            subscription_config=config,
            topic_config=spec.topic_config,
        )
        return await self._admission.run_change("DeclareQueue", context, audited, needs, run)

    async def update(
        self, name: str, change: Callable[[Queue], QueueChange], context: RequestContext
    ) -> Queue:
        """Changes a queue's attributes, subscription and topic in one step.

        `change` is called again if the queue has changed meanwhile, and its exceptions propagate.
        Raises RequestRefused SUBSCRIPTION_NOT_FOUND if there is no such queue.
        """
        key = context.queue_key(name)
        # Admission would report an exception of `change` as a bug. It sees a refusal instead, and
        # the original is kept here and raised at the end.
        adapter_errors: list[Exception] = []
        audited = AuditedQueue(name=key)

        def checked(queue: Queue) -> QueueChange:
            require(context, [Permission(Action.ADMIN, queue.topic, alias=key)])
            try:
                wanted = change(queue)
            except Exception as error:
                adapter_errors.append(error)
                raise RequestRefused("BAD_CONFIG", "the adapter refused the change") from error
            # The settings are known only now, in time for the audit entry with the outcome.
            audited.CopyFrom(
                AuditedQueue(
                    name=key,
                    subscription_config=wanted.subscription_config,
                    topic_config=wanted.topic_config,
                )
            )
            if wanted.subscription_config is None:
                return wanted
            config = _qualified(wanted.subscription_config, context)
            if config.dead_letter_topic != queue.subscription_config.dead_letter_topic:
                require(context, _dead_letter_rights(config))
            return replace(wanted, subscription_config=config)

        def needs() -> Iterator[Permission]:
            queue = self._directory.get(key)
            yield Permission(Action.ADMIN, queue.topic if queue else key, alias=key)

        run = partial(self._declarations.update, key, checked, context)
        try:
            return await self._admission.run_change("UpdateQueue", context, audited, needs, run)
        except RequestRefused:
            if not adapter_errors:
                raise
        raise adapter_errors.pop()

    async def delete(self, name: str, context: RequestContext) -> bool:
        """Deletes a queue with what was created for it, and returns False if there was none."""
        request = DeleteQueueRequest(name=name)
        audited = AuditedQueue(name=context.queue_key(name))
        needs = partial(self._rule(Action.ADMIN), request, context)
        run = partial(self._delete, None, False, request, context)
        response = await self._admission.run_change("DeleteQueue", context, audited, needs, run)
        return response.existed

    def _describe_rule(self, key: str, context: RequestContext) -> tuple[Permission]:
        return (queue_right(Action.DESCRIBE, key, self._service.known(key), context),)


def _describe(queue: Queue) -> Permission:
    return Permission(Action.DESCRIBE, queue.topic, queue.subscription, alias=queue.key)


def _dead_letter_rights(config: SubscriptionConfig) -> Iterator[Permission]:
    if config.dead_letter_topic:
        yield Permission(Action.PRODUCE, config.dead_letter_topic)


def _qualified(config: SubscriptionConfig, context: RequestContext) -> SubscriptionConfig:
    copy = SubscriptionConfig()
    copy.CopyFrom(config)
    if copy.dead_letter_topic:
        copy.dead_letter_topic = context.qualify(copy.dead_letter_topic)
    return copy
