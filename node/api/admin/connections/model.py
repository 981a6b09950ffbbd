"""Defines how a protocol adapter shows a connection to operators."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from node.api.admin.connections.activity import ClientActivity
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.names import escape
from quorumq.v1 import connections_pb2 as pb

PROTOCOLS = ("amqp", "grpc", "http", "kafka", "mqtt", "openwire", "redis", "sqs", "stomp")
NAME_LENGTH_MAX = 255


class TrafficCounts(NamedTuple):
    """Mirrors ConnectionTraffic and ConnectionRates."""

    published_messages: float = 0
    delivered_messages: float = 0
    received_bytes: float = 0
    sent_bytes: float = 0


@dataclass(slots=True)
class ConsumerState:
    """Mirrors ConsumerInfo. It is cheaper to build, and a filter rejects most instances."""

    kind: pb.ConsumerKind
    name: str = ""
    namespace: str = ""
    queue: str = ""
    topic: str = ""
    subscription: str = ""
    group: str = ""
    channel: int = 0
    prefetch: int | None = None
    held_messages: int | None = None
    is_exclusive: bool = False
    priority: int = 0
    session_id: str = ""
    selector: str = ""


class LiveConnection:
    """Describes a connection. The defaults report its `activity`, and a protocol that keeps
    consumers or counts of its own overrides them."""

    protocol: str
    peer: tuple[str, int]  # host and port
    since_ms: int
    activity: ClientActivity

    @property
    def user(self) -> str:
        """Returns the name under which the client has logged in, or an empty string before."""
        return self.activity.user

    @property
    def namespace(self) -> str:
        """Returns the namespace to which the whole connection is bound, if any."""
        return ""

    def close(self, why: str) -> None:
        """Disconnects the client, and sends it the reason if the protocol can."""
        raise NotImplementedError

    async def evict(self, why: str) -> None:
        """Closes for an operator, and returns when the adapter has given back what it holds."""
        self.close(why)

    def traffic(self) -> TrafficCounts:
        activity = self.activity
        return TrafficCounts(
            activity.published, activity.delivered, activity.received_bytes, activity.sent_bytes
        )

    def add_details(self, info: pb.ConnectionInfo) -> None:
        """Sets the fields that depend on the protocol. The state is `running` otherwise."""

    def channels(self) -> Iterable[pb.ChannelInfo]:
        return ()

    def held_messages(self) -> int:
        activity = self.activity
        streamed = sum(stream.held for stream in activity.streams)
        return streamed + sum(lease.held for lease in activity.held_leases())

    def consumers(self) -> Iterator[ConsumerState]:
        activity = self.activity
        for stream in activity.streams:
            request = stream.request
            queue = stream.queue
            yield ConsumerState(
                pb.CONSUMER_KIND_PUSH,
                request.consumer.consumer_name,
                namespace_of(request.topic.name),
                topic=request.topic.name,
                subscription=request.subscription.name,
                prefetch=None if queue is None else queue.window_records,
                held_messages=None if queue is None else stream.held,
                priority=request.consumer.priority,
                session_id=request.consumer.session_id,
                selector=request.consumer.selector,
            )
        for group, member_id in activity.groups.items():
            yield ConsumerState(
                pb.CONSUMER_KIND_GROUP_MEMBER,
                member_id,
                subscription=escape(group),
                group=group,
                session_id=member_id,
            )
        for source, held in activity.current_sources() if activity.sources else ():
            yield ConsumerState(
                pb.CONSUMER_KIND_POLL if source.subscription else pb.CONSUMER_KIND_READ,
                source.member_id,
                namespace_of(source.topic),
                topic=source.topic,
                subscription=source.subscription,
                group=source.group,
                held_messages=held if source.subscription else None,
            )


class ConnectionTable(Protocol):
    """Describes the registry of a node's connections."""

    def snapshot(self) -> dict[int, LiveConnection]:
        """Returns the connections by number, oldest first."""

    def rates(self, number: int) -> TrafficCounts: ...

    async def refresh(self) -> None:
        """Removes the connections whose end no event reports."""


def client_text(text: str) -> str:
    """Bounds a name that a client has chosen, and replaces what is not valid Unicode."""
    return text[:NAME_LENGTH_MAX].encode(errors="replace").decode()
