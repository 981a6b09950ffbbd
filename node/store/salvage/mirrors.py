"""Salvages what mirrors have stored: the commands of a copy, and the pages of the catalog.

A *copy* is a partition that repeats the commands of a mirror's source. Its *lineage* identifies the
source's log, and the mirror continues only while the two agree.
"""

from __future__ import annotations

from dataclasses import replace

from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors.tables import FORMER_MIRRORS, SET_ASIDE, SLOT
from node.store.metadata.shared.model import slot_of_instance
from node.store.metadata.topics.model import Topic
from node.store.salvage.pages import StoredPages

# No source has this lineage, so the mirror reports the copy instead of continuing it.
SALVAGED_LINEAGE = "salvaged"
# The steps of a mirror's initial copy work only if none is lost. Its batches do not need them.
_STEPS_OF_A_COPY = c.BeginCopy, c.SkipOffsets, c.StageState, c.FinishCopy, c.FinishImport


def apply_after_gap(
    machine: PartitionMachine, index: int, term: int, command: c.Command
) -> c.Outcome:
    """Applies a command that follows a lost log entry.

    A copy would refuse every such command, so it is treated as an ordinary partition for the
    duration. If the lost entry was its promotion, the partition's leader repeats that.
    """
    table = machine.mirror
    stamp = command.stamp
    is_mirrored = type(stamp) is c.MirroredStamp
    is_copy = table.role == Role.COPY or (is_mirrored and table.role == Role.ORIGINAL)
    if not is_copy or isinstance(command, c.Promote):
        return machine.apply(index, term, command)
    if table.copy_index:  # Abandon the unfinished initial copy.
        table.copy_index = 0
        table.copy_offset = 0
        machine.stable_offset = machine.transactions.stable_offset(machine.next_offset)
    table.role = Role.ORIGINAL
    if isinstance(command, (*_STEPS_OF_A_COPY, c.TruncateUndoLog)):
        command = c.AwaitPlaces(stamp)  # a no-op
    unmarked = c.Stamp(stamp.log_time_ms, stamp.wall_time_ms, ahead_ms=stamp.ahead_ms)
    plain = replace(command, stamp=unmarked)
    outcome = machine.apply(index, term, plain)
    table.role = Role.COPY
    return outcome


def without_lost_mirror(catalog: TopicCatalog, topic: Topic) -> Topic:
    """Makes a copy an ordinary topic if the catalog has lost its mirror."""
    is_lost = topic.mirror and topic.mirror not in catalog.mirrors
    return replace(topic, mirror=0, kept_until_ms=0) if is_lost else topic


def listing_page(topic: Topic) -> bytes:
    """Returns the name of the page by which a mirror finds a shared or set-aside copy."""
    if topic.kept_until_ms:
        location = SET_ASIDE + topic.kept_until_ms.to_bytes(8)
    else:
        location = SLOT + slot_of_instance(topic.group_ids[0]).to_bytes()
    return b"m" + topic.mirror.to_bytes(8) + location + topic.number.to_bytes(8)


def drop_stale_pages(catalog: TopicCatalog, pages: StoredPages, listed: set[bytes]) -> None:
    """Deletes the pages of lost mirrors, and the listings of topics that are no copies any more.
    `listed` has the pages of the shared copies."""
    valid = listed | {listing_page(topic) for topic in catalog.topics() if topic.kept_until_ms}
    for key, _ in pages.starting_with(b"m"):  # metadata/mirrors/tables.py has the layout.
        mirror = int.from_bytes(key[:8])
        kind = key[8:9]
        is_stale = kind in (SLOT, SET_ASIDE) and b"m" + key not in valid
        if is_stale or mirror not in (FORMER_MIRRORS, *catalog.mirrors):
            pages.put(b"m" + key, None)
