"""Defines the files of a backup store, which later releases must read.

A *chunk* holds records of one partition, and a *blob* any other data. Their names contain their
size and checksum, so backups share them. A *manifest* lists the files of one backup.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Any, Protocol

from google.protobuf.message import DecodeError

from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.store.objects.store import WholeFileStore
from quorumq.channel import WireMessage

BackupStore = WholeFileStore

# A backup has the lowest format that can hold it. The second adds shared topics.
FORMAT = 1
SHARED_FORMAT = 2
MANIFESTS = "backups/"
RECORDS = "records/"
BLOBS = "blobs/"

_MANIFEST = re.compile(r"backups/(\d{8}T\d{9}Z-[0-9a-f]{8})\.json")
_CHECKED = r"(?P<size>\d+)-(?P<sha256>[0-9a-f]{64})"
_BLOB = re.compile(r"blobs/[0-9a-f]{2}/" + _CHECKED)
_CHUNK = re.compile(
    r"(?P<folder>records/t[0-9a-f]+-[0-9a-f]+/\d+/)"
    r"(?P<first>\d+)-(?P<end>\d+)-(?P<first_ms>\d+)-(?P<last_ms>\d+)-" + _CHECKED
)


class FileSource(Protocol):
    """The part of a store that reading a backup needs."""

    def get(self, name: str) -> bytes | None: ...


@dataclass(frozen=True, slots=True)
class Chunk:
    """Names a file with the batches of the offsets from `first` up to `end`, without gaps. They
    were appended from `first_ms` to `last_ms`."""

    name: str
    folder: str
    first: int
    end: int
    first_ms: int
    last_ms: int


@dataclass(frozen=True, slots=True)
class PartitionFiles:
    """Lists the pieces of a partition's state and the chunks of its records, each in order."""

    state: list[str]
    chunks: list[str]
    records: int


@dataclass(frozen=True, slots=True)
class TopicFiles:
    name: str
    topic_id: str
    partitions: list[PartitionFiles]

    def files(self) -> Iterator[str]:
        for partition in self.partitions:
            yield from (*partition.state, *partition.chunks)

    @property
    def records(self) -> int:
        return sum(partition.records for partition in self.partitions)


@dataclass(frozen=True, slots=True)
class Pack:
    """Two blobs that hold many small shared topics, and the counts of their topics and records.

    `rows` names the blob with their catalog rows, and `instances` the one with their states and
    records. An instance without rows is not a part of the backup.
    """

    rows: str
    instances: str
    topics: int
    records: int


@dataclass(frozen=True, slots=True)
class Manifest:
    """Describes one backup. It is written last, so a backup without one does not exist.

    `topics` omits those in `packs`, which is None if no topic at all is shared.
    """

    backup_id: str
    cluster_id: str
    machine_version: int
    began_at_ms: int
    ended_at_ms: int
    catalog: str
    topics: list[TopicFiles]
    packs: list[Pack] | None = None

    def files(self) -> set[str]:
        packed = (name for pack in self.packs or () for name in (pack.rows, pack.instances))
        return {self.catalog, *packed, *(name for topic in self.topics for name in topic.files())}

    @property
    def packed_topics(self) -> int:
        return sum(pack.topics for pack in self.packs or ())

    @property
    def packed_records(self) -> int:
        return sum(pack.records for pack in self.packs or ())


def blob_name(size: int, sha256: str) -> str:
    return f"{BLOBS}{sha256[:2]}/{size}-{sha256}"


def blob_of(data: bytes) -> str:
    return blob_name(len(data), hashlib.sha256(data).hexdigest())


def chunk_folder(topic_id: str, partition: int) -> str:
    return f"{RECORDS}{topic_id}/{partition}/"


def chunk_of(name: str) -> Chunk | None:
    """Returns None if the name is not that of a chunk."""
    match = _CHUNK.fullmatch(name)
    if match is None:
        return None
    numbers = (int(match[key]) for key in ("first", "end", "first_ms", "last_ms"))
    return Chunk(name, match["folder"], *numbers)


