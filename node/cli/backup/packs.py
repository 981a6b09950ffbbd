"""Reads the packs of a backup, each of which holds hundreds of small shared topics.

A pack is two files: the topics' catalog rows, and the state and the records of their instances.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from node.cli.backup import manifest
from node.cli.backup.errors import BackupDamaged
from node.cli.backup.manifest import FileSource, Manifest, Pack, PartitionFiles, TopicFiles
from node.store.metadata.objects.model import QUEUE_KIND
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic

_NO_PACK = "is not a part of a pack"


class PackedTopic(NamedTuple):
    """`rows` has the topic with its subscriptions, objects and bindings."""

    rows: pb.BackupCatalog
    instance: pb.BackupInstance

    @property
    def topic(self) -> Topic:
        return self.rows.topics[0]


def read_rows(store: FileSource, pack: Pack) -> pb.BackupCatalog:
    rows = manifest.read_message(store, pack.rows, pb.BackupCatalog, _NO_PACK)
    if len(rows.topics) != pack.topics:
        raise BackupDamaged(f"{pack.rows} has {len(rows.topics)} topics instead of {pack.topics}")
    return rows


def read_pack(store: FileSource, pack: Pack) -> list[PackedTopic]:
    """Splits a pack into its topics, each with its own rows. Raises BackupDamaged."""
    rows = read_rows(store, pack)
    stored = manifest.read_message(store, pack.instances, pb.BackupInstances, _NO_PACK).instances
    instances = {instance.number: instance for instance in stored}
    try:
        by_number = {
            row.number: PackedTopic(pb.BackupCatalog(topics=[row]), instances[row.number])
            for row in rows.topics
        }
        # Both a topic's id and the ids of its subscriptions lead to the topic's rows.
        rows_by_id = {packed.topic.topic_id: packed.rows for packed in by_number.values()}
        for subscription in rows.subscriptions:
            rows_by_id[subscription.subscription_id] = by_number[subscription.topic].rows
            by_number[subscription.topic].rows.subscriptions.append(subscription)
        for row in rows.objects:
            if not row.subscription_id or row.subscription_id in rows_by_id:
                rows_by_id[row.topic_id].objects.append(row)
        for binding in rows.bindings:
            rows_by_id[binding.subscription_id].bindings.append(binding)
    except KeyError as error:
        raise BackupDamaged(f"the pack {pack.rows} lacks its topic {error}") from error
    return list(by_number.values())


def packed_topics(store: FileSource, backup: Manifest) -> Iterator[Topic]:
    for pack in backup.packs or ():
        yield from read_rows(store, pack).topics


def packed_files(store: FileSource, backup: Manifest) -> Iterator[TopicFiles]:
    """Describes each packed topic by the files that it would have by itself."""
    for pack in backup.packs or ():
        yield from map(Unpacked(store).add, read_pack(store, pack))


def find_packed(
    store: FileSource, backup: Manifest, names: Collection[str], alias: Callable[..., str]
) -> Iterator[PackedTopic]:
    """Yields the topics that have one of the names, or a queue whose `alias` is one."""
    if not names:
        return
    for pack in backup.packs or ():
        rows = read_rows(store, pack)
        ids = {row.topic_id for row in rows.topics if row.name in names}
        ids.update(r.topic_id for r in rows.objects if r.kind == QUEUE_KIND and alias(r) in names)
        if ids:
            yield from (one for one in read_pack(store, pack) if one.topic.topic_id in ids)


class Unpacked:
    """A FileSource that presents packed topics as ordinary ones, through files in memory."""

    def __init__(self, store: FileSource) -> None:
        self._store = store
        self._files: dict[str, bytes] = {}

    def add(self, packed: PackedTopic) -> TopicFiles:
        topic = packed.topic
        instance = packed.instance
        chunks = []
        state = manifest.blob_of(instance.state)
        self._files[state] = instance.state
        if batches := instance.batches.batches:
            data = instance.batches.SerializeToString()
            end = batches[-1].base_offset + batches[-1].record_count
            # This is a chunk's name (see manifest.py), with zeros for the append times.
            name = f"{batches[0].base_offset}-{end}-0-0-{len(data)}"
            folder = manifest.chunk_folder(topic.topic_id, 0)
            chunks.append(f"{folder}{name}-{hashlib.sha256(data).hexdigest()}")
            self._files[chunks[0]] = data
        files = PartitionFiles([state], chunks, instance.records)
        return TopicFiles(topic.name, topic.topic_id, [files])

    def get(self, name: str) -> bytes | None:
        return self._files[name] if name in self._files else self._store.get(name)
