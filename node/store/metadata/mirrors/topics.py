"""Creates, changes and sets aside the topics of a mirror, deterministically.

A *copy* is the local, read-only topic for a topic of the source. When the source deletes or
replaces that, the copy is *set aside*: renamed, and deleted only at its `kept_until_ms`.

A mirror finds its topics through *pages*, on-disk records that putting None deletes:

    COPIED      the number of each copy, by the id of the source's topic
    SLOT        its shared copies, by *slot*: the position of their shared group
    SET_ASIDE   its set-aside topics, by the time of their deletion

A topic's `slot_map` is unrelated to those slots. It assigns the hashes of keys to partitions.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import replace

from cluster import features
from cluster.controller.apply_groups import create_groups, refuse_groups
from cluster.controller.apply_operations import finish_operation
from cluster.controller.commands import CatalogReason, CatalogRefused, FinishOperation
from cluster.controller.model import PARTITIONS_MAX, REPLICAS_MAX, OperationKind, OperationState
from node.store.metadata.copies import confines_copies, history_of, names_after_renaming
from node.store.metadata.denied_sources import with_sources
from node.store.metadata.events.names import stored_topic_event
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import CopyRows
from node.store.metadata.mirrors.model import FOLLOWING_PHASES, SET_ASIDE_NAMESPACE, StoredMirror
from node.store.metadata.mirrors.selection import keeps_deleted
from node.store.metadata.mirrors.tables import COPIED, SET_ASIDE, SLOT, MirrorTables, RowProblem
from node.store.metadata.shared.apply import choose_slot
from node.store.metadata.shared.commands import BeginMove
from node.store.metadata.shared.model import slot_of_instance
from node.store.metadata.shared.moving import begin_move, exceeded_limit
from node.store.metadata.topics.apply import create_topic, delete_topic
from node.store.metadata.topics.commands import CreateTopic, DeleteTopic
from node.store.metadata.topics.model import (
    PARTITIONS_PER_TOPIC_MAX,
    SETTINGS_BYTES_MAX,
    TOPICS_MAX,
    Topic,
    is_topic_name,
    namespace_of,
)

_KEPT_CHARACTERS = 180  # of a topic's name, within its set-aside name


class NotCopied(Exception):
    """A row of the source cannot be applied. `topic_id` names a local topic that is in the way."""

    def __init__(self, message: str, topic_id: str = "") -> None:
        super().__init__(message)
        self.topic_id = topic_id


def require(reply: object) -> None:
    """Raises NotCopied if the reply is a refusal. A stale one is retried by the next listing."""
    if isinstance(reply, CatalogRefused):
        is_stale = reply.reason == CatalogReason.STALE
        raise NotCopied(reply.message + ("; resume the mirror to try again" if is_stale else ""))


class TopicCopier:
    """Copies the topics of one command. New partitions take the next nodes of its assignment."""

    def __init__(self, tables: MirrorTables, command: CopyRows) -> None:
        self._tables = tables
        self._command = command
        self._nodes = command.assignment  # the part that is still unused
        self._expendable: list[Topic] = []  # the copies that `make_room` may delete, oldest last

    def put(self, source: Topic) -> int:
        """Creates or updates the copy of a topic, and returns its number. Raises NotCopied."""
        tables = self._tables
        command = self._command
        _check(source)
        topic = tables.copied_topic(command.mirror, source.topic_id)
        if topic is not None and topic.created_at_ms != source.created_at_ms:
            set_aside(tables, topic, command.keep_deleted_ms)  # A recovery has reused the id.
            topic = None
        self._free_name(source.name, topic)
        topic = self._create(source) if topic is None else self._follow_move(topic, source)
        group_ids = topic.group_ids + self._grow(topic, source.partitions - topic.partitions)
        is_altered = topic.settings != source.settings
        copy = replace(
            topic,
            name=source.name,
            partitions=len(group_ids),
            group_ids=group_ids,
            settings=source.settings,
            settings_version=topic.settings_version + (1 if is_altered else 0),
            partition_epoch=source.partition_epoch,
            slot_map=source.slot_map,
            growths=source.growths,
            **history_of(tables, source),
        )
        copy = with_sources(copy, topic.denied_sources)  # This cluster has deny entries too.
        if copy != topic:
            tables.put(copy)
            if copy.name != topic.name:
                tables.edits += 1  # Caches must notice that the old name is gone.
        return topic.number

    def make_room(self, is_full: Callable[[], object]) -> None:
        """Deletes the oldest dedicated copies that are set aside, for as long as `is_full()`."""
        mirror = self._tables.mirrors[self._command.mirror]
        while is_full() and may_delete_early(self._tables, mirror):
            if not self._expendable:
                self._expendable = self._set_aside_copies()
            if not self._expendable:
                return
            delete_copy(self._tables, self._expendable.pop(), "a mirror needed its room")

    def _set_aside_copies(self) -> list[Topic]:
        """Returns this mirror's dedicated set-aside topics, ending with the first to expire."""
        copies = [
            topic
            for topic in self._tables.topics_in(SET_ASIDE_NAMESPACE)
            if topic.kept_until_ms and topic.mirror == self._command.mirror
        ]
        return sorted(copies, key=lambda topic: (-topic.kept_until_ms, topic.number))

    def _lacks_groups(self, count: int) -> bool:
        tables = self._tables
        replicas = count * self._command.replication_factor
        return (
            tables.partition_count + count > PARTITIONS_MAX
            or tables.replica_count + replicas > REPLICAS_MAX
        )

    def _free_name(self, name: str, topic: Topic | None) -> None:
        """Renames another copy that has the name. Raises NotCopied if a local topic has it."""
        tables = self._tables
        holder = tables.topic_by_name(name) or tables.hidden_topic(name)
        if holder is None or holder == topic:
            return
        if holder.mirror != self._command.mirror:
            raise NotCopied("this cluster has another topic of that name", holder.topic_id)
        # The source has renamed or deleted it, which one of the next rows will say.
        _rename_aside(tables, holder)

    def _create(self, source: Topic) -> Topic:
        tables = self._tables
        command = self._command
        is_shared = source.is_shared
        factor = command.shared_factor if is_shared else command.replication_factor
        if not is_shared:
            self.make_room(
                lambda: tables.topic_count >= TOPICS_MAX or self._lacks_groups(source.partitions)
            )
        creation = CreateTopic(
            name=source.name,
            partitions=source.partitions,
            replication_factor=factor,
            settings=source.settings,
            assignment=command.shared_assignment
            if is_shared
            else self._take_nodes(source.partitions),
            is_shared=is_shared,
            group_settings=command.group_settings,
        )
        # Using the source's slot keeps the topics of each of its shared groups under one leader.
        slot = slot_of_instance(source.group_ids[0]) if is_shared and source.group_ids else None
        if slot is not None:
            self._add_shared_groups(creation, slot)
        require(create_topic(tables, creation, slot))
        topic = tables.topic_by_name(source.name)
        assert topic is not None, f"{source.name} was not created"
        topic = replace(
            topic,
            mirror=command.mirror,
            source_id=source.topic_id,
            created_at_ms=source.created_at_ms,
        )
        tables.put(topic)
        _set_listed(tables, topic, is_listed=True)
        # Record the copy at once, because a later step of `put` may fail.
        number = topic.number.to_bytes(8)
        tables.put_mirror_page(topic.mirror, COPIED, _page_name(topic), number)
        return topic

    def _add_shared_groups(self, creation: CreateTopic, slot: int) -> None:
        """Creates shared groups until there is one at position `slot`."""
        while (count := self._shared_group_count()) <= slot:
            require(choose_slot(self._tables, creation, adds_group=True))
            if self._shared_group_count() == count:
                raise NotCopied("a shared group cannot be created; resume the mirror to try again")

    def _shared_group_count(self) -> int:
        pool = self._tables.shared_groups()
        return 0 if pool is None else pool.partitions

    def _follow_move(self, topic: Topic, source: Topic) -> Topic:
        """Moves a shared copy to a Raft group of its own, if the source has moved its topic."""
        if source.is_shared or not topic.is_shared:
            return topic
        self.make_room(lambda: exceeded_limit(self._tables, topic))
        require(begin_move(self._tables, BeginMove(topic_id=topic.topic_id)))
        self._tables.put_mirror_page(topic.mirror, SLOT, _slot_name(topic), None)
        return self._tables.topic(topic.number) or topic

    def _grow(self, topic: Topic, count: int) -> tuple[int, ...]:
        """Creates the Raft groups of `count` more partitions, and returns their ids."""
        if count <= 0:
            return ()
        factor = self._command.replication_factor
        nodes = self._take_nodes(count)
        tables = self._tables
        self.make_room(lambda: self._lacks_groups(count))
        require(
            refuse_groups(tables, partitions=count, replication_factor=factor, assignment=nodes)
        )
        return create_groups(
            tables,
            owner=topic.number,
            replication_factor=factor,
            assignment=nodes,
            first_partition=topic.partitions,
        )

    def _take_nodes(self, partitions: int) -> tuple[int, ...]:
        """Removes and returns the nodes for this many partitions from the assignment."""
        count = partitions * self._command.replication_factor
        taken = self._nodes[:count]
        self._nodes = self._nodes[count:]
        return taken


