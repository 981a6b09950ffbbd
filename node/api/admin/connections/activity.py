"""Records what a client does through one connection. The broker API updates it once per batch."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Protocol, cast
from weakref import WeakSet

from node.api.auth.permissions import Principal
from node.base.records.sparse import is_dense, offset_deltas_of
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.receipts import subscription_of
from node.store.metadata.topics.names import NAME_BYTES_MAX
from node.v1 import wire_pb2 as wire

if TYPE_CHECKING:  # Commands import RequestContext, and must not load the broker for it.
    from node.delivery.consumer_stream import SessionRequest
    from node.delivery.push.source import LeasingSource
    from node.delivery.queue.session.consume_session import ConsumeSession

# A connection remembers this many of the sources that it polls, of its groups, and of its pulls.
REMEMBERED_MAX = 100
POLLER_LISTED_S = 60.0  # how long a client is listed as a consumer after its last poll


class LoginTicket(Protocol):
    """Describes the Ticket of a connection's login. Revoking it closes the connection."""

    @property
    def principal(self) -> Principal: ...

    def revoke(self, why: RequestRefused) -> None: ...


@dataclass(slots=True, eq=False)
class PolledSource:
    """Represents a subscription that a client pulls from, or without one a topic that it reads.

    A `with` block marks a call that is in progress. Only a share fetch has a group and a member.
    """

    topic: str
    subscription: str
    used_at: float = 0.0  # the loop time of the last call, or -inf if that was refused
    calls: int = 0  # in progress
    group: str = ""
    member_id: str = ""
    # The id of a Redis consumer's session. For a share fetch, the ids begin with this and a slash.
    session_id: str = ""

    def has_session(self, session_id: str) -> bool:
        if self.group:
            return self.session_id == session_id.partition("/")[0]
        return self.session_id == session_id

    def __enter__(self) -> PolledSource:
        self.calls += 1
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self.calls -= 1
        # A refused call may name a source that does not exist, which must not be listed.
        is_refused = isinstance(error, RequestRefused)
        self.used_at = -inf if is_refused else asyncio.get_running_loop().time()


@dataclass(slots=True, eq=False)
class PulledLease:
    """The lease of one pull. Any connection may settle it, so only the partition's leader knows
    whether it still exists. `held` is the number of unsettled records that it last reported."""

    source: PolledSource
    subscription_id: str
    partition: int
    lease_id: int
    held: int


@dataclass(slots=True, eq=False)
class OpenStream:
    """Describes a Consume stream. `queue` is None if its subscription is of kind STREAM.

    Leaders do not report each lease to the serving node, so Holdings asks them on demand. `held` is
    the number of leased records at that time, and `counted_at` the connection's `delivered` count.
    """

    request: SessionRequest
    queue: ConsumeSession | None
    held: int = 0
    counted_at: int = -1


