"""Lists, describes and deletes persistent MQTT sessions, under the rights on their queues."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

from node.api.access.queue_rights import queue_right, require_on_queue
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_all
from node.base.rpc.paging import page_size
from node.base.work.pace import pause_if_due
from node.messaging.mqtt.routing.subscriptions import stored_filters
from node.messaging.mqtt.sessions.names import SESSION_PREFIX, client_id_of, session_key
from node.messaging.mqtt.sessions.service import NEVER_EXPIRES, PersistentSessions, SessionView
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.service import NamedQueues
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.listing import key_prefixes, scan_queue_keys
from node.store.metadata.listing_pages import Page
from node.store.metadata.topics.model import namespace_of
from quorumq.v1 import mqtt_pb2 as pb
from quorumq.v1.queues_pb2 import DeleteQueueRequest

LISTED_SUBSCRIPTIONS_MAX = 10

_PAGE_SESSIONS_MAX = 200  # Each listed session has to be loaded by its leader.
_COUNTS_TIMEOUT_S = 3.0  # A session without a leader must not hide the others.

_SessionRequest = pb.DescribeMqttSessionRequest | pb.DeleteMqttSessionRequest


@dataclass(eq=False, repr=False)
class SessionAdmin:
    """Serves the session calls of MqttAdminApi. Each session is stored as a named queue.

    The methods raise RequestRefused, and none of them counts as a use of the session.
    """

    catalog: TopicCatalog
    queues: NamedQueues
    sessions: PersistentSessions
    now_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._declarations = self.queues.declarations

    def rule(
        self, action: Action, request: _SessionRequest, context: RequestContext
    ) -> Iterator[Permission]:
        key = _key(request, context)
        yield queue_right(action, key, self.queues.known(key), context)

    async def page(
        self, request: pb.ListMqttSessionsRequest, context: RequestContext
    ) -> pb.ListMqttSessionsResponse:
        namespace = context.resolve_namespace(request.namespace)
        size = min(page_size(request.page_size), _PAGE_SESSIONS_MAX)
        page = Page[NamedQueue](self.catalog, size, request.page_token)

        def select(key: str) -> Iterator[tuple[str, NamedQueue]]:
            page.count_row()
            queue = self._declarations.directory.get(key)
            client_id = None if queue is None else client_id_of(queue)
            is_wanted = client_id is not None and client_id.startswith(request.prefix)
            if queue is not None and is_wanted and self._may_describe(key, context):
                yield key, queue

        await self._declarations.refresh(context)
        prefixes = key_prefixes(namespace, SESSION_PREFIX + request.prefix)
        await page.fill(scan_queue_keys(self.catalog, prefixes, page.start), select)
        queues, token = page.result()
        sessions = await self._described(queues, context, LISTED_SUBSCRIPTIONS_MAX)
        return pb.ListMqttSessionsResponse(sessions=sessions, next_page_token=token)

    async def describe(
        self, request: pb.DescribeMqttSessionRequest, context: RequestContext
    ) -> pb.DescribeMqttSessionResponse:
        queue = await self._find(request, context)
        sessions = await self._described([queue], context, None) if queue else []
        if sessions:
            return pb.DescribeMqttSessionResponse(session=sessions[0])
        text = f"there is no persistent session of {request.client_id[:200]!r}"
        raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)

    async def delete(
        self, request: pb.DeleteMqttSessionRequest, context: RequestContext
    ) -> pb.DeleteMqttSessionResponse:
        """Deletes the session's queue. If the client is connected, its node then disconnects it."""
        if (queue := await self._find(request, context)) is None:
            return pb.DeleteMqttSessionResponse(existed=False)
        deleted = await self.queues.delete(
            queue.key,
            DeleteQueueRequest(name=queue.name),
            context,
            owner=None,
            check=lambda handle: require_on_queue(Action.ADMIN, context, handle),
        )
        return pb.DeleteMqttSessionResponse(existed=deleted is not None)

    async def _find(self, request: _SessionRequest, context: RequestContext) -> NamedQueue | None:
        queue = await self._declarations.current(_key(request, context), context)
        return None if queue is None or client_id_of(queue) is None else queue

    def _may_describe(self, key: str, context: RequestContext) -> bool:
        return context.authorizer is None or context.has(
            queue_right(Action.DESCRIBE, key, self.queues.known(key), context)
        )

    async def _described(
        self, queues: Sequence[NamedQueue], context: RequestContext, subscriptions_max: int | None
    ) -> list[pb.MqttSession]:
        """Asks the leaders for each session's counts, and skips the sessions deleted meanwhile."""
        deadline = Deadline(min(_COUNTS_TIMEOUT_S, Deadline.of(context).left_s()))
        views = await ask_all(queues, lambda queue: self.sessions.describe(queue, deadline))
        described = []
        for queue, view in zip(queues, views, strict=True):
            if not self.catalog.is_deleted(queue.subscription_id):
                session = _session(queue, subscriptions_max)
                described.append(session)
                if isinstance(view, RequestRefused):
                    session.error.CopyFrom(view.error)
                else:
                    session.MergeFrom(self._figures(view))
                await pause_if_due()
        return described

    def _figures(self, view: SessionView) -> pb.MqttSession:
        left_ms = view.expires_in_ms
        return pb.MqttSession(
            user=view.user,
            node_id=view.node_id and self.catalog.machine_of(view.node_id),
            expiry_ms=None if view.expiry_s == NEVER_EXPIRES else view.expiry_s * 1000,
            expires_at_ms=None if left_ms is None else self.now_ms() + left_ms,
            ready_messages=view.ready,
            unacknowledged_messages=view.in_flight,
            dropped_messages=view.dropped,
            expired_messages=view.expired,
        )


def _key(request: _SessionRequest, context: RequestContext) -> str:
    if not request.client_id:
        raise bad_request("client_id", "is required")
    return session_key(context.resolve_namespace(request.namespace), request.client_id)


def _session(queue: NamedQueue, subscriptions_max: int | None) -> pb.MqttSession:
    subscriptions = sorted(stored_filters(queue), key=attrgetter("filter"))
    return pb.MqttSession(
        namespace=namespace_of(queue.key),
        client_id=client_id_of(queue),
        queue=queue.name,
        subscription_count=len(subscriptions),
        subscriptions=[
            pb.MqttSubscription(
                topic_filter=one.filter,
                qos=one.qos,
                no_local=one.no_local,
                retain_as_published=one.retain_as_published,
                subscription_identifier=one.identifier,
            )
            for one in subscriptions[:subscriptions_max]
        ],
    )
