"""Gives the AMQP, JMS and STOMP consumers of a node their message sources.

A source (replicated.py) serves its consumers from one broker session on a replicated queue. This
module decides which consumers share a source, and replaces sessions that are lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import NamedTuple, Protocol

from cluster.tasks import TaskGroup
from node.base.background.timing import RETRY_S
from node.base.read_ahead import ReadAheadBudget
from node.base.records.ingest import PRIORITY_MAX
from node.base.rpc.errors import RequestRefused
from node.delivery.push.replicated import ReplicatedSource
from node.delivery.push.shared_session import SharedSession
from node.delivery.push.source import ConsumerOptions, MessageSource
from node.delivery.push.ungrouped import MovableSource, UngroupedConsumers
from node.delivery.queue.session.session_services import SessionServices
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.v1 import consume_pb2 as own
from quorumq.v1 import messaging_pb2 as pb

logger = logging.getLogger(__name__)

# The consumers of a dead node cannot resume its sessions, so their messages return early.
SESSION_TIMEOUT_MS = 10_000


class SessionRole(Enum):
    """Specifies which consumers a session serves."""

    SHARED = auto()  # It serves a single active consumer, or the polls of a queue with groups.
    UNGROUPED = auto()  # It is shared until the queue has message groups.
    PRIVATE = auto()  # It has one consumer at a time.
    TAKEOVER = auto()  # It has one of ActiveMQ's exclusive consumers; see ConsumerOptions.


class QueueIdentity(Protocol):
    """Names a queue subscription."""

    @property
    def topic(self) -> str: ...
    @property
    def topic_id(self) -> str: ...
    @property
    def subscription(self) -> str: ...
    @property
    def subscription_id(self) -> str: ...


class ConsumerKind(NamedTuple):
    """Holds what the consumers of one source have in common."""

    subscription_id: str
    priority: int
    selector: str
    role: SessionRole


@dataclass(eq=False)
class ReplicatedSources:
    """Keeps a source for each queue and kind of consumer, until it has been idle for a while.

    Leaders give message groups and takeovers to sessions, so such a consumer has its own source.
    Consumers share one until a leader reports the first group of their queue. `new_consumer`
    finds the queue's topic, and describes a new session to its leaders.

    A client that waits for each reply with a new selector would open and close a session each time.
    The log does not store selectors, so a new source continues the session of an idle one.
    """

    node: SessionServices
    new_consumer: Callable[[pb.AckRequest, ConsumerKind], Awaitable[tuple[Topic, own.OpenConsumer]]]
    settings_of: Callable[[str], QueueSettings | None]
    wall_ms: Callable[[], int]
    tasks: TaskGroup
    read_ahead: ReadAheadBudget

    def __post_init__(self) -> None:
        self._sources: dict[str, dict[ConsumerKind, list[ReplicatedSource]]] = {}  # by subscription
        self._ungrouped: dict[ReplicatedSource, UngroupedConsumers] = {}
        self._sessions: dict[ReplicatedSource, SharedSession] = {}  # those that are running
        self._grouped: set[str] = set()  # subscriptions with sources and message groups

    def of(
        self,
        queue: QueueIdentity,
        count_ready: Callable[[], Awaitable[int]],
        *,
        priority: int = 0,
        options: ConsumerOptions | None = None,
    ) -> MessageSource:
        """Returns a source that the caller must use at once.

        A consumer passes `options` and calls `attach`. A poll passes none and calls `take`. That
        finds nothing if the queue turns out to have message groups, and the next call of this
        method then returns another source.
        """
        settings = self.settings_of(queue.subscription_id)
        is_single_active = settings is not None and settings.single_active_consumer
        priority = max(0, min(priority, PRIORITY_MAX))
        if settings is not None and not settings.ranks_consumers:
            priority = 0
        selector = options.selector if options else ""
        kind = ConsumerKind(queue.subscription_id, priority, selector, SessionRole.SHARED)
        find = partial(self._find, queue, count_ready)
        if options is not None and options.takes_over:
            return find(kind._replace(role=SessionRole.TAKEOVER))
        if is_single_active:
            return find(kind)
        private = kind._replace(role=SessionRole.PRIVATE)
        if options is not None and options.is_exclusive:
            return find(private)  # It could not be in two sessions while it moves.
        if queue.subscription_id in self._grouped:
            return find(kind if options is None else private)
        shared = find(kind._replace(role=SessionRole.UNGROUPED))
        if (consumers := self._ungrouped.get(shared)) is None:
            on_groups = partial(self._grouped.add, queue.subscription_id)
            consumers = UngroupedConsumers(shared, partial(find, private), on_groups, self.tasks)
            self._ungrouped[shared] = consumers
        return shared if options is None else MovableSource(consumers)

    def _find(
        self, queue: QueueIdentity, count_ready: Callable[[], Awaitable[int]], kind: ConsumerKind
    ) -> ReplicatedSource:
        """Returns a source of this kind that can take another consumer, or else a new one."""
        subscription_id = queue.subscription_id
        role = kind.role
        is_private = role in (SessionRole.PRIVATE, SessionRole.TAKEOVER)
        # The age of a session that takes over is its consumer's place in line.
        if role is not SessionRole.TAKEOVER:
            for source in self._sources.get(subscription_id, {}).get(kind, []):
                if not is_private or source.is_idle:
                    return source
        return self._start_source(queue, count_ready, kind, is_private=is_private)

    def _start_source(
        self,
        queue: QueueIdentity,
        count_ready: Callable[[], Awaitable[int]],
        kind: ConsumerKind,
        *,
        is_private: bool,
    ) -> ReplicatedSource:
        subscription_id = queue.subscription_id
        names = pb.AckRequest(
            topic=queue.topic,
            topic_id=queue.topic_id,
            subscription=queue.subscription,
            subscription_id=subscription_id,
        )
        settings = partial(self.settings_of, subscription_id)
        source = ReplicatedSource(
            names, settings, count_ready, self.wall_ms, kind.priority, is_private
        )
        self._sources.setdefault(subscription_id, {}).setdefault(kind, []).append(source)
        running = self._run(source, kind, self._take_idle_session(kind))
        self.tasks.start(running, name=f"shared session {subscription_id}")
        return source

    def _take_idle_session(self, wanted: ConsumerKind) -> str:
        """Retires an idle source that differs only in its selector, and returns the id of its
        session, which stays open. Returns "" if there is none."""
        # In the other roles, a session's age decides which consumer is active.
        if not wanted.selector or wanted.role not in (SessionRole.UNGROUPED, SessionRole.PRIVATE):
            return ""
        for kind, sources in self._sources[wanted.subscription_id].items():
            if not kind.selector or (kind.role, kind.priority) != (wanted.role, wanted.priority):
                continue
            for source in sources:
                shared = self._sessions.get(source)
                if shared is not None and source.is_idle and shared.is_vacant:
                    self._retire(source, kind, _closed())
                    shared.hand_over()
                    return shared.consumer.session_id
        return ""

    def only_source(self, subscription_id: str) -> ReplicatedSource | None:
        """Returns the queue's source on this node, unless it has none or several."""
        kinds = self._sources.get(subscription_id, {}).values()
        found = [one for sources in kinds for one in sources]
        return found[0] if len(found) == 1 else None

    async def quiesce(self, subscription_id: str) -> None:
        kinds = self._sources.get(subscription_id, {}).values()
        for source in [one for sources in kinds for one in sources]:
            await source.quiesce()

    async def _run(self, source: ReplicatedSource, kind: ConsumerKind, session_id: str) -> None:
        """Opens one session after another for the source, until it is idle or has failed. The first
        one has `session_id`, unless that is empty."""
        why = RequestRefused("NODE_DRAINING", "the node is shutting down")
        try:
            while source.failure is None:
                if (refused := await self._run_session(source, kind, session_id)) is not None:
                    why = refused
                    break
                session_id = ""
                await asyncio.sleep(RETRY_S)
                if source.is_idle:
                    break
        finally:
            self._retire(source, kind, why)

    async def _run_session(
        self, source: ReplicatedSource, kind: ConsumerKind, session_id: str
    ) -> RequestRefused | None:
        """Runs one session to its end. Returns an error if no other can be opened."""
        try:
            topic, consumer = await self.new_consumer(source.names, kind)
        except RequestRefused as refused:
            return None if refused.error.retriable else refused
        consumer.session_id = session_id or consumer.session_id
        with self.node.pools.join(topic, kind.subscription_id, range(topic.partitions)) as pool:
            shared = SharedSession(
                node=self.node,
                pool=pool,
                topic=topic,
                consumer=consumer,
                read_ahead=self.read_ahead,
                changed=source.changed,
                is_awaited=source.has_waiters,
                settings=source.settings,
                wall_ms=source.wall_ms,
            )
            source.use_session(shared)
            self._sessions[source] = shared
            try:
                lost = await shared.run(partial(self._retire_when_unused, source, kind))
            finally:
                del self._sessions[source]
                source.use_session(None)
        if lost is None:
            return None
        logger.info("the shared session of %s has ended: %s", source.names.topic, lost)
        if lost.reason == "READ_ONLY":
            return lost
        if self.settings_of(kind.subscription_id) is not None:
            # Other partitions would keep its records and its consumers until the timeout.
            await shared.session.close_everywhere()
        if lost.reason == "QUOTA" and kind.selector and not source.roster.rotation:
            return lost  # The consumers that wait to join learn why they cannot.
        return None

    async def _retire_when_unused(self, source: ReplicatedSource, kind: ConsumerKind) -> None:
        await source.until_unused()
        self._retire(source, kind, _closed())

    def _retire(self, source: ReplicatedSource, kind: ConsumerKind, why: RequestRefused) -> None:
        if source.failure is None:
            by_kind = self._sources[kind.subscription_id]
            by_kind[kind].remove(source)
            self._ungrouped.pop(source, None)
            if not by_kind[kind]:
                del by_kind[kind]
            if not by_kind:
                del self._sources[kind.subscription_id]
                self._grouped.discard(kind.subscription_id)
            source.fail(why)


def _closed() -> RequestRefused:
    return RequestRefused("SESSION_EXPIRED", "the session is closed")
