"""Reads the packs of a backup, each of which holds hundreds of small shared topics."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from google.protobuf.message import DecodeError

from node.cli.backup import manifest
from node.cli.backup.errors import BackupDamaged
from node.cli.backup.manifest import BackupStore, Manifest, Pack, PartitionFiles, TopicFiles
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.objects.store import StoredFile
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic
from quorumq.channel import M


class PackedTopic(NamedTuple):
    """`rows` has the topic with its subscriptions, objects and bindings."""

    rows: pb.BackupCatalog
    instance: pb.BackupInstance

    @property
    def topic(self) -> Topic:
        return self.rows.topics[0]


def read_rows(store: BackupStore, pack: Pack) -> pb.BackupCatalog:
    rows = _parsed(pb.BackupCatalog, store, pack.rows)
    if len(rows.topics) != pack.topics:
        raise BackupDamaged(f"{pack.rows} has {len(rows.topics)} topics instead of {pack.topics}")
    return rows


def read_pack(store: BackupStore, pack: Pack) -> list[PackedTopic]:
    """Raises BackupDamaged."""
    rows = read_rows(store, pack)
    stored = _parsed(pb.BackupInstances, store, pack.instances).instances
    instances = {one.number: one for one in stored}
    try:
        found = {
            row.number: PackedTopic(pb.BackupCatalog(topics=[row]), instances[row.number])
            for row in rows.topics
        }
        by_id = {one.topic.topic_id: one.rows for one in found.values()}
        for subscription in rows.subscriptions:
            by_id[subscription.subscription_id] = found[subscription.topic].rows
            found[subscription.topic].rows.subscriptions.append(subscription)
        for row in rows.objects:
            if not row.subscription_id or row.subscription_id in by_id:
                by_id[row.topic_id].objects.append(row)
        for binding in rows.bindings:
            by_id[binding.subscription_id].bindings.append(binding)
    except KeyError as error:
        raise BackupDamaged(f"the pack {pack.rows} lacks its topic {error}") from error
    return list(found.values())


def packed_topics(store: BackupStore, backup: Manifest) -> Iterator[Topic]:
    for pack in backup.packs or ():
        yield from read_rows(store, pack).topics


def packed_files(store: BackupStore, backup: Manifest) -> Iterator[TopicFiles]:
    """Describes each packed topic by the files that it would have by itself."""
    for pack in backup.packs or ():
        yield from map(Unpacked(store).add, read_pack(store, pack))


def find_packed(
    store: BackupStore, backup: Manifest, names: Collection[str], alias: Callable[..., str]
) -> Iterator[PackedTopic]:
    """Yields the topics that have one of the names, or a queue whose `alias` is one."""
    for pack in backup.packs or () if names else ():
        rows = read_rows(store, pack)
        ids = {row.topic_id for row in rows.topics if row.name in names}
        ids.update(r.topic_id for r in rows.objects if r.kind == QUEUE_KIND and alias(r) in names)
        if ids:
            yield from (one for one in read_pack(store, pack) if one.topic.topic_id in ids)


class Unpacked:
    """Is a store in which some packed topics also have the files of an ordinary one."""

    def __init__(self, store: BackupStore) -> None:
        self.location = store.location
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
            name = f"{batches[0].base_offset}-{end}-0-0-{len(data)}"
            folder = manifest.chunk_folder(topic.topic_id, 0)
            chunks.append(f"{folder}{name}-{hashlib.sha256(data).hexdigest()}")
            self._files[chunks[0]] = data
        files = PartitionFiles([state], chunks, instance.records)
        return TopicFiles(topic.name, topic.topic_id, [files])

    def get(self, name: str) -> bytes | None:
        return self._files[name] if name in self._files else self._store.get(name)

    def put(self, name: str, data: bytes) -> None:
        self._store.put(name, data)

    def files(self, folder: str) -> dict[str, StoredFile]:
        return self._store.files(folder)

    def delete(self, name: str) -> None:
        self._store.delete(name)


def _parsed(message_type: type[M], store: BackupStore, name: str) -> M:
    try:
        return message_type.FromString(manifest.read_checked(store, name))
    except DecodeError as error:
        raise BackupDamaged(f"{name} is not a part of a pack: {error}") from error