def _check(source: Topic) -> None:
    """Raises NotCopied if the source's topic is invalid.

    A copy takes these values without the checks of the commands that set them.
    """
    if not is_topic_name(source.name) or namespace_of(source.name) == SET_ASIDE_NAMESPACE:
        raise NotCopied(f"not a topic name: {source.name[:401]!r}")
    partitions_max = 1 if source.is_shared else PARTITIONS_PER_TOPIC_MAX
    if not 1 <= source.partitions <= partitions_max:
        raise NotCopied(f"partitions is not within 1 to {partitions_max}")
    if len(source.settings) > SETTINGS_BYTES_MAX:
        raise NotCopied(f"the settings have more than {SETTINGS_BYTES_MAX} bytes")
    slots, rest = divmod(len(source.slot_map), 2)  # Each slot is a partition number, as a u16.
    if rest or max(struct.unpack(f"<{slots}H", source.slot_map), default=0) >= source.partitions:
        raise NotCopied("its slot map does not match its partitions")


def may_delete_early(tables: MirrorTables, mirror: StoredMirror) -> bool:
    """Returns whether a limit may delete the mirror's set-aside topics before they expire."""
    return tables.counters.machine_version < features.KEPT_COPIES or not keeps_deleted(mirror)


def set_aside(tables: MirrorTables, topic: Topic, keep_ms: int) -> None:
    """Renames a topic, and drops the queues, bindings and schedules that refer to its name."""
    detail = "a mirror has set it aside, because the source has deleted or replaced it"
    tables.event_log.record_deletion(stored_topic_event("SetAside", topic, detail))
    if topic.mirror:
        _set_listed(tables, topic, is_listed=False)
        tables.put_mirror_page(topic.mirror, COPIED, _page_name(topic), None)
        topic = expire(tables, topic, topic.mirror, keep_ms)
    for stored in tables.objects_of_topic(topic.topic_id):
        tables.drop(stored)
    for queue in tables.bindable_subscriptions(topic.number):
        for _, binding in sorted(tables.bindings_to(queue).items()):
            tables.drop(binding)
    if confines_copies(tables):
        _cancel_redrives(tables, topic)
    _rename_aside(tables, topic)