@dataclass(slots=True, eq=False)
class ClientActivity:
    """The counters and consumers of one connection. Its calls have it as `context.client`."""

    user: str = ""
    name: str = ""
    library: str = ""
    is_closed: bool = False  # Only the Redis adapter needs and sets this.
    # It has published a message, outside a transaction, for which it wanted no confirmation.
    sends_unconfirmed: bool = False
    # This is the connection's current login, in a protocol that logs in once for all its calls.
    login: LoginTicket | None = None
    published: int = 0
    delivered: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    streams: dict[OpenStream, None] = field(default_factory=dict)
    groups: dict[str, str] = field(default_factory=dict)  # The values are member ids.
    # The least recently used source comes first.
    sources: dict[tuple[str, str], PolledSource] = field(default_factory=dict)
    leases: deque[PulledLease] | None = None  # None until needed; an empty deque takes 760 bytes
    # The sources of replicated queues from which it has consumed, or None before the first.
    leasing: WeakSet[LeasingSource] | None = None
    is_evicted: bool = False  # An operator closes it, so its consumers have not failed.
    # A gRPC connection has no login, so admission calls this with its first restricted user.
    claim_slot: Callable[[str], Awaitable[None]] | None = None

    def sent(self, delivery: wire.Delivery) -> None:
        """Counts the bytes and records of a delivery to the client."""
        batch = delivery.batch  # Each access copies it.
        self.sent_bytes += len(batch)
        if ranges := delivery.ranges:  # A queue has leased only these offsets of the batch.
            for leased in ranges:
                self.delivered += leased.last - leased.first + 1
        elif batch:
            # A dense batch has a record at each offset. Others list the offset deltas that have
            # one.
            span = delivery.next_offset - delivery.base_offset
            self.delivered += span if is_dense(batch, span) else len(offset_deltas_of(batch))

    def net_published(self) -> int:
        """Returns the count that flow control limits. It omits one message for each delivery, as
        slowing a client that publishes what it consumes would only hold up its acknowledgements."""
        return self.published - self.delivered

    def stored(self, response: wire.ProduceResponse) -> None:
        self.published += response.record_count

    @contextmanager
    def streaming(self, request: SessionRequest, queue: ConsumeSession | None) -> Iterator[None]:
        """Lists a Consume stream for as long as the block runs."""
        self.name = request.consumer.consumer_name or self.name
        stream = OpenStream(request, queue)
        self.streams[stream] = None
        try:
            yield
        finally:
            del self.streams[stream]

    def leases_from(self, source: object) -> None:
        """Remembers a message source, if it is that of a replicated queue."""
        if hasattr(source, "leased"):
            if self.leasing is None:
                self.leasing = WeakSet()
            self.leasing.add(cast("LeasingSource", source))

    @contextmanager
    def evicting(self) -> Iterator[None]:
        """Keeps the messages that the connection gives back meanwhile from counting as failed."""
        self.is_evicted = True
        with ExitStack() as stack:
            for source in list(self.leasing or ()):
                stack.enter_context(source.interrupting())
            yield

    def poll(self, topic: str, subscription: str = "") -> PolledSource:
        """Records a pull or a read. It truncates the names, which are not validated yet."""
        topic = topic[:NAME_BYTES_MAX]
        subscription = subscription[:NAME_BYTES_MAX]
        key = topic, subscription
        source = self.sources.pop(key, None) or PolledSource(topic, subscription)
        source.used_at = asyncio.get_running_loop().time()
        self.sources[key] = source
        if len(self.sources) > REMEMBERED_MAX:
            del self.sources[next(iter(self.sources))]
        return source

    def pulled(
        self, source: PolledSource, delivery: wire.Delivery, subscription_id: str = ""
    ) -> None:
        """Counts a pulled delivery and remembers its lease. `subscription_id` is needed only if the
        delivery has no receipts."""
        before = self.delivered
        self.sent(delivery)
        count = self.delivered - before
        if not count:
            return
        if self.leases is None:
            self.leases = deque(maxlen=REMEMBERED_MAX)
        subscription_id = subscription_id or subscription_of(delivery.receipts[0], "receipts")
        self.leases.append(
            PulledLease(source, subscription_id, delivery.partition, delivery.lease_id, count)
        )

    def joined(self, group: str, member_id: str) -> None:
        """Remembers that the client is a member of a Kafka group."""
        is_valid = 0 < len(group.encode(errors="replace")) <= NAME_BYTES_MAX
        if is_valid and (group in self.groups or len(self.groups) < REMEMBERED_MAX):
            self.groups[group] = member_id[:NAME_BYTES_MAX]

    def held_leases(self) -> list[PulledLease]:
        """Returns each lease once, although a repeated pull has received it again."""
        unique = {
            (lease.subscription_id, lease.partition, lease.lease_id): lease
            for lease in self.leases or ()
            if lease.held
        }
        return list(unique.values())

    def current_sources(self) -> Iterator[tuple[PolledSource, int]]:
        """Yields the sources that are in use, each with the messages that it holds."""
        held = dict.fromkeys(self.sources.values(), 0)
        for lease in self.held_leases():
            held[lease.source] = held.get(lease.source, 0) + lease.held
        since = asyncio.get_running_loop().time() - POLLER_LISTED_S
        for source, count in held.items():
            if count or source.calls or source.used_at > since:
                yield source, count
