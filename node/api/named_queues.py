"""Defines the calls that manage queues by their typed settings, for every protocol."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator

from node.api.admission import Admission
from node.api.changes import require
from node.api.context import RequestContext
from node.api.exchange_rights import dead_letter_rights
from node.auth.permissions import Action, Permission
from node.consume.queue.config import check_config
from node.metadata.model import is_short_name, namespace_of
from node.metadata.names import escape
from node.queues.replicated.directory import SUBSCRIPTION, NamedQueue
from node.queues.service import NamedQueues, info_of
from node.queues.transient.directory import TransientTarget
from node.queues.transient.inspection import TransientInspector
from node.queues.transient.owner import QueueLocked
from node.rpc.errors import RequestRefused
from node.rpc.paging import page
from quorumq.v1 import queues_pb2 as pb

_Named = pb.DeclareQueueRequest | pb.GetQueueRequest | pb.DeleteQueueRequest | pb.PurgeQueueRequest
_AnyQueue = NamedQueue | TransientTarget


class NamedQueueApi:
    """Takes the messages of queues.proto. An empty namespace stands for the caller's.

    Declaring and deleting need `admin` on the queue's topic, and purging needs `consume`. `spread`
    returns when all nodes route by this node's version of the catalog.
    """

    def __init__(
        self,
        service: NamedQueues,
        exclusive: TransientInspector,
        admission: Admission,
        spread: Callable[[], Awaitable[object]],
    ) -> None:
        self._service = service
        self._exclusive = exclusive
        self._declarations = service.declarations
        self._spread = spread
        self._catalog = admission.catalog
        self.declare_queue = admission.change("DeclareQueue", self._declare, self._declare_rule)
        self.get_queue = admission.query("GetQueue", self._get, self._rule(Action.DESCRIBE))
        self.list_queues = admission.query("ListQueues", self._list, lambda *_: ())
        self.delete_queue = admission.change("DeleteQueue", self._delete, self._rule(Action.ADMIN))
        self.purge_queue = admission.change("PurgeQueue", self._purge, self._rule(Action.CONSUME))

    async def _declare(
        self, request: pb.DeclareQueueRequest, context: RequestContext
    ) -> pb.DeclareQueueResponse:
        check_config(request.config, request.policy)
        await self._find(request, Action.ADMIN, context)
        response = await self._service.declare(_key(request, context), request, context)
        await self._spread()
        return response

    async def _get(
        self, request: pb.GetQueueRequest, context: RequestContext
    ) -> pb.GetQueueResponse:
        # A second attempt finds a queue that has replaced the one that this node knew.
        for _ in range(2):
            if (queue := await self._find(request, Action.DESCRIBE, context)) is None:
                break
            if info := await self._service.describe(queue, context, renew=request.renew):
                return pb.GetQueueResponse(queue=info)
        if (target := self._exclusive.directory.get(_key(request, context))) is not None:
            return pb.GetQueueResponse(queue=(await self._exclusive.describe([target]))[0])
        raise _no_queue(request, context)

    async def _list(
        self, request: pb.ListQueuesRequest, context: RequestContext
    ) -> pb.ListQueuesResponse:
        namespace = None if request.all_namespaces else _namespace(request.namespace, context)
        found: list[_AnyQueue] = [*await self._declarations.list(namespace, context)]
        exclusive = self._exclusive.directory.all()
        found += (one for one in exclusive if namespace in (None, namespace_of(one.key)))
        visible = [
            queue
            for queue in found
            if queue.name.startswith(request.prefix) and context.has(_right(Action.DESCRIBE, queue))
        ]
        chosen, token = page(
            sorted(visible, key=_place), _place, size=request.page_size, token=request.page_token
        )
        queues = [one for one in chosen if isinstance(one, NamedQueue)]
        if request.with_counts:
            infos = await self._service.describe_all(queues, context)
        else:
            infos = list(map(info_of, queues))
        infos += await self._exclusive.describe(
            [one for one in chosen if isinstance(one, TransientTarget)]
        )
        infos.sort(key=lambda info: (info.namespace, info.name))
        return pb.ListQueuesResponse(queues=infos, next_page_token=token)

    async def _delete(
        self, request: pb.DeleteQueueRequest, context: RequestContext
    ) -> pb.DeleteQueueResponse:
        if (queue := await self._find(request, Action.ADMIN, context, fresh=True)) is None:
            self._refuse_exclusive(request, context)
            return pb.DeleteQueueResponse()
        response = await self._service.delete(queue, request, context)
        await self._spread()
        return response

    async def _purge(
        self, request: pb.PurgeQueueRequest, context: RequestContext
    ) -> pb.PurgeQueueResponse:
        queue = await self._find(request, Action.CONSUME, context)
        if queue is None or (count := await self._service.purge(queue, context)) is None:
            self._refuse_exclusive(request, context)
            raise _no_queue(request, context)
        return pb.PurgeQueueResponse(purged_messages=count)

    def _refuse_exclusive(self, request: _Named, context: RequestContext) -> None:
        if self._exclusive.directory.get(_key(request, context)) is not None:
            raise QueueLocked(request.name)

    async def _find(
        self, request: _Named, action: Action, context: RequestContext, *, fresh: bool = False
    ) -> NamedQueue | None:
        """Checks the right again, because admission may not have known the queue's topic."""
        queue = await self._declarations.find(_key(request, context), context, fresh=fresh)
        if queue is not None:
            require(context, [_right(action, queue)])
        return queue

    def _rule(self, action: Action) -> Callable[[_Named, RequestContext], tuple[Permission]]:
        def rule(request: _Named, context: RequestContext) -> tuple[Permission]:
            key = _key(request, context)
            if (queue := self._declarations.directory.get(key)) is not None:
                return (_right(action, queue),)
            return (Permission(action, key, None if action is Action.ADMIN else SUBSCRIPTION),)

        return rule

    def _declare_rule(
        self, request: pb.DeclareQueueRequest, context: RequestContext
    ) -> Iterator[Permission]:
        yield from self._rule(Action.ADMIN)(request, context)
        # A policy can replace the exchange or the routing key alone, and can be removed later.
        effective = pb.QueueConfig()
        for part in (request.config, request.policy):
            effective.MergeFrom(part)
            namespace = _namespace(request.namespace, context)
            yield from dead_letter_rights(self._catalog, namespace, effective)


def _namespace(name: str, context: RequestContext) -> str:
    if name and not is_short_name(name):
        text = f"{name!r} is not a namespace: 1 to 200 characters of A-Za-z0-9._-"
        raise RequestRefused("BAD_NAME", text)
    return name or context.namespace


def _key(request: _Named, context: RequestContext) -> str:
    return f"{_namespace(request.namespace, context)}/{escape(request.name)}"


def _place(queue: _AnyQueue) -> str:
    return f"{namespace_of(queue.key)}\0{queue.name}"


def _right(action: Action, queue: _AnyQueue) -> Permission:
    if isinstance(queue, TransientTarget):
        return Permission(action, queue.key, SUBSCRIPTION)
    return Permission(action, queue.topic, None if action is Action.ADMIN else queue.subscription)


def _no_queue(request: _Named, context: RequestContext) -> RequestRefused:
    text = f"no queue {request.name!r} in namespace {_namespace(request.namespace, context)}"
    return RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