def _cancel_redrives(tables: MirrorTables, topic: Topic) -> None:
    for row in sorted(tables.running_operations(), key=lambda row: row.number):
        if row.kind == OperationKind.REDRIVE and row.owner == topic.number:
            ending = FinishOperation(
                operation_id=row.operation_id,
                state=OperationState.CANCELLED,
                message=f"{topic.name} was set aside",
            )
            finish_operation(tables, ending)


def delete_copy(tables: MirrorTables, topic: Topic, why: str) -> None:
    tables.event_log.record_deletion(stored_topic_event("DeleteCopy", topic, why))
    delete_topic(tables, DeleteTopic(topic_id=topic.topic_id))


def expire(tables: MirrorTables, topic: Topic, mirror: int, keep_ms: int) -> Topic:
    """Makes a topic read-only, and lets a mirror delete it later."""
    topic = replace(topic, mirror=mirror, kept_until_ms=tables.counters.wall_ms + keep_ms)
    tables.put(topic)
    _set_listed(tables, topic, is_listed=True)
    return topic


def release(tables: MirrorTables, topic: Topic) -> None:
    """Makes a copy an ordinary topic. It keeps the source's ids, which older dead letters name."""
    _set_listed(tables, topic, is_listed=False)
    # As after a restore, a subscription that has not opened an added partition reads all of it.
    number = tables.numbers.next_subscription
    growths = tuple(replace(growth, next_subscription=number) for growth in topic.growths)
    promotions_ms = topic.promotions_ms + tables.mirrors[topic.mirror].promotions_ms
    tables.put(replace(topic, mirror=0, growths=growths, promotions_ms=promotions_ms))


