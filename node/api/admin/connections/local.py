"""Lists, describes and closes the connections of this node, for service.py on any node.

A connection id consists of the node's id, its start time and the connection's number.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import KW_ONLY, dataclass, fields
from functools import cache
from heapq import nsmallest
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.api.admin.connections.filters import Selection, address_text
from node.api.admin.connections.holdings import Holdings
from node.api.admin.connections.model import (
    ConnectionTable,
    ConsumerState,
    LiveConnection,
    client_text,
)
from node.api.auth.quotas import PrincipalQuotas, Traffic
from node.base.rpc.call import Deadline
from node.base.work.pace import paced, pause_if_due
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.name_search import qualified_name
from node.store.metadata.topics.names import escape
from node.store.metadata.workers import worker_of
from node.v1 import connections_pb2 as own
from quorumq.v1 import connections_pb2 as pb

logger = logging.getLogger(__name__)

DESCRIBED_CONSUMERS_MAX = 1_000
CLOSE_S = 5.0
_SOURCES_MAX = 5
# In these, a session belongs to a call or a stream, which ends without its connection.
_CALL_PROTOCOLS = ("grpc", "http", "sqs")
_CONSUMER_FIELDS = [field.name for field in fields(ConsumerState)]

# This returns the name of the queue that a topic and a subscription form, or an empty string.
QueueNamer = Callable[[str, str], str]
# Lists are ordered by negated held messages or 0, node, connection, and index in the connection.
SortKey = tuple[int, ...]


class _Listed(NamedTuple):
    """An entry of a list: a connection, or one of its consumers."""

    key: SortKey
    number: int  # of the connection
    connection: LiveConnection
    consumer: ConsumerState | None


@dataclass(eq=False, repr=False)
class LocalConnections:
    """Serves the calls on this node's connections. A listing yields to the event loop regularly, so
    that thousands of connections do not stall the node."""

    router: PartitionRouter
    table: ConnectionTable
    holdings: Holdings
    _: KW_ONLY
    quotas: PrincipalQuotas
    queue_name: QueueNamer
    started_at_ms: int
    tasks: TaskGroup

    def __post_init__(self) -> None:
        # The start time keeps an id from naming another connection after a restart.
        self._prefix = f"{self.router.node_id}-{self.started_at_ms % (1 << 24):06x}-"

    def find(self, connection_id: str) -> tuple[int, LiveConnection] | None:
        """Returns the number and the connection, or None unless the id names one that is open."""
        number = connection_id.removeprefix(self._prefix)
        if number == connection_id or not number.isdecimal():
            return None
        connection = self.table.snapshot().get(int(number))
        return None if connection is None else (int(number), connection)

    async def page(self, query: own.ConnectionQuery) -> own.ConnectionPage:
        """Returns the first `query.count` matches after the sort key `query.after`."""
        selection = Selection(query.filter, self.router.catalog)
        name_queue = cache(self.queue_name)
        await self.table.refresh()
        # Counting held messages takes requests to leaders, so the cheap filters come first.
        admitted = [
            (number, connection)
            for number, connection in self.table.snapshot().items()
            if selection.admits(f"{self._prefix}{number}", connection)
        ]
        await self.holdings.count(connection.activity for _, connection in admitted)
        matches = [item async for item in self._matches(query, selection, admitted, name_queue)]
        after = tuple(query.after)
        later = (item for item in matches if item.key > after)
        chosen = nsmallest(query.count, later, key=attrgetter("key"))
        page = own.ConnectionPage(total=len(matches))
        infos: dict[int, pb.ConnectionInfo] = {}  # Consumers of one connection share its info.
        for key, number, connection, consumer in chosen:
            if number not in infos:
                infos[number] = self._info(number, connection, name_queue)
            if consumer is None:
                page.items.add(key=key, connection=infos[number])
            else:
                page.items.add(key=key, consumer=_consumer_info(consumer, infos[number]))
            await pause_if_due()
        return page

    async def describe(
        self, request: pb.DescribeConnectionRequest
    ) -> pb.DescribeConnectionResponse:
        """Returns an empty response if the connection is not open."""
        await self.table.refresh()
        if (found := self.find(request.connection_id)) is None:
            return pb.DescribeConnectionResponse()
        number, connection = found
        name_queue = cache(self.queue_name)
        await self.holdings.count([connection.activity])
        consumers = islice(_consumers_of(connection, name_queue), DESCRIBED_CONSUMERS_MAX)
        return pb.DescribeConnectionResponse(
            connection=self._info(number, connection, name_queue),
            channels=connection.channels(),
            consumers=[_consumer_info(consumer, None) for consumer in consumers],
        )

    async def close(self, request: own.ConnectionEviction) -> own.ConnectionEvicted:
        """Closes a connection in a separate task, so cancelling the call does not interrupt it."""
        try:
            return await asyncio.shield(self.tasks.start(self._close(request), name="eviction"))
        except TaskGroupClosing:  # The node is closing all connections.
            return own.ConnectionEvicted()

    async def close_session(self, request: own.SessionEviction) -> own.SessionEvicted:
        """Closes each connection with a consumer in the session."""
        name_queue = cache(self.queue_name)
        evictions = [
            own.ConnectionEviction(
                connection_id=f"{self._prefix}{number}", why=request.why, by=request.by
            )
            async for number, connection in paced(list(self.table.snapshot().items()))
            if _uses_session(connection, request, name_queue)
        ]
        await asyncio.gather(*map(self.close, evictions))
        return own.SessionEvicted(connections=len(evictions))

    async def _close(self, request: own.ConnectionEviction) -> own.ConnectionEvicted:
        await self.table.refresh()
        if (found := self.find(request.connection_id)) is None:
            return own.ConnectionEvicted()
        number, connection = found
        holdings = self.holdings
        deadline = Deadline(CLOSE_S)
        await holdings.count([connection.activity])
        info = self._info(number, connection, self.queue_name)
        address = address_text(*connection.peer)
        what = f"{connection.protocol} connection {info.connection_id} from {address}"
        logger.info("%r closes the %s of user %r: %r", request.by, what, info.user, request.why)
        # A session ends first, because its stream carries the reason. Pulled messages return
        # last, because a poll that waits on this connection would receive them again.
        refusals = await holdings.run(
            holdings.session_steps(connection.activity, request.why, deadline)
        )
        with connection.activity.evicting():
            await connection.evict(request.why)
        refusals += await holdings.run(holdings.release_steps(connection.activity, deadline))
        problem = refusals[0].error.message if refusals else ""
        return own.ConnectionEvicted(connection=info, problem=problem)

    async def _matches(
        self,
        query: own.ConnectionQuery,
        selection: Selection,
        admitted: list[tuple[int, LiveConnection]],
        name_queue: QueueNamer,
    ) -> AsyncIterator[_Listed]:
        node_id = self.router.node_id
        lists_consumers = query.lists_consumers
        most_held_first = query.most_held_first
        for number, connection in admitted:
            connection_id = f"{self._prefix}{number}"
            consumers = _consumers_of(connection, name_queue)
            if lists_consumers:
                has_text = selection.has_text(connection_id, connection)
                for index, consumer in enumerate(consumers):
                    if selection.matches_consumer(consumer, has_text):
                        key = 0, node_id, number, index
                        yield _Listed(key, number, connection, consumer)
            elif selection.matches(connection_id, connection, consumers):
                rank = -connection.held_messages() if most_held_first else 0
                key = rank, node_id, number, 0
                yield _Listed(key, number, connection, None)
            await pause_if_due()

    def _info(
        self, number: int, connection: LiveConnection, name_queue: QueueNamer
    ) -> pb.ConnectionInfo:
        consumers = list(_consumers_of(connection, name_queue))
        totals = {name: int(count) for name, count in connection.traffic()._asdict().items()}
        host, port = connection.peer
        info = pb.ConnectionInfo(
            connection_id=f"{self._prefix}{number}",
            node_id=self.router.catalog.machine_of(self.router.node_id),
            worker=worker_of(self.router.catalog, self.router.node_id),
            protocol=connection.protocol,
            host=host,
            port=port,
            user=client_text(connection.user),
            client_name=client_text(connection.activity.name),
            client_library=client_text(connection.activity.library),
            connected_at_ms=connection.since_ms,
            state="running",
            namespace=connection.namespace,
            consumer_count=len(consumers),
            sources=islice(dict.fromkeys(map(_source_name, consumers)), _SOURCES_MAX),
            held_messages=connection.held_messages(),
            totals=pb.ConnectionTraffic(**totals),
            rates=pb.ConnectionRates(**self.table.rates(number)._asdict()),
        )
        connection.add_details(info)
        if consumers and not info.wait_reason:
            info.wait_reason = self._wait_reason(connection, consumers)
        return info

    def _wait_reason(self, connection: LiveConnection, consumers: list[ConsumerState]) -> str:
        """Returns why deliveries are paused, for the causes that all protocols share. The text
        names no topic or queue, since the caller may not be allowed to see it."""
        if self.quotas.is_delaying(connection.user, Traffic.CONSUME):
            return "its user has exceeded the quota of consumed bytes"
        for consumer in consumers:
            if consumer.prefetch and (consumer.held_messages or 0) >= consumer.prefetch:
                return f"a consumer's window of {consumer.prefetch} unacknowledged messages is full"
        for channel in connection.channels():
            prefetch = channel.channel_prefetch
            if 0 < prefetch <= channel.held_messages:
                return f"a channel's window of {prefetch} unacknowledged messages is full"
        return ""


def _consumers_of(connection: LiveConnection, name_queue: QueueNamer) -> Iterator[ConsumerState]:
    for consumer in connection.consumers():
        if consumer.topic and consumer.subscription and not consumer.queue:
            consumer.queue = name_queue(consumer.topic, consumer.subscription)
        yield consumer


def _uses_session(
    connection: LiveConnection, session: own.SessionEviction, name_queue: QueueNamer
) -> bool:
    if connection.protocol in _CALL_PROTOCOLS:
        return False
    activity = connection.activity
    session_id = session.session_id
    if any(source.leased[0] == session_id for source in activity.leasing or ()):
        # The connection may only have used the source earlier.
        queue = name_queue(session.topic, session.subscription)
        return any(
            consumer.topic == session.topic or (queue and consumer.queue == queue)
            for consumer in connection.consumers()
        )
    for source, _ in activity.current_sources():
        is_same = (source.topic, source.subscription) == (session.topic, session.subscription)
        if is_same and source.has_session(session_id):
            return True
    return any(
        (escape(group), member_id) == (session.subscription, session_id)
        for group, member_id in activity.groups.items()
    )


def _source_name(consumer: ConsumerState) -> str:
    """Returns a short name of the queue, group or topic from which a consumer receives."""
    topic = consumer.topic.removeprefix("default/")
    native = f"{topic}: {consumer.subscription}" if consumer.subscription else topic
    queue = consumer.queue and qualified_name(consumer.namespace, consumer.queue)
    return client_text(queue or consumer.group or native or consumer.name)


def _consumer_info(
    consumer: ConsumerState, connection: pb.ConnectionInfo | None
) -> pb.ConsumerInfo:
    values = {name: getattr(consumer, name) for name in _CONSUMER_FIELDS}
    values["name"] = client_text(consumer.name)
    values["selector"] = client_text(consumer.selector)
    return pb.ConsumerInfo(**values, connection=connection)
