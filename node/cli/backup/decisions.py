"""Finds the transactions that a restore commits, because a standby had not received all their ends.

The rule is that of a forced promotion: every participant must have the decision or the end.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.cli.backup import packs, reader
from node.cli.backup.manifest import Manifest
from node.cli.backup.store import BackupStore
from node.partition.commands import LogPlace, TransactionRef
from node.partition.machine import PartitionMachine
from node.partition.mirrors.promotion import has_decision
from node.v1.backup_pb2 import BackupCatalog

TransactionKey = tuple[int, int]  # the producer id and the number


def whole_transactions(
    store: BackupStore, backup: Manifest, catalog: BackupCatalog
) -> frozenset[TransactionKey]:
    """The first topics of `catalog` must be those of the manifest. Raises BackupDamaged."""
    decided: dict[TransactionKey, tuple[TransactionRef, tuple[LogPlace, ...]]] = {}
    for _, machine in _copies(store, backup, catalog):
        for key, places in machine.mirror.decisions.items():
            if (unfinished := machine.transactions.open.get(key)) is not None:
                decided[key] = unfinished.ref, places
    for place, machine in _copies(store, backup, catalog) if decided else ():
        for key, (ref, places) in list(decided.items()):
            is_participant = place in ((one.topic_id, one.partition) for one in places)
            if is_participant and not has_decision(machine, ref):
                del decided[key]
    return frozenset(decided)


def _copies(
    store: BackupStore, backup: Manifest, catalog: BackupCatalog
) -> Iterator[tuple[tuple[str, int], PartitionMachine]]:
    """Yields the partitions of mirrors, each with its topic id and its number at the source."""
    for files, row in zip(backup.topics, catalog.topics, strict=False):
        for number, partition in enumerate(files.partitions if row.mirror else ()):
            yield (row.source_id, number), reader.read_state(store, partition)
    for pack in backup.packs or ():
        if any(row.mirror for row in packs.read_rows(store, pack).topics):
            for one in packs.read_pack(store, pack):
                if one.topic.mirror:
                    yield (one.topic.source_id, 0), reader.parse_state(one.instance.state)