def unlist_deleted(tables: MirrorTables, topic: Topic) -> None:
    """Removes a deleted copy from the counts and pages of its mirror.

    An operator can delete a copy whose replicas are lost. It must then be copied again.
    """
    _set_listed(tables, topic, is_listed=False)
    phase = tables.mirrors[topic.mirror].phase
    if not topic.kept_until_ms and phase in FOLLOWING_PHASES:
        key = keys.key(keys.TOPIC, topic.source_id)
        tables.put_mirror_page(topic.mirror, COPIED, key.encode(), None)
        text = "its copy was lost and deleted; resume the mirror to copy it again"
        tables.put_problem(topic.mirror, key, RowProblem(f"topic {topic.name}", text))


def _rename_aside(tables: MirrorTables, topic: Topic) -> None:
    """Moves a topic into the set-aside namespace, under a name that is free."""
    name = topic.name
    if not name.startswith(f"{SET_ASIDE_NAMESPACE}/"):
        if confines_copies(tables):
            names = names_after_renaming(name, topic.former_names)
            topic = replace(topic, former_names=names, is_inert=True)
        name = f"{SET_ASIDE_NAMESPACE}/{name.replace('/', '.')[:_KEPT_CHARACTERS]}.{topic.number}"
        while tables.topic_by_name(name) or tables.hidden_topic(name):
            name = f"{SET_ASIDE_NAMESPACE}/{tables.take_row_number()}.{topic.number}"
    tables.put(replace(topic, name=name))
    tables.edits += 1


def _set_listed(tables: MirrorTables, topic: Topic, *, is_listed: bool) -> None:
    """Adds a topic to its mirror's counts and pages, or removes it."""
    mirror = tables.mirrors[topic.mirror]
    step = 1 if is_listed else -1
    value = b"" if is_listed else None
    if topic.kept_until_ms:
        name = topic.kept_until_ms.to_bytes(8) + topic.number.to_bytes(8)
        tables.put_mirror_page(mirror.number, SET_ASIDE, name, value)
        tables.update_mirror(mirror.number, set_aside_topics=mirror.set_aside_topics + step)
        return
    if topic.is_shared:
        tables.put_mirror_page(mirror.number, SLOT, _slot_name(topic), value)
    tables.update_mirror(mirror.number, topics=mirror.topics + step)


def _slot_name(topic: Topic) -> bytes:
    return slot_of_instance(topic.group_ids[0]).to_bytes() + topic.number.to_bytes(8)


def _page_name(copy: Topic) -> bytes:
    return keys.key(keys.TOPIC, copy.source_id).encode()
