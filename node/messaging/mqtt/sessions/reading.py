"""Reads the unsettled records of a session from a local replica."""

from __future__ import annotations

from node.base.records.sparse import places_of
from node.log.read.local import Cursor, LocalSource
from node.partition.offset_bits import BLOCK_OFFSETS, first_bit, run_bits
from node.partition.queues.queue import Queue
from node.store.replica.local import LocalReplica
from node.v1 import mqtt_sessions_pb2 as pb
from node.v1.wire_pb2 import Delivery, OpaqueRecordBatch

RECORDS_MAX = 1_000  # of one read, which also ends after about TURN_BYTES


def read_records(local: LocalReplica, first: int, records_max: int) -> pb.MqttRecords:
    """Reads from an offset on. Raises StorageError."""
    machine = local.store.machine
    state, end = machine.mqtt.state, machine.stable_offset
    found = pb.MqttRecords(group_id=local.group_id, epoch=state.epoch, first=first, end=end)
    queue = machine.queues.get(state.subscription_id)
    if queue is None or (begin := _first_unsettled(queue, first)) >= end:
        return found
    cursor = Cursor(local.partition, local.group_id, begin, until=begin + records_max)
    cursor.addressee = queue.subscription_id
    for response in LocalSource(cursor, local, "").take():
        if response.HasField("delivery"):
            _add_unsettled(found, queue, response.delivery)
    found.end = min(cursor.next_offset, end)
    found.has_more = found.end < end
    return found


def _first_unsettled(queue: Queue, offset: int) -> int:
    """The length limit may have dropped a long run behind a record that is held."""
    offset = max(offset, queue.settled.floor)
    while offset < queue.cursor:
        number, shift = divmod(offset, BLOCK_OFFSETS)
        if unsettled := run_bits(shift, BLOCK_OFFSETS - shift) & ~queue.settled.block(number):
            return number * BLOCK_OFFSETS + first_bit(unsettled)
        offset = (number + 1) * BLOCK_OFFSETS
    return offset


def _add_unsettled(found: pb.MqttRecords, queue: Queue, delivery: Delivery) -> None:
    batch, base = OpaqueRecordBatch.FromString(delivery.batch), delivery.base_offset
    records = batch.records.records
    if base >= queue.cursor and not (queue.cancelled or batch.offset_deltas):
        found.offsets.extend(range(base, base + len(records)))
        found.records.extend(records)
        return
    unsettled = queue.settled.unsettled(base, run_bits(0, delivery.next_offset - base))
    for place, record in zip(places_of(delivery.batch), records, strict=True):
        if unsettled >> place & 1 and base + place not in queue.cancelled:
            found.offsets.append(base + place)
            found.records.append(record)
