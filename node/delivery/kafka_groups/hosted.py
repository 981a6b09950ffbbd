"""Connects the state machine of a Kafka group with its stored record.

The record is stored in two places. A catalog object has the name, owner and topics, and the rows of
the `GroupRowStore` have the members. The group is unsaved while `machine.changes` exceeds its
value at the last save, so incrementing it requests a save.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.delivery.kafka_groups.model import (
    GROUP_TOPICS_MAX,
    GROUPS_MAX,
    GroupError,
    GroupRefused,
    GroupType,
    Machine,
)
from node.delivery.kafka_groups.stores import GroupRowStore
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.group_records import (
    directory_entry,
    encode_group,
    object_name,
    stored_group,
)
from node.store.metadata.objects.model import GROUP_KIND, StoredObject
from node.v1.groups_pb2 import GroupRecord


class HostedGroup:
    """A group in its coordinator's memory, where it stays while it has members, requests or unsaved
    changes.

    A group with members is saved in the `store` first, and then in its catalog object if that
    would differ. An empty group is only in the catalog. A record in the store is therefore always
    the latest. `is_kept` returns whether a group of a type has a subscription on a topic.
    """

    def __init__(
        self,
        key: str,
        record: GroupRecord,
        machine: Machine,
        objects: CatalogObjects,
        store: GroupRowStore,
        *,
        is_kept: Callable[[GroupType, str], bool],
    ) -> None:
        self.key = key
        self.name = record.name
        self.owner = record.owner
        self.machine = machine
        self._has_subscription = is_kept
        self.topics = set(filter(self.is_kept, record.topics)) | self.machine.active_topics()
        # The topics with committed offsets, which the cleanup skips. A wrong entry only leaves a
        # subscription until its idle expiry.
        self.committed_topics = self.topics.intersection(record.committed_topics)
        # These subscription ids, by topic, are known to have no native consumers.
        self.opened: dict[str, str] = {}
        self.opening = asyncio.Lock()  # held while a request adds to `opened`
        self.converting = asyncio.Lock()  # held while the group changes its protocol
        self.commits: dict[asyncio.Future[None], None] = {}  # offset commits in progress
        self.is_deleting = False
        self.users = 0  # requests and background saves that keep the group in memory
        self.counted_bytes = 0  # its share of the term's `used_bytes`
        self._objects = objects
        self._store = store
        self._claims: Counter[str] = Counter()  # topics that running requests are about to add
        self._saved_changes = 0
        self._saving = asyncio.Lock()
        self._revision = self._object_revision()  # of the catalog object, as last loaded or saved
        # Saving again completes an interrupted save, or moves the members out of the catalog.
        if key in store.keys or record.has_members or record.members:
            self.machine.changes += 1

    @property
    def catalog_object(self) -> StoredObject | None:
        return self._objects.catalog.object_by_name(GROUP_KIND, object_name(self.key))

    @property
    def group_type(self) -> GroupType:
        return self.machine.group_type

    @property
    def exists(self) -> bool:
        return (
            not self.machine.is_idle
            or self.catalog_object is not None
            or self.key in self._store.keys
        )

    @property
    def is_saved(self) -> bool:
        return self._saved_changes == self.machine.changes

    def is_kept(self, topic: str) -> bool:
        """Returns whether the group has a subscription on the topic."""
        return self._has_subscription(self.group_type, topic)

    def machine_of[M: Machine](self, machine_type: type[M], otherwise: GroupError) -> M:
        """Returns the machine, or raises GroupRefused if the group has another type."""
        if not isinstance(self.machine, machine_type):
            text = f"{self.name} is a {self.group_type.name.lower()} group"
            raise GroupRefused(otherwise, text)
        return self.machine

    def machine_to_join[M: Machine](self, machine_type: type[M], now_ms: int) -> M:
        """Returns a machine of the wanted type, valid until the next await, or raises GroupRefused.

        A new group takes any type. An empty group can change between classic and consumer, which
        store their offsets alike.
        """
        both_use_offsets = GroupType.SHARE not in (machine_type.group_type, self.group_type)
        may_change = not self.machine.members and (both_use_offsets or not self.exists)
        if may_change and not isinstance(self.machine, machine_type):
            record = GroupRecord(generation=self.machine.to_record().generation)
            self.convert(machine_type(record, now_ms))
        # The protocols have different errors for a group of the wrong type.
        if machine_type.group_type is GroupType.CLASSIC:
            return self.machine_of(machine_type, GroupError.INCONSISTENT_GROUP_PROTOCOL)
        return self.machine_of(machine_type, GroupError.GROUP_ID_NOT_FOUND)

    def convert(self, machine: Machine) -> None:
        """Replaces the machine by one of another type. A new group is not saved for that alone."""
        machine.changes = self.machine.changes
        if self.exists:
            machine.changes += 1
        self.machine = machine

    def guarded_topics(self) -> set[str]:
        """Returns the topics whose rights decide who may use the group."""
        return self.topics.union(self._claims)

    @contextmanager
    def claim(self, topics: Collection[str], principal: str) -> Iterator[None]:
        """Counts the topics among `guarded_topics` while a request prepares them, and makes the
        principal the owner of an unused group. Raises RequestRefused QUOTA."""
        if (
            self.catalog_object is None
            and self._objects.catalog.count_objects(GROUP_KIND) >= GROUPS_MAX
        ):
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
        """Registers an offset commit in `commits`, so that fetches can wait for it."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.commits[done] = None
        try:
            yield
        finally:
            del self.commits[done]
            done.set_result(None)

    async def save(self, deadline: Deadline) -> None:
        """Returns when all changes up to this call are replicated."""
        changes_at_call = self.machine.changes
        if self._saved_changes < changes_at_call:
            async with self._saving:
                if self._saved_changes < changes_at_call:
                    await self._write(deadline)

    async def delete(self, deadline: Deadline) -> None:
        async with self._saving:
            await self._delete_from_store()
            # An attempt does nothing if the revision has changed.
            while self.catalog_object is not None:
                revision = await self._fenced_revision(deadline)
                await self._objects.delete(partial(self._object_at, revision), deadline)
            self._saved_changes = self.machine.changes
            self.topics.clear()

    def check_catalog_object(self) -> None:
        """Saves the group again if its object was replaced, as by a late write of an old term."""
        if self.machine.members and self.is_saved and self._revision != self._object_revision():
            self.machine.changes += 1

    async def _write(self, deadline: Deadline) -> None:
        """Saves in an order that lets the next coordinator complete an interrupted save: the
        store's rows are written before the catalog object, and deleted after it."""
        # This caches the members' encodings with pauses, so that `to_record` is quick.
        await in_turns(self.machine.encoding_steps())
        changes = self.machine.changes
        record = self.machine.to_record()
        self._complete_record(record)
        if record.members or self.key in self._store.keys:
            await self._store.put(self.key, record)
        if (entry := self._entry_to_write(record)) is not None:
            await self._put_object(encode_group(entry), deadline)
        self._revision = self._object_revision()
        if not record.members:
            await self._delete_from_store()
        self._saved_changes = changes

    def _complete_record(self, record: GroupRecord) -> None:
        """Forgets unused topics, and fills in the fields that the machine does not know."""
        active = set(record.active_topics)
        self.topics = {
            topic_name
            for topic_name in self.topics
            if topic_name in active or topic_name in self._claims or self.is_kept(topic_name)
        }
        self.opened = {
            topic: subscription_id
            for topic, subscription_id in self.opened.items()
            if topic in active
        }
        record.name = self.name
        record.owner = self.owner
        record.type = self.group_type.value
        record.cluster_id = self._objects.catalog.cluster_id
        record.topics.extend(sorted(self.topics))
        self.committed_topics &= self.topics
        record.committed_topics.extend(sorted(self.committed_topics))

    def _entry_to_write(self, record: GroupRecord) -> GroupRecord | None:
        """Returns the new content of the catalog object, or None if it is up to date."""
        stored = stored_group(self._objects.catalog, self.key)
        if not record.members:
            return None if stored == record else record
        # The catalog gets only a summary. The generation and the committed topics are left out of
        # the comparison, so that a rebalance does not write to the catalog.
        entry = directory_entry(record)
        if stored is not None and stored.has_members and directory_entry(stored) == entry:
            return None
        entry.generation = record.generation
        entry.committed_topics.extend(record.committed_topics)
        return entry

    async def _put_object(self, value: bytes, deadline: Deadline) -> None:
        """Writes the catalog object by compare-and-set, and retries if its revision has changed."""

        def build_command(revision: int, request_id: int) -> PutObject | None:
            self._store.check()
            if revision != self._object_revision():
                return None
            name = object_name(self.key)
            return PutObject(
                kind=GROUP_KIND, name=name, value=value, revision=revision, request_id=request_id
            )

        stored = None
        while stored is None:
            revision = await self._fenced_revision(deadline)
            stored = await self._objects.write(partial(build_command, revision), deadline)
        # The command may have come after the next coordinator loaded the group.
        self._store.check()

    async def _fenced_revision(self, deadline: Deadline) -> int:
        """Returns the object's revision, and confirms that no later coordinator has written it.
        A command that expects this revision fails once such a coordinator changes the object."""
        revision = self._object_revision()
        await self._store.confirm(deadline)
        return revision

    async def _delete_from_store(self) -> None:
        if self.key in self._store.keys:
            await self._store.put(self.key, None)

    def _object_revision(self) -> int:
        stored = self.catalog_object
        return 0 if stored is None else stored.revision

    def _object_at(self, revision: int) -> StoredObject | None:
        self._store.check()
        return self.catalog_object if self._object_revision() == revision else None
