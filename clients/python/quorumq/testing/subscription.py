"""What subscriptions of both kinds have in common: sessions, and what their streams are told."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field

from quorumq.tasks import Tasks
from quorumq.testing.in_process import InProcessCall
from quorumq.testing.refusing import check_session
from quorumq.testing.tables import BrokerRefusal, MemoryClock, MemoryPartition
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb

HEARTBEAT_S = 15.0
SESSION_TIMEOUT_MS = 30_000


@dataclass(slots=True)
class MemorySession:
    """`stream`: the newest one, which has the session. `events`: what it is to be told before it
    gets more records."""

    session_id: str
    lease_ms: int
    timeout_s: float
    heard_at: float = 0.0
    window_records: int = 0
    name: str = ""
    stream: object = None
    is_disconnected: bool = False
    events: deque[pb.ConsumeResponse] = field(default_factory=deque)


class MemorySubscription(ABC):
    """Time passes for it when `expire` is called: before anything is done with it."""

    def __init__(
        self,
        info: admin_pb2.SubscriptionInfo,
        partitions: Sequence[MemoryPartition],
        clock: MemoryClock,
    ) -> None:
        self.info = info
        self.partitions = partitions
        self.sessions: dict[str, MemorySession] = {}
        self._clock = clock

    async def consume(
        self,
        opening: pb.OpenSession,
        requests: AsyncIterator[pb.ConsumeRequest],
        call: InProcessCall,
    ) -> None:
        """A stream, from behind its first message to its end."""
        session = self._open(opening)
        stream = session.stream
        tasks = Tasks(lambda _name, _error: None)  # `result` raises it
        listening = tasks.start(self._listen(session, requests), name="requests")
        try:
            while not listening.done():
                now = self._clock.now()
                self.expire()
                if session.stream is not stream:
                    raise BrokerRefusal("SESSION_REPLACED", "another stream took the session over")
                if session.session_id not in self.sessions:
                    raise BrokerRefusal("SESSION_EXPIRED", "the session has ended")
                if event := self._next_event(session):
                    await call.write(event)
                    continue
                await self._clock.wait(min(now + HEARTBEAT_S, self.next_change_at(now)))
                if self._clock.now() >= now + HEARTBEAT_S:
                    await call.write(pb.ConsumeResponse(heartbeat=pb.Heartbeat()))
            listening.result()
        finally:
            if session.stream is stream:
                session.is_disconnected = True
            await tasks.close()

    def end_session(self, session_id: str, why: str = "") -> None:
        """Others may get what it has. If there is a `why`, its consumer has failed."""
        self.sessions.pop(session_id, None)
        self._let_go(session_id, why)
        self._clock.tell()

    def expire(self) -> None:
        now = self._clock.now()
        for session in list(self.sessions.values()):
            if now >= session.heard_at + session.timeout_s:
                self.end_session(session.session_id, "the consumer was lost")

    def next_change_at(self, now: float) -> float:
        """When something will be due that was not at `now`."""
        times = [session.heard_at + session.timeout_s for session in self.sessions.values()]
        return min(
            (time for time in [*times, *self._due_times()] if time > now), default=float("inf")
        )

    # --------------------------------------------------------------------- what the kinds differ in

    @abstractmethod
    def move(self, partition: int, offset: int) -> int:
        """Go on there. How many records this passes that were not settled."""

    @abstractmethod
    def cancel(self, partition: int, offset: int) -> pb.SettlementOutcome:
        """The record is not delivered any more."""

    @abstractmethod
    def describe(self, partition: int) -> admin_pb2.SubscriptionPartition:
        """What is left in the partition."""

    @abstractmethod
    def partitions_of(self, session: MemorySession) -> Sequence[int]:
        """Those that it reads."""

    @abstractmethod
    def held_records(self, session: MemorySession) -> int:
        """Those that it has leased."""

    @abstractmethod
    def _come_back(self, session: MemorySession, opening: pb.OpenSession) -> None:
        """A new stream has the session: tell it what the session has."""

    @abstractmethod
    def _answer(self, request: pb.ConsumeRequest) -> pb.ConsumeResponse | None:
        """None: there is nothing to say to it."""

    @abstractmethod
    def _next_delivery(self, session: MemorySession) -> pb.Delivery | None:
        """Records that the session has room for."""

    @abstractmethod
    def _let_go(self, session_id: str, why: str) -> None:
        """What an ended session had."""

    @abstractmethod
    def _due_times(self) -> list[float]:
        """When `expire` may have something to do, apart from sessions."""

    # -------------------------------------------------------------------------------------- streams

    def _open(self, opening: pb.OpenSession) -> MemorySession:
        check_session(opening)
        self.expire()
        session_id = opening.session_id
        if not session_id:
            session_id = f"{self.info.subscription_id}-{self._clock.new_id()}"
            has_lease_ms = opening.HasField("lease_ms")
            lease_ms = opening.lease_ms if has_lease_ms else self.info.config.lease_ms
            timeout_s = (opening.session_timeout_ms or SESSION_TIMEOUT_MS) / 1000
            self.sessions[session_id] = MemorySession(session_id, lease_ms, timeout_s)
        if session_id not in self.sessions:
            raise BrokerRefusal("SESSION_EXPIRED", f"there is no session {session_id} any more")
        session = self.sessions[session_id]
        session.heard_at, session.stream = self._clock.now(), object()
        session.is_disconnected = False
        session.window_records, session.name = opening.window_records, opening.consumer_name
        opened = pb.Opened(
            session_id=session_id,
            topic_id=self.info.topic_id,
            subscription_id=self.info.subscription_id,
            session_timeout_ms=int(session.timeout_s * 1000),
            node_id=1,
            sent_at_ms=self._clock.now_ms(),
        )
        session.events = deque([pb.ConsumeResponse(opened=opened)])
        self._come_back(session, opening)
        self._clock.tell()  # the stream that had the session before ends
        return session

    async def _listen(
        self, session: MemorySession, requests: AsyncIterator[pb.ConsumeRequest]
    ) -> None:
        try:
            async for request in requests:
                session.heard_at = self._clock.now()
                if request.HasField("close"):
                    self.end_session(session.session_id)
                    return
                if request.HasField("set_window"):
                    session.window_records = request.set_window.window_records
                elif answer := self._answer(request):
                    session.events.append(answer)
                self._clock.tell()
        finally:
            self._clock.tell()  # `consume` ends too

    def _next_event(self, session: MemorySession) -> pb.ConsumeResponse | None:
        if session.events:
            return session.events.popleft()
        delivery = self._next_delivery(session)
        return pb.ConsumeResponse(delivery=delivery) if delivery else None