def is_data_file(name: str) -> bool:
    return bool(_BLOB.fullmatch(name) or _CHUNK.fullmatch(name))


def size_of(name: str) -> int:
    """Returns the size that a chunk or blob has according to its name."""
    return int(name.rpartition("/")[2].split("-")[-2])


def read_checked(store: FileSource, name: str) -> bytes:
    """Returns a chunk or blob. Raises BackupDamaged unless it has the checksum in its name."""
    data = store.get(name)
    if data is None:
        raise BackupDamaged(f"{name} is missing")
    if len(data) != size_of(name):
        raise BackupDamaged(f"{name} has {len(data)} bytes instead of {size_of(name)}")
    if not name.endswith(hashlib.sha256(data).hexdigest()):
        raise BackupDamaged(f"{name} has a wrong checksum")
    return data


def read_message[M: WireMessage](
    store: FileSource, name: str, message_type: type[M], complaint: str
) -> M:
    """Parses a chunk or blob. Raises BackupDamaged, with `complaint` if it cannot be parsed."""
    try:
        return message_type.FromString(read_checked(store, name))
    except DecodeError as error:
        raise BackupDamaged(f"{name} {complaint}: {error}") from error


def data_sizes(store: BackupStore) -> dict[str, int]:
    """Returns the size of each chunk and blob in the store."""
    files = store.files(RECORDS) | store.files(BLOBS)
    return {name: file.size for name, file in files.items() if is_data_file(name)}


def manifest_name(backup_id: str) -> str:
    return f"{MANIFESTS}{backup_id}.json"


def backup_ids(store: BackupStore) -> list[str]:
    """Returns the ids of the complete backups, oldest first."""
    matches = map(_MANIFEST.fullmatch, store.files(MANIFESTS))
    return sorted(match[1] for match in matches if match)


def write_manifest(store: BackupStore, manifest: Manifest) -> None:
    body = asdict(manifest)
    if manifest.packs is None:
        del body["packs"]
    number = FORMAT if manifest.packs is None else SHARED_FORMAT
    document = {"format": number, "sha256": _digest(body), "backup": body}
    store.put(manifest_name(manifest.backup_id), json.dumps(document, indent=1).encode())


def read_manifest(store: BackupStore, backup_id: str) -> Manifest:
    """Raises BackupFailed if the backup is unknown, damaged or of a newer format."""
    name = manifest_name(backup_id)
    data = store.get(name) if _MANIFEST.fullmatch(name) else None
    if data is None:
        raise BackupFailed("BACKUP_NOT_FOUND", f"{store.location} has no backup {backup_id!r}")
    try:
        document = json.loads(data)
        if document["format"] not in (FORMAT, SHARED_FORMAT):
            raise BackupFailed(
                "FEATURE_NOT_ENABLED",
                f"backup {backup_id} has format {document['format']!r}, and this version of quorumq"
                f" reads formats up to {SHARED_FORMAT}",
            )
        if document["sha256"] != _digest(document["backup"]):
            raise BackupDamaged(f"{name} has a wrong checksum")
        manifest = _manifest(document["backup"])
        if manifest.backup_id != backup_id or not all(map(is_data_file, manifest.files())):
            raise ValueError("it has an invalid id or file name")
    except (ValueError, KeyError, TypeError) as error:
        raise BackupDamaged(f"{name} is not a manifest: {error}") from error
    return manifest


def _manifest(body: dict[str, Any]) -> Manifest:
    topics = [
        TopicFiles(**{**topic, "partitions": [PartitionFiles(**p) for p in topic["partitions"]]})
        for topic in body["topics"]
    ]
    packs = [Pack(**pack) for pack in body["packs"]] if "packs" in body else None
    return Manifest(**{**body, "topics": topics, "packs": packs})


def _digest(body: object) -> str:
    canonical = json.dumps(body, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(canonical.encode()).hexdigest()
