"""Reports the consumers that this node serves to the nodes that lead their partitions.

Each of those nodes gets one heartbeat per second, which lists the sessions with the silence of
their consumers. A session that it covers runs no code of its own. Any other session *falls back*
to contacting its leaders itself: while a leader is unknown or unreachable, or has not confirmed the
session.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from cluster.api import PeerCalls
from cluster.tasks import TaskGroup
from node.base.work.pace import paced
from node.delivery.liveness.timeouts import NODE_HEARTBEAT
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import liveness_pb2 as pb

HEARTBEAT_S = 1.0
_FAILOVER_PAUSE_S = 0.1  # Each pass visits all sessions, and elections come in waves.
_KEYS_MAX = 5_000  # in one message
_SESSIONS_PER_TURN = 200

TimeoutKeys = list[tuple[int, int]]  # pairs of a leader's node id and a key


@dataclass(slots=True, eq=False)
class SessionLiveness:
    """Represents a session in the heartbeats.

    `find_keys` returns None if the session has to fall back. Its result is kept in `keys` until a
    leader or the catalog changes, a leader does not confirm it, or the session resets it.
    `follow_failovers` is called soon after a leader that is down may have been replaced.
    """

    find_keys: Callable[[], TimeoutKeys | None]
    fall_back: Callable[[], None]
    heard_at: float | None  # running time; None if the consumer is this node itself
    follow_failovers: Callable[[], None] = lambda: None
    keys: TimeoutKeys | None = None
    has_ended: bool = False
    fallback_round: int = 0  # limits it to one fallback per round, however many leaders it has

    def hear(self, now: float) -> None:
        self.heard_at = now

    def invalidate_keys(self) -> None:
        """Makes the node's next heartbeat ask again which timeouts it renews for this session."""
        self.keys = None


@dataclass(slots=True)
class _Heartbeat:
    """Holds the columns of a NodeHeartbeat, and the session of each key."""

    keys: list[int] = field(default_factory=list)
    silent_ms: list[int] = field(default_factory=list)
    sessions: list[SessionLiveness] = field(default_factory=list)


class NodeHeartbeats:
    """Sends the heartbeats, for as long as the node has sessions."""

    def __init__(self, router: PartitionRouter, calls: PeerCalls, tasks: TaskGroup) -> None:
        self._due: dict[Callable[[], None], None] = {}
        self._router = router
        self._calls = calls
        self._tasks = tasks
        self._sessions: dict[SessionLiveness, None] = {}
        self._has_sessions = asyncio.Event()
        self._are_keys_outdated = False
        self._alterations = 0
        self._round = 0
        self._now = router.running_clock.time
        router.watch_leaders(self._leader_changed)
        self._has_failover = asyncio.Event()
        router.failovers.watch(self._has_failover.set)
        tasks.start(self._run(), name="consumer heartbeats")
        tasks.start(self._follow_failovers(), name="consumer failovers")

    def add(self, session: SessionLiveness) -> None:
        self._sessions[session] = None
        self._has_sessions.set()

    def remove(self, session: SessionLiveness) -> None:
        """Reports the session one last time, so that a consumer has its full timeout to return."""
        session.has_ended = True
        if session.heard_at is None:
            session.heard_at = self._now()

    def call_before_next(self, function: Callable[[], None]) -> None:
        """Calls the function once before the next heartbeats, which saves a session a timer."""
        self._due[function] = None

    def _leader_changed(self, _group_id: int) -> None:
        self._are_keys_outdated = True

    async def _run(self) -> None:
        while await self._has_sessions.wait():
            await asyncio.sleep(HEARTBEAT_S)
            due, self._due = self._due, {}
            async for function in paced(due):
                function()
            await self._send_all()
            if not self._sessions:
                self._has_sessions.clear()

    async def _follow_failovers(self) -> None:
        while await self._has_failover.wait():
            self._has_failover.clear()
            async for session in paced(list(self._sessions)):
                if not session.has_ended:
                    session.follow_failovers()
            await asyncio.sleep(_FAILOVER_PAUSE_S)

    async def _send_all(self) -> None:
        self._round += 1
        alterations = self._router.catalog.alterations
        are_keys_outdated = self._are_keys_outdated or alterations != self._alterations
        self._are_keys_outdated = False
        self._alterations = alterations
        heartbeats: defaultdict[int, _Heartbeat] = defaultdict(_Heartbeat)  # by node id
        now = self._now()
        for count, session in enumerate(list(self._sessions), start=1):
            if count % _SESSIONS_PER_TURN == 0:
                await asyncio.sleep(0)
                now = self._now()
            if session.has_ended:
                del self._sessions[session]
            elif are_keys_outdated or session.keys is None:
                session.keys = session.find_keys()
                if session.keys is None:
                    session.fall_back()
            silent_ms = 0 if session.heard_at is None else int(1000 * (now - session.heard_at))
            for node_id, key in session.keys or ():
                heartbeat = heartbeats[node_id]
                heartbeat.keys.append(key)
                heartbeat.silent_ms.append(silent_ms)
                heartbeat.sessions.append(session)
                if len(heartbeat.keys) == _KEYS_MAX:
                    self._tasks.start(self._send(node_id, heartbeats.pop(node_id)), name="alive")
        for node_id, heartbeat in heartbeats.items():
            self._tasks.start(self._send(node_id, heartbeat), name="alive")

    async def _send(self, node_id: int, heartbeat: _Heartbeat) -> None:
        unconfirmed: Iterable[SessionLiveness] = heartbeat.sessions
        if self._router.reaches(node_id):
            request = pb.NodeHeartbeat(keys=heartbeat.keys, silent_ms=heartbeat.silent_ms)
            result = await self._calls.try_ask(node_id, NODE_HEARTBEAT, request, HEARTBEAT_S)
            if result is not None:
                unconfirmed = [heartbeat.sessions[position] for position in result.unconfirmed]
        async for session in paced(unconfirmed):
            if session.fallback_round != self._round and not session.has_ended:
                session.fallback_round = self._round
                session.keys = None
                session.fall_back()
