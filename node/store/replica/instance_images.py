"""Precomputes the stored form of a new instance, which is a partition inside a shared group.

Restores and mirrors fill many small instances at once. The leader applies the commands of each to
a scratch state machine, and logs the resulting pages and index rows, the *image*, beside the
commands. Replicas store the image without building a machine. Salvage and further mirrors read the
commands.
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
    """Returns the image of topic `number` after `commands`, and the machine that applied them.

    The commands append records and then install a state. Returns None if one is refused, or if an
    image cannot express the result. The caller sets the namespace and the backlog in `image.size`.
    """
    machine = PartitionMachine(features.SHARED_GROUPS)
    transfer_marks = marks_of(machine)
    image = InstanceImage()
    for index, command in enumerate(commands, 1):
        reply, effects = machine.apply(index, 0, command)
        if isinstance(reply, CommandRefused):
            return None
        for effect in effects:
            if type(effect) is RecordsAppended:
                image.rows.add(**index_row(effect)._asdict())
    if _needs_more_than_image(machine, image):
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
    image.is_transfer = marks_of(machine) != transfer_marks
    return image, machine


def _needs_more_than_image(machine: PartitionMachine, image: InstanceImage) -> bool:
    """Returns whether applying the commands has effects beyond storing these pages and rows."""
    if machine.compacted.serial or machine.transactions.open or machine.mirror.missed_records:
        return True
    if not image.rows:
        return False
    first_row = image.rows[0]
    # The row of a trimmed batch would have to be deleted.
    return first_row.base_offset + first_row.record_count <= machine.first_offset
