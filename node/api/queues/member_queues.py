"""Shows a subscriber with a pattern as one queue, although its members hold the messages."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from node.api.access.queue_rights import queue_right
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.api.destinations.directory import DestinationDirectory, subscriber_of
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.replicated.queue import total_counts
from node.messaging.queues.service import NamedQueues
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.names import escape
from quorumq.v1.queues_pb2 import QueueInfo

_COUNTS: Final = (
    "ready_messages",
    "unacknowledged_messages",
    "delayed_messages",
    "withheld_messages",
    "blocking_transaction_id",
    "consumers",
    "activity",
    "account",
)


class MemberQueues:
    """Finds the members of a `Subscriber`, and adds them to the description of its queue."""

    def __init__(self, queues: NamedQueues, catalog: TopicCatalog) -> None:
        self._queues = queues
        self._rows = queues.declarations.directory
        self._directory = DestinationDirectory(catalog, self._rows, queues.transient.directory)

    def of(self, queue: QueueHandle) -> list[QueueHandle]:
        """Returns the members in the order of their names. Other queues have none."""
        row = self._rows.get(queue.key)
        if row is None or (subscriber := subscriber_of(row)) is None or not subscriber.has_members:
            return []
        namespace, keys = namespace_of(queue.key), set[str]()
        for pattern in subscriber.topics:
            for topic in self._directory.topics_of(namespace, subscriber, pattern):
                with suppress(RequestRefused):  # The member's name may be too long.
                    keys.add(f"{namespace}/{escape(subscriber.prefix + topic)}")
        members = filter(None, map(self._queues.known, keys - {queue.key}))
        return sorted(members, key=lambda member: member.name)

    async def complete(
        self,
        queues: Sequence[QueueHandle],
        infos: Sequence[QueueInfo],
        context: RequestContext,
        *,
        with_counts: bool,
    ) -> None:
        """Adds the members that the caller may describe. `infos` may have any order."""
        members = {
            _identity(queue): [
                one
                for one in self.of(queue)
                if context.has(queue_right(Action.DESCRIBE, one.key, one, context))
            ]
            for queue in queues
        }
        known = {(info.namespace, info.name): info for info in infos}
        others = [one for group in members.values() for one in group if _identity(one) not in known]
        if with_counts and others:
            for info in await self._queues.describe_all(others, context, with_counts=True):
                known[info.namespace, info.name] = info
        for info in infos:
            if group := members.get((info.namespace, info.name)):
                info.member_queues.extend(one.name for one in group)
                if with_counts:
                    _add_counts(info, [known[_identity(one)] for one in group])


def _add_counts(info: QueueInfo, members: Sequence[QueueInfo]) -> None:
    """A sum that lacks a part would pass for a small backlog, so it is left out."""
    parts = [info, *members]
    is_counted = all(one.HasField("ready_messages") for one in parts)
    total = total_counts(parts) if is_counted else QueueInfo()
    for name in _COUNTS:
        info.ClearField(name)
    info.MergeFrom(total)


def _identity(queue: QueueHandle) -> tuple[str, str]:
    return namespace_of(queue.key), queue.name
