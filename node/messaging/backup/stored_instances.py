"""Reads the instances of a shared group from snapshots of its pages, without loading them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cluster.interfaces import CorruptRow, EngineSnapshot
from node.partition.machine import PartitionMachine
from node.store.replica.instance import InstanceIndex, head_name, segment_name
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.log_meta import unseal
from node.v1.shared_pb2 import InstanceHead


class StoredInstances:
    """Reads from a snapshot that was taken after a checkpoint. Reads raise CorruptRow."""

    def __init__(self, checkpoints: CheckpointStore, snapshot: EngineSnapshot, version: int):
        self._snapshot = snapshot
        self._prefix = checkpoints.page_key(b"", snapshot)
        self._machine_version = version  # of an instance that has had no command

    def head(self, number: int) -> InstanceHead | None:
        data = self._page(head_name(number))
        return None if data is None else InstanceHead.FromString(data)

    def segments(
        self, number: int, head: InstanceHead | None, names: Iterable[bytes] | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the named segments of an instance's state, by default all in sorted order."""
        if head is None:
            inline = dict(PartitionMachine(self._machine_version).freeze().changed_segments())
        else:
            inline = dict(zip(head.names, head.segments, strict=True))
        if names is None:
            names = sorted(
                [n for n in inline if inline[n]] + list(head.paged_names if head else ())
            )
        for name in names:
            if (data := inline.get(name) or self._page(segment_name(number, name))) is None:
                raise CorruptRow(f"instance {number} lacks its segment {name!r}")
            yield name, data

    def index(self, number: int, records: EngineSnapshot) -> InstanceIndex:
        return InstanceIndex(records, self._prefix + head_name(number), is_new=True)

    def _page(self, name: bytes) -> bytes | None:
        try:
            row = self._snapshot.get(self._prefix + name)
            return None if row is None else unseal(row)
        except ValueError as error:
            raise CorruptRow(f"page {name!r}: {error}") from error
