"""Finds, creates, renames and deletes the topics that Redis clients see as keys.

Each node resolves keys in its own copy of the catalog. A deletion or renaming therefore waits at
the `TopologyBarrier` until the other nodes that serve Redis clients have seen it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.renaming_rights import check_renaming
from node.api.access.rules import CREATE_TOPIC, DELETE_TOPIC, require
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action, Permission
from node.api.consent.effects import removal_from
from node.api.context import RequestContext
from node.api.topics.topology import TopologyApi
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.pace import in_turns
from node.log.redis_streams.renaming import StreamRenaming
from node.messaging.routing.barrier import TopologyBarrier
from node.store.metadata.former_queues import is_topic_of_remnants
from node.store.metadata.listing import Scan, key_prefixes, scan_topics
from node.store.metadata.listing_pages import before_bookmark, bookmark, bookmarked_number
from node.store.metadata.partition_router import require_topic
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import Topic, namespace_of
from node.v1 import definitions_pb2 as own
from node.v1.definitions_pb2 import RenameStreamRequest
from quorumq.v1 import admin_pb2 as pb

__all__ = ["StreamKeysApi", "StreamRenamingApi", "Topic", "bookmark", "key_of_stream"]


def key_of_stream(topic: Topic) -> bytes | None:
    """Returns the key under which a Redis client created the topic, or None if none did."""
    stored = own.StoredRedisKey.FromString(topic.settings)
    is_key = stored.HasField("redis_key") and not is_topic_of_remnants(topic)
    return stored.redis_key if is_key else None


@dataclass(eq=False, repr=False)
class StreamKeysApi:
    """Serves the commands on keys. It takes full topic names, and raises RequestRefused."""

    _service: AdminService
    _admission: Admission
    _topology: TopologyApi
    _barrier: TopologyBarrier

    def __post_init__(self) -> None:
        self._catalog = self._admission.catalog
        self._definitions = self._service.definitions
        self._create = self._admission.change(
            "CreateTopic", self._definitions.define_stream, CREATE_TOPIC
        )
        self._delete = self._admission.change(
            "DeleteTopic", self._service.topics.delete_topic, DELETE_TOPIC
        )

    async def join(self) -> None:
        """Makes deletions wait for this node. Call it before each use of a key."""
        await self._barrier.join()

    async def catch_up(self, context: RequestContext) -> None:
        """Waits until this node knows all topics that were created or deleted through others."""
        with AS_REFUSALS:
            await self._topology.await_current(context)

    def partitions(self, name: str, context: RequestContext) -> int:
        """Returns 0 unless this node knows the topic and the admitted caller may see it."""
        topic = self._catalog.topic_by_name(name)
        return topic.partitions if topic is not None and context.may_list(name) else 0

    def is_stream(self, name: str) -> bool:
        """Returns whether a Redis client created the topic. It checks no rights."""
        topic = self._catalog.topic_by_name(name)
        return topic is not None and key_of_stream(topic) is not None

    async def admit_listing(self, context: RequestContext) -> None:
        """Admits a caller of `topics`, and waits briefly for changes made through other nodes."""
        with AS_REFUSALS, await self._admission.admit("ListTopics", context):
            await self._service.topology.catch_up(Deadline.of(context))

    def topics(self, namespace: str, starts: Iterable[str], after: str = "") -> Scan[SharedRows]:
        """Scans the topics after the name `after` whose unescaped names may begin with one of
        `starts`. It checks no rights."""
        prefixes = [prefix for start in starts for prefix in key_prefixes(namespace, start)]
        return scan_topics(self._catalog, prefixes, after)

    def resume(self, cursor: int) -> str | None:
        """Converts a SCAN cursor (a `bookmark`) to the `after` of `topics`. Returns None if its
        topic never existed. The scan starts over if the topic was deleted."""
        if bookmarked_number(cursor) >= self._catalog.numbers.next_topic:
            return None
        return before_bookmark(self._catalog, cursor)

    def random_start(self, namespace: str, random: int) -> str:
        """Returns a random topic name at which to start a scan. The result is empty if the
        namespace is small enough to scan whole, or if the random pick is not in it."""
        topic = self._catalog.topic(random % self._catalog.numbers.next_topic)
        if topic is None or namespace_of(topic.name) != namespace:
            return ""
        return topic.name if self.uncounted(namespace) else ""

    def uncounted(self, namespace: str) -> int:
        """Returns 0 if a command can afford to scan all of a namespace's shared topics, and
        otherwise their number, which the catalog knows without a scan."""
        catalog = self._catalog
        return 0 if is_surveyed(catalog, namespace) else catalog.shared.count_in(namespace)

    def dedicated_topics(self, namespace: str) -> list[Topic]:
        return [topic for topic in self._catalog.topics_in(namespace) if not topic.is_hidden]

    async def find(self, names: Sequence[str], context: RequestContext) -> list[Topic | None]:
        """Returns each topic, or None if it is missing. Raises if one may not be described."""
        found = await self._topology.find_topics(names, context, within_s=1.0, is_for_sending=False)
        for one in found.values():
            if isinstance(one, RequestRefused) and one.reason != "TOPIC_NOT_FOUND":
                raise one
        results = (found[name] for name in names)
        return [result if isinstance(result, Topic) else None for result in results]

    async def create(self, name: str, key: bytes, context: RequestContext) -> None:
        await self._create(own.DefineStreamRequest(name=name, redis_key=key), context)

    async def require_unprotected(self, topic: Topic, context: RequestContext) -> None:
        """Raises RequestRefused if a topic, which the caller may see, is protected."""
        await self._admission.gate.require_unprotected(removal_from(topic.name), context)

    async def delete(self, topic: Topic, context: RequestContext) -> bool:
        """Returns False if another client has deleted it already."""
        request = pb.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
        is_deleted = False
        with ignoring("TOPIC_NOT_FOUND", "TOPIC_REPLACED"):
            await self._delete(request, context)
            is_deleted = True
        # Otherwise, another node could add the next entry to the deleted topic.
        await self._barrier.spread()
        return is_deleted


@dataclass(eq=False, repr=False)
class StreamRenamingApi:
    """Offers `await rename(request, context)` for full names. See `StreamRenaming.rename`."""

    _renaming: StreamRenaming
    _admission: Admission
    _barrier: TopologyBarrier

    def __post_init__(self) -> None:
        self.rename = self._admission.change("RenameTopic", self._rename, _renaming_rights)

    async def _rename(self, request: RenameStreamRequest, context: RequestContext) -> bool:
        def check(topic: Topic) -> None:
            require(context, [Permission(Action.DELETE, topic.name)])
            if key_of_stream(topic) is None:
                text = f"topic {topic.name} was not created through Redis"
                raise RequestRefused("OPERATION_CONFLICT", text)

        if self._admission.is_enabled:
            await self._check_rights(request, context)
        is_renamed = await self._renaming.rename(request, check, Deadline.of(context))
        await self._barrier.spread()
        return is_renamed

    async def _check_rights(self, request: RenameStreamRequest, context: RequestContext) -> None:
        """Runs the checks of renaming_rights.py, and lets the event loop run between them."""
        await self._admission.refresh_rights()
        topic = require_topic(self._admission.catalog, request.name, None)
        await in_turns(check_renaming(self._admission, topic, request.new_name, context))


def _renaming_rights(
    request: RenameStreamRequest, _context: RequestContext
) -> Iterator[Permission]:
    """Requires the rights with which the caller could copy the entries and delete the original."""
    for action in (Action.CONSUME, Action.DELETE):
        yield Permission(action, request.name)
    for action in (Action.CREATE, Action.PRODUCE):
        yield Permission(action, request.new_name)
