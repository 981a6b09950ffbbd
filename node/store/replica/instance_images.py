"""Computes on the leader what the first commands of an instance would store, which is its *image*.

Restores and mirrors log the image beside the commands. Replicas store it without building a
machine, while salvage and further mirrors read the commands as usual.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster import features
from node.partition.commands import Command, CommandRefused, RecordsAppended
from node.partition.machine import PartitionMachine
from node.store.replica.instance import BATCH_OVERHEAD_BYTES, save_segments, state_bytes
from node.store.replica.rows import index_row
from node.store.replica.transfers import marks_of
from node.v1.shared_pb2 import InstanceImage


def image_of(
    number: int, commands: Sequence[Command]
) -> tuple[InstanceImage, PartitionMachine] | None:
    """Takes commands that append records and then install a state. Returns None if one is refused,
    or if the result needs more than pages and rows. The caller completes the image's `size`."""
    machine = PartitionMachine(features.SHARED_GROUPS)
    marks = marks_of(machine)
    image = InstanceImage()
    for index, command in enumerate(commands, 1):
        reply, effects = machine.apply(index, 0, command)
        if isinstance(reply, CommandRefused):
            return None
        for effect in effects:
            if type(effect) is RecordsAppended:
                image.rows.add(**index_row(effect)._asdict())
    if machine.compacted.serial or machine.transactions.open or machine.mirror.missed_records:
        return None
    if (
        image.rows
        and image.rows[0].base_offset + image.rows[0].record_count <= machine.first_offset
    ):
        return None
    saved: dict[bytes, bytes | None] = {}
    for name, data in save_segments(number, machine.freeze(), saved, image.head):
        assert data is not None, "a new instance has no page to delete"
        image.page_names.append(name)
        image.pages.append(data)
    record_bytes = machine.stored_bytes_ever + len(image.rows) * BATCH_OVERHEAD_BYTES
    image.head.saved_bytes = record_bytes + state_bytes(saved)
    image.size.number = number
    image.size.stored_bytes = machine.stored_bytes_ever
    image.is_transfer = marks_of(machine) != marks
    return image, machine
