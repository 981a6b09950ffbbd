"""Stores the checkpoint of one group: segments of machine state, and a meta row that lists them.

Each segment is stored under the generation of the checkpoint that wrote it. `stage` writes changed
segments under the next generation, which readers ignore, and can be spread over many batches so
that no turn writes a large one. `put` then activates them by writing the meta row. Unchanged
segments keep their older generation.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from cluster.interfaces import (
    CheckpointMeta,
    Configuration,
    CorruptRow,
    Engine,
    EngineReader,
    WriteBatch,
)
from node.store.storage import keys
from node.store.storage.deleting import delete_all
from node.store.storage.log_meta import seal, unseal

_VERSION = 1
# Version, generation, index, term, live index, bytes of the configuration, number of segments.
_META = struct.Struct("<BIQQQII")
_SEGMENT = struct.Struct("<IH")  # generation, bytes of the name


class CorruptCheckpoint(CorruptRow):
    """A checkpoint differs from what was written, so the replica has lost durable state."""


@dataclass(frozen=True, slots=True)
class _Manifest:
    """Holds the meta row. `segments` maps each name to its generation, sorted by name."""

    generation: int
    meta: CheckpointMeta | None
    segments: dict[bytes, int]


class CheckpointStore:
    """Implements `SnapshotStore`. It is not thread-safe."""

    def __init__(self, engine: Engine, group_id: int) -> None:
        """Loads the meta row. Raises CorruptCheckpoint."""
        self._engine = engine
        self._group_id = group_id
        self._meta_key = keys.group_key(group_id, keys.CHECKPOINT_META)
        self._prefix = keys.group_key(group_id, keys.CHECKPOINT_SEGMENT)
        self._end = keys.prefix_end(self._prefix)
        self._manifest = self._read_manifest(engine)
        self._staged: dict[bytes, bool] = {}  # whether the segment is being deleted
        # A crash may have left the segments of an unfinished checkpoint. They are not needed and
        # may be corrupt, so they are deleted without being verified.
        self._has_leftovers = True

    def meta(self, reader: EngineReader | None = None) -> CheckpointMeta | None:
        return self._manifest.meta if reader is None else self._read_manifest(reader).meta

    def segments(self, reader: EngineReader | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yields each segment's name and data, and may raise CorruptCheckpoint at any step. Unless
        `reader` is a snapshot, the iteration must finish before the next `put`."""
        reader = self._engine if reader is None else reader
        for name, generation in self._read_manifest(reader).segments.items():
            yield name, self._read(reader, keys.segment_key(self._prefix, generation, name))

    def named_segments(
        self, reader: EngineReader, names: Iterable[bytes]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields some of the segments that `segments` would. Raises CorruptCheckpoint."""
        generations = self._read_manifest(reader).segments
        for name in names:
            yield name, self._read(reader, keys.segment_key(self._prefix, generations[name], name))

    def stage(self, batch: WriteBatch, changed: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Writes segments of the checkpoint that the next `put` completes. None deletes one."""
        if self._has_leftovers:
            self.abandon(batch)
        for name, data in changed:
            if data is not None:
                batch.put(self._staged_key(name), seal(data))
            elif name in self._staged:
                batch.delete(self._staged_key(name))
            self._staged[name] = data is None

    def staged(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the staged segments, sorted by name. Raises CorruptCheckpoint."""
        for name, is_deletion in sorted(self._staged.items()):
            if not is_deletion:
                yield name, self._read(self._engine, self._staged_key(name))

    def put(self, batch: WriteBatch, meta: CheckpointMeta) -> None:
        segments, generation = dict(self._manifest.segments), self._manifest.generation + 1
        for name, is_deletion in self._staged.items():
            if (before := segments.pop(name, None)) is not None:
                batch.delete(keys.segment_key(self._prefix, before, name))
            if not is_deletion:
                segments[name] = generation
        self._staged = {}
        self._manifest = _Manifest(generation, meta, dict(sorted(segments.items())))
        batch.put(self._meta_key, _encode(self._manifest))

    def replace(self, batch: WriteBatch, meta: CheckpointMeta) -> None:
        for name in self._manifest.segments:
            self._staged.setdefault(name, True)
        self.put(batch, meta)

    def abandon(self, batch: WriteBatch) -> None:
        if self._staged or self._has_leftovers:
            delete_all(self._engine, batch, self._staged_key(b""), self._end)
            self._staged, self._has_leftovers = {}, False

    def drop(self, batch: WriteBatch) -> None:
        delete_all(self._engine, batch, self._prefix, self._end)
        batch.delete(self._meta_key)
        self._manifest = _Manifest(0, None, {})
        self._staged, self._has_leftovers = {}, False

    def _staged_key(self, name: bytes) -> bytes:
        return keys.segment_key(self._prefix, self._manifest.generation + 1, name)

    def _read_manifest(self, reader: EngineReader) -> _Manifest:
        try:
            row = reader.get(self._meta_key)
            return _Manifest(0, None, {}) if row is None else _decode(unseal(row))
        except (CorruptRow, ValueError) as error:
            raise CorruptCheckpoint(f"checkpoint of group {self._group_id}: {error}") from error

    def _read(self, reader: EngineReader, key: bytes) -> bytes:
        try:
            if (row := reader.get(key)) is None:
                raise ValueError("it is missing")
            return unseal(row)
        except ValueError as error:
            raise CorruptCheckpoint(
                f"checkpoint of group {self._group_id}, row {key[8:]!r}: {error}"
            ) from error
        except CorruptRow as error:
            raise CorruptCheckpoint(f"checkpoint of group {self._group_id}: {error}") from error


def _encode(manifest: _Manifest) -> bytes:
    meta = manifest.meta
    assert meta is not None
    configuration = meta.configuration.encode()
    header = _META.pack(
        _VERSION,
        manifest.generation,
        meta.index,
        meta.term,
        meta.live_index,
        len(configuration),
        len(manifest.segments),
    )
    segments = [_SEGMENT.pack(g, len(name)) + name for name, g in manifest.segments.items()]
    return seal(header + configuration + b"".join(segments))


def _decode(content: bytes) -> _Manifest:
    """Raises ValueError if the row is malformed or has an unknown version."""
    try:
        version, generation, index, term, live_index, size, count = _META.unpack_from(content)
        if version != _VERSION:
            raise ValueError(f"version {version} is not known here")
        at = _META.size + size
        configuration = Configuration.decode(content[_META.size : at])
        segments = {}
        for _ in range(count):
            segment_generation, length = _SEGMENT.unpack_from(content, at)
            at += _SEGMENT.size + length
            segments[content[at - length : at]] = segment_generation
    except struct.error as error:
        raise ValueError(f"not a meta row: {error}") from error
    return _Manifest(generation, CheckpointMeta(index, term, configuration, live_index), segments)
