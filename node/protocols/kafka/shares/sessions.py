"""Keeps the share sessions of a node. Each belongs to the connection that opened it.

A share session (KIP-932) remembers the partitions that a member fetches, so that later requests
name only changes. Its epoch numbers the requests: 0 opens the session, and -1 closes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from node.api.admin.connections.calls import NAME_LENGTH_MAX
from node.api.topics.shares import ShareApi, ShareConsumer
from node.base.shares import UserShares
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, invalid_request
from node.protocols.kafka.routes import KafkaCall

OPENING_EPOCH = 0
CLOSING_EPOCH = -1
SESSIONS_MAX = 2_000  # of one user on one node
SESSION_PARTITIONS_MAX = 5_000  # of one session
PARTITIONS_MAX = 100_000  # in all sessions of one user on one node
MEMBER_ID_BYTES_MAX = 100
_EPOCH_MAX = 2**31 - 1
_NO_TOPIC_ID = UUID(int=0)

PartitionId = tuple[UUID, int]


@dataclass(slots=True, eq=False)
class ShareSession:
    """Holds the partitions that each fetch of the session reads. `epoch` is the next request's."""

    consumer: ShareConsumer
    user: str
    epoch: int = 1
    partitions: dict[PartitionId, None] = field(default_factory=dict)
    topic_names: dict[UUID, str] = field(default_factory=dict)


def named_partitions(request: Any) -> Iterator[tuple[PartitionId, Any]]:
    """Yields each partition of a request with its acknowledgement batches."""
    for topic in request.topics:
        for one in topic.partitions:
            yield (topic.topic_id or _NO_TOPIC_ID, one.partition_index), one.acknowledgement_batches


class ShareSessions:
    """Checks the epochs of requests, raising KafkaRefused, and closes the sessions of connections
    that have closed. The requests of one connection never overlap."""

    def __init__(self, api: ShareApi) -> None:
        self._api = api
        # By the connection's `closed` future, and then by group id and member id.
        self._by_connection: dict[asyncio.Future[None], dict[tuple[str, str], ShareSession]] = {}
        self._session_quota = UserShares(SESSIONS_MAX)
        self._partition_quota = UserShares(PARTITIONS_MAX)
        self._is_draining = False
        self._releasing: dict[asyncio.Task[None], None] = {}

    def start_draining(self) -> None:
        self._is_draining = True
        for sessions in self._by_connection.values():
            for session in sessions.values():
                session.consumer.stop_waiting()

    async def await_releases(self, timeout_s: float) -> None:
        """Waits until the sessions of closed connections have released their records."""
        await asyncio.sleep(0)  # The last connection may have closed in this iteration.
        if self._releasing:
            await asyncio.wait(self._releasing, timeout=timeout_s)

    async def open(self, call: KafkaCall, request: Any) -> ShareSession:
        """A session that is opened again keeps its records. May raise RequestRefused."""
        key = _key(request)
        user = call.context.principal.name
        if any(batches for _, batches in named_partitions(request)):
            raise invalid_request("the request that opens a session cannot acknowledge")
        if (session := self._by_connection.get(call.closed, {}).get(key)) is not None:
            session.epoch = 1
            self._set_partitions(session, ())
            return session
        consumer = await self._api.open(*key, call.client_id[:NAME_LENGTH_MAX], call.context)
        if not self._session_quota.fits(user):
            raise _limit_reached(f"{SESSIONS_MAX} share sessions of a user on a node")
        if self._is_draining:
            consumer.stop_waiting()
        if call.closed not in self._by_connection:
            self._by_connection[call.closed] = {}
            call.closed.add_done_callback(self._connection_closed)
        session = ShareSession(consumer, user)
        self._by_connection[call.closed][key] = session
        self._session_quota.add(user, 1)
        return session

    def resume(self, call: KafkaCall, request: Any) -> ShareSession:
        key = _key(request)
        epoch = request.share_session_epoch
        session = self._by_connection.get(call.closed, {}).get(key)
        if session is None and epoch != OPENING_EPOCH:
            text = "the connection has no session of this member"
            raise KafkaRefused(KafkaCode.SHARE_SESSION_NOT_FOUND, text)
        if session is None or epoch not in (session.epoch, CLOSING_EPOCH):
            text = f"{epoch} is not the next epoch of the session"
            raise KafkaRefused(KafkaCode.INVALID_SHARE_SESSION_EPOCH, text)
        session.epoch = session.epoch % _EPOCH_MAX + 1
        return session

    def update(self, session: ShareSession, request: Any) -> None:
        """Adds the partitions that a ShareFetch names, and then removes the forgotten ones."""
        added = [one for one, _ in named_partitions(request) if one not in session.partitions]
        if not (added or request.forgotten_topics_data):
            return
        partitions = session.partitions | dict.fromkeys(added)
        for topic in request.forgotten_topics_data:
            for partition in topic.partitions:
                partitions.pop((topic.topic_id or _NO_TOPIC_ID, partition), None)
        if len(partitions) > SESSION_PARTITIONS_MAX:
            raise _limit_reached(f"{SESSION_PARTITIONS_MAX} partitions in a share session")
        if not self._partition_quota.fits(session.user, len(partitions) - len(session.partitions)):
            raise _limit_reached(f"{PARTITIONS_MAX} partitions in the share sessions of a user")
        self._set_partitions(session, partitions)

    async def close(self, call: KafkaCall, request: Any) -> None:
        """Returns when the session's records are released."""
        if releasing := self._end(self._by_connection[call.closed].pop(_key(request))):
            await asyncio.shield(releasing)

    def _connection_closed(self, closed: asyncio.Future[None]) -> None:
        for session in self._by_connection.pop(closed).values():
            if releasing := self._end(session):
                self._releasing[releasing] = None
                releasing.add_done_callback(self._releasing.pop)

    def _end(self, session: ShareSession) -> asyncio.Task[None] | None:
        self._session_quota.add(session.user, -1)
        self._set_partitions(session, ())
        return session.consumer.close(is_interrupted=self._is_draining)

    def _set_partitions(self, session: ShareSession, partitions: Iterable[PartitionId]) -> None:
        before = len(session.partitions)
        session.partitions = dict.fromkeys(partitions)
        self._partition_quota.add(session.user, len(session.partitions) - before)


def _key(request: Any) -> tuple[str, str]:
    if not request.group_id:
        raise invalid_request("the group id is required")
    if not 0 < len((request.member_id or "").encode()) <= MEMBER_ID_BYTES_MAX:
        raise invalid_request(f"a member id has 1 to {MEMBER_ID_BYTES_MAX} bytes")
    return request.group_id, request.member_id


def _limit_reached(limit: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.SHARE_SESSION_LIMIT_REACHED, f"the limit is {limit}")
