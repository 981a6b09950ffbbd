"""Connects the state machine of a group with its record in the catalog."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from cluster import features
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.model import GROUP_TOPICS_MAX, GROUPS_MAX
from node.store.metadata.objects.access import ObjectStore
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.group_records import encode_group, object_name, stored_group
from node.store.metadata.objects.model import GROUP_KIND, StoredObject
from node.v1.groups_pb2 import GroupRecord


class HostedGroup:
    """Exists on the coordinator while the group has members, requests or unsaved changes.

    `check_term` raises GroupRefused once the coordinator has been deposed, and `is_kept` returns
    whether the group has a subscription on a topic.
    """

    def __init__(
        self,
        key: str,
        name: str,
        objects: ObjectStore,
        *,
        now_ms: int,
        check_term: Callable[[], None],
        is_kept: Callable[[str], bool],
    ) -> None:
        record = stored_group(objects.catalog, key) or GroupRecord(name=name)
        self.key = key
        self.name = record.name
        self.owner = record.owner
        self.machine = GroupMachine(record, now_ms)
        self.topics = set(filter(is_kept, record.topics)) | self.machine.active_topics()
        # The cleanup need not look at these topics. An error only leaves one to its idle expiry.
        self.committed_topics = self.topics.intersection(record.committed_topics)
        # These are the subscriptions, by topic, of which native consumers are known to be out.
        self.opened: dict[str, str] = {}
        self.opening = asyncio.Lock()
        self.commits: dict[asyncio.Future[None], None] = {}
        self.is_deleting = False
        self.users = 0
        self.counted_bytes = 0
        self._objects = objects
        self._check_term = check_term
        self._is_kept = is_kept
        self._claims: Counter[str] = Counter()
        self._saved_changes = 0
        self._saving = asyncio.Lock()

    @property
    def row(self) -> StoredObject | None:
        return self._objects.catalog.object_by_name(GROUP_KIND, object_name(self.key))

    @property
    def exists(self) -> bool:
        return not self.machine.is_idle or self.row is not None

    @property
    def is_saved(self) -> bool:
        return self._saved_changes == self.machine.changes

    def guarded_topics(self) -> set[str]:
        """Returns the topics whose rights decide who may use the group."""
        return self.topics.union(self._claims)

    @contextmanager
    def claim(self, topics: Collection[str], principal: str) -> Iterator[None]:
        """Guards the topics while a request prepares them. Raises RequestRefused QUOTA."""
        if self.row is None and self._objects.catalog.count_objects(GROUP_KIND) >= GROUPS_MAX:
            text = f"the cluster has {GROUPS_MAX} consumer groups, the maximum"
            raise RequestRefused("QUOTA", text, limit=("consumer_groups", GROUPS_MAX))
        if len(self.guarded_topics().union(topics)) > GROUP_TOPICS_MAX:
            text = f"a consumer group can use {GROUP_TOPICS_MAX} topics at most"
            raise RequestRefused("QUOTA", text, limit=("topics_per_group", GROUP_TOPICS_MAX))
        if not self.machine.members and not self.guarded_topics():
            self.owner = principal
        claimed = Counter(topics)
        self._claims += claimed
        try:
            yield
        finally:
            self._claims -= claimed

    def use(self, topics: Collection[str]) -> None:
        """Adds topics to the group."""
        if not self.topics.issuperset(topics):
            self.topics.update(topics)
            self.machine.changes += 1

    @contextmanager
    def committing(self) -> Iterator[None]:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.commits[done] = None
        try:
            yield
        finally:
            del self.commits[done]
            done.set_result(None)

    async def save(self, deadline: Deadline) -> None:
        """Returns when all changes up to this call are replicated."""
        wanted = self.machine.changes
        if self._saved_changes < wanted:
            async with self._saving:
                if self._saved_changes < wanted:
                    await self._write(deadline)

    async def delete(self, deadline: Deadline) -> None:
        def find() -> StoredObject | None:
            self._check_term()
            return self.row

        async with self._saving:
            await self._objects.delete(find, deadline)
            self._saved_changes = self.machine.changes
            self.topics.clear()

    async def _write(self, deadline: Deadline) -> None:
        changes, record = self.machine.changes, self.machine.to_record()
        active = set(record.active_topics)
        self.topics = {
            t for t in self.topics if t in active or t in self._claims or self._is_kept(t)
        }
        self.opened = {topic: known for topic, known in self.opened.items() if topic in active}
        record.name, record.owner = self.name, self.owner
        record.cluster_id = self._objects.catalog.cluster_id
        record.topics.extend(sorted(self.topics))
        self.committed_topics &= self.topics
        if self._objects.catalog.counters.machine_version >= features.MANY_GROUPS:
            record.committed_topics.extend(sorted(self.committed_topics))
        value = encode_group(record)

        def make(request_id: int) -> PutObject:
            # The revision makes this void once a later coordinator has saved the group.
            self._check_term()
            row = self.row
            return PutObject(
                kind=GROUP_KIND,
                name=object_name(self.key),
                value=value,
                revision=0 if row is None else row.revision,
                request_id=request_id,
            )

        await self._objects.write(make, deadline)
        # A command that was forwarded to the next coordinator may have come after it loaded.
        self._check_term()
        self._saved_changes = changes
