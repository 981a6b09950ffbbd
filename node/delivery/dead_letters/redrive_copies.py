"""Reads the records of a transfer, and builds the copies that their destination stores.

A new leader may have to finish a transfer that it did not plan, so the copies depend only on what
the log says about it (DepartingLetters), and not on the request.

    The record is                    Its copy
    in a dead-letter topic           loses the headers that made it a dead letter
    kept by the queue it failed in   loses its delay and its time to live
    in the backlog of a queue        is due and expires when the original would have

A copy for another queue can also get that queue's routing key (readdressing.py).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from typing import NamedTuple

from node.base.records.batches import records_of
from node.base.work.pace import pause_if_due
from node.delivery.dead_letters.backlog import fix_times
from node.delivery.dead_letters.kept import RecordReader
from node.delivery.dead_letters.letters import (
    Letter,
    without_letter,
)
from node.delivery.dead_letters.provenance import (
    LetterRecognizer,
    NotesBuilder,
    append_of,
    kept_notes,
    move_notes,
)
from node.delivery.dead_letters.readdressing import readdressed
from node.delivery.dead_letters.redrive_destinations import (
    Original,
)
from node.partition.offset_bits import offsets_of
from node.partition.queues.redrives import DepartingLetters
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.exemptions import is_mqtt_queue
from node.store.metadata.topics.model import QUEUE_SUBSCRIPTION, Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.v1.monitoring_pb2 import RedriveNotes
from quorumq.v1 import records_pb2


class Copies(NamedTuple):
    originals: list[Original]
    records: list[bytes]
    notes: bytes  # RedriveNotes, which say where the records come from


async def read_copies(
    catalog: TopicCatalog,
    local: LocalReplica,
    topic: Topic,
    letters: DepartingLetters,
    destination_name: str,
) -> Copies:
    """Leaves out the records that retention has removed."""
    are_kept = letters.kept_by and not letters.are_unsettled
    read = _read_from_queue if are_kept or letters.moves_backlog else _read_dead_letters
    copies = await read(catalog, local, topic, letters)
    await _readdress(catalog, topic, letters, copies, destination_name)
    if letters.replacement:
        note = RedriveNotes(is_body_replaced=True).SerializeToString()
        return copies._replace(notes=copies.notes + note)
    return copies


async def _readdress(
    catalog: TopicCatalog, topic: Topic, letters: DepartingLetters, copies: Copies, name: str
) -> None:
    """Changes the records of `copies` that neither stay in their queue nor return to it."""
    target = catalog.topic_by_id(letters.topic_id)
    row = catalog.subscription_by_id(letters.subscription_id)
    if target is None or row is None or is_mqtt_queue(catalog, row):
        return  # An MQTT client takes the routing key for the message's topic.
    holder = catalog.subscription_by_id(letters.kept_by)
    for index, (letter, _) in enumerate(copies.originals):
        if letter is not None and letter.subscription:
            former = letter.topic, letter.subscription
        else:
            former = topic.name, holder.name if holder else QUEUE_SUBSCRIPTION
        if former != (target.name, row.name):
            copies.records[index] = readdressed(copies.records[index], *former, name)
        await pause_if_due()


async def _read_dead_letters(
    catalog: TopicCatalog, local: LocalReplica, topic: Topic, letters: DepartingLetters
) -> Copies:
    """Reads batch by batch, because the offsets may be far apart."""
    originals = list[Original]()
    recognizer = LetterRecognizer(catalog, topic, local)
    records = list[bytes]()
    notes = NotesBuilder(topic, local.partition)
    offsets = offsets_of(letters.base_offset, letters.bits)
    done = 0
    fetcher = Fetcher()
    while done < len(offsets):
        batches = await fetcher.read(local.store.read, offsets[done], bytes_max=0)
        if not batches:
            break
        row = batches[0].row
        append = append_of(local, row)
        bodies = records_of(batches[0].batch)
        done = bisect_left(offsets, row.next_offset)
        for offset in offsets[bisect_left(offsets, row.base_offset) : done]:
            body = bodies[offset - row.base_offset]
            record = records_pb2.Record.FromString(body)
            if letters.replacement:
                record.MergeFromString(letters.replacement)
                body = record.SerializeToString()
            letter = recognizer.letter_of(record, row)
            originals.append((letter, record))
            records.append(without_letter(body, is_letter=letter is not None))
            notes.add(offset, body, append)
        await asyncio.sleep(0)
    return Copies(originals, records, notes.encode())


async def _read_from_queue(
    catalog: TopicCatalog, local: LocalReplica, topic: Topic, letters: DepartingLetters
) -> Copies:
    """Reads kept letters or a backlog, which are stored as their producers sent them."""
    originals = list[Original]()
    offsets = list[int]()
    letter = letter_within(topic, local.partition)
    reader = RecordReader(local)
    for offset in offsets_of(letters.base_offset, letters.bits):
        if (record := await reader.record_at(offset)) is not None:
            record.MergeFromString(letters.replacement)
            if letters.moves_backlog:
                fix_times(record, reader.append_time_ms)
            else:
                record.ClearField("due")
                record.ClearField("expiry")
            originals.append((letter, record))
            offsets.append(offset)
        await pause_if_due()
    row = catalog.subscription_by_id(letters.kept_by)
    name = row.name if row else ""
    if letters.moves_backlog:
        notes = move_notes(topic, local.partition, name, offsets)
    else:
        queue = local.store.machine.queues.get(letters.kept_by)
        notes = kept_notes(topic, local.partition, name, queue, offsets)
    return Copies(originals, [record.SerializeToString() for _, record in originals], notes)


def letter_within(topic: Topic, partition: int) -> Letter:
    """Returns the origin of a record that is still in the topic to which it was sent."""
    return Letter("", topic.name, partition, "", at_ms=topic.created_at_ms)
