"""Implements SummarizeDeadLetters, which counts dead letters by reason and origin.

Only the *pending* records of a dead-letter topic count: those neither redriven nor settled. With
`kept_by`, it counts the letters that stay in a queue instead.
"""

from __future__ import annotations

import asyncio
from functools import partial

from node.api.admin.scans import BATCH_COST_BYTES, STEP_S, scan_page
from node.base.records.batches import records_of
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request
from node.base.work.pace import paced, pause_if_due
from node.delivery.dead_letters.kept import KeptLetters
from node.delivery.dead_letters.letters import Letter, may_be_letter
from node.delivery.dead_letters.pending import PendingLetters
from node.delivery.dead_letters.provenance import LetterRecognizer
from node.partition.offset_bits import lowest, offsets_of
from node.partition.queues.rows import DeadLetters
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, topic_deleted
from node.store.metadata.topics.model import SubscriptionKind, Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import records_pb2

RECORDS_PER_PAGE = 20_000
BYTES_PER_PAGE = 16 << 20
GROUPS_MAX = 500
EXAMPLES_MAX = 10


class DeadLetterSummaries:
    """Serves SummarizeDeadLetters. Each partition is read by its leader."""

    def __init__(self, router: PartitionRouter, access: CatalogAccess) -> None:
        self._router = router
        self._access = access
        self._scan = router.offer(
            "dead_letters.summary",
            partial(_scan, router.catalog),
        )

    async def summarize(
        self, request: pb.SummarizeDeadLettersRequest, call: Call
    ) -> pb.SummarizeDeadLettersResponse:
        """Returns the groups of one page of the topic."""
        deadline = Deadline.of(call)
        topic = await self._access.topic(request.dead_letter_topic, None, deadline)
        topic = await self._router.with_all_partitions(topic)
        if request.kept_by:
            await require_kept_letters(self._access, topic, request.kept_by, deadline)
        tally = _Tally()
        answers = await scan_page(
            self._router,
            topic,
            self._scan,
            own.ScanRequest(
                records_max=RECORDS_PER_PAGE,
                bytes_max=BYTES_PER_PAGE,
                lists_letters=request.list_letters,
                kept_by=request.kept_by,
            ),
            tally.response,
            partitions=range(topic.partitions),
            page_token=request.page_token,
            deadline=deadline,
        )
        for answer in answers:
            tally.response.other_records += answer.summary.other_records
            tally.response.ungrouped_records += answer.summary.ungrouped_records
            tally.response.letters.extend(answer.summary.letters)
            for group in answer.summary.groups:
                tally.add(group)
            await asyncio.sleep(0)
        return tally.finish()


class _Tally:
    """Counts dead letters in groups with the same source and reason. A leader adds records, and the
    serving node adds the leaders' groups. `finish` keeps the GROUPS_MAX largest."""

    def __init__(self) -> None:
        self.response = pb.SummarizeDeadLettersResponse()
        self._groups: dict[tuple[str, str, str], pb.DeadLetterGroup] = {}

    def add(self, group: pb.DeadLetterGroup) -> None:
        """Adds a group that a leader has counted."""
        key = group.source_topic, group.source_subscription, group.reason
        total = self._groups.get(key)
        if total is None:
            self._groups[key] = group
            return
        total.record_count += group.record_count
        total.first_at_ms = min(total.first_at_ms, group.first_at_ms)
        total.last_at_ms = max(total.last_at_ms, group.last_at_ms)
        room = EXAMPLES_MAX - len(total.examples)
        if room > 0:
            total.examples.extend(group.examples[:room])

    def add_record(self, partition: int, offset: int, letter: Letter | None) -> None:
        """Counts a pending record. `letter` is None if the record is not a dead letter."""
        if letter is None:
            self.response.other_records += 1
            return
        key = letter.topic, letter.subscription, letter.reason
        if (group := self._groups.get(key)) is None:
            group = self._groups[key] = pb.DeadLetterGroup(
                source_topic=letter.topic,
                source_subscription=letter.subscription,
                reason=letter.reason,
                first_at_ms=letter.at_ms,
            )
        count = group.record_count + 1
        group.record_count = count
        group.first_at_ms = min(group.first_at_ms, letter.at_ms)
        group.last_at_ms = max(group.last_at_ms, letter.at_ms)
        if count <= EXAMPLES_MAX:
            group.examples.add(partition=partition, offset=offset)

    def finish(self) -> pb.SummarizeDeadLettersResponse:
        groups = sorted(self._groups.values(), key=lambda group: -group.record_count)
        self.response.groups.extend(groups[:GROUPS_MAX])
        self.response.ungrouped_records += sum(group.record_count for group in groups[GROUPS_MAX:])
        return self.response


async def _scan(
    catalog: TopicCatalog, local: LocalReplica, request: own.ScanRequest
) -> own.ScanResponse:
    """Tallies a partition's pending dead letters, one batch at a time, until a limit is reached."""
    if request.kept_by:
        kept = KeptLetters(catalog, local, request.kept_by)
        return await _count_kept(kept, local.partition, request.position)
    store = local.store
    tally = _Tally()
    deadline = Deadline(STEP_S)
    if (topic := catalog.topic(local.topic)) is None:
        raise topic_deleted()
    pending = PendingLetters(catalog, local)
    recognizer = LetterRecognizer(catalog, topic, local)
    first_offset = store.machine.live_offset(pending.next_candidate(request.position))
    position = first_offset
    scanned_records = 0
    scanned_bytes = 0
    fetcher = Fetcher()
    # With `bytes_max=0`, each read returns a single batch.
    while batches := await fetcher.read(store.read, position, bytes_max=0):
        row = batches[0].row
        bodies = records_of(batches[0].batch)
        scanned_bytes += BATCH_COST_BYTES
        # The scan can begin and end within a batch, and removed records leave gaps in it.
        begin = max(store.machine.live_offset(position), row.base_offset)
        records_left = request.records_max - scanned_records
        end = min(row.next_offset, begin + records_left)
        pending_offsets = set(offsets_of(begin, pending.among(begin, end - begin)))
        stored_offsets = offsets_of(begin, store.machine.stored_bits(begin, end - begin))
        for offset in stored_offsets:
            body = bodies[offset - row.base_offset]
            scanned_records += 1
            scanned_bytes += len(body)
            if offset in pending_offsets:
                letter = None
                if may_be_letter(body):  # This test is cheaper than decoding the record.
                    letter = recognizer.letter_of(records_pb2.Record.FromString(body), row)
                tally.add_record(local.partition, offset, letter)
                if letter is not None and request.lists_letters:
                    tally.response.letters.append(_listed(local.partition, offset, letter))
            await pause_if_due()
        position = end
        is_page_full = scanned_records >= request.records_max or scanned_bytes >= request.bytes_max
        if is_page_full or not deadline.left_s():
            break
        await asyncio.sleep(0)
    scanned = pb.ScannedRange(
        partition=local.partition,
        first_offset=first_offset,
        end_offset=position,
        scanned_records=scanned_records,
        remaining_records=store.machine.count_records(position),
    )
    return own.ScanResponse(range=scanned, scanned_bytes=scanned_bytes, summary=tally.finish())


async def _count_kept(kept: KeptLetters, partition: int, position: int) -> own.ScanResponse:
    """Tallies the letters that stay in a queue, in the rows that begin at `position` or later, for
    at most one step. It reads no record, so that a client's limit on records spares no letter."""
    tally = _Tally()
    deadline = Deadline(STEP_S)
    scanned = pb.ScannedRange(partition=partition)
    rows = [one for one in kept.rows() if one.row.base_offset >= position]
    rows.sort(key=lambda one: one.row.base_offset)
    async for index, staying in paced(enumerate(rows)):
        base_offset = staying.row.base_offset
        if index and base_offset > rows[index - 1].row.base_offset and not deadline.left_s():
            scanned.end_offset = base_offset
            scanned.remaining_records = sum(one.bits.bit_count() for one in rows[index:])
            break
        for failure in kept.failures_of(staying):
            tally.add(_group_of(kept.letter_of(failure), partition, failure))
    return own.ScanResponse(range=scanned, summary=tally.finish())


def _group_of(letter: Letter, partition: int, failure: DeadLetters) -> pb.DeadLetterGroup:
    group = pb.DeadLetterGroup(
        source_topic=letter.topic,
        source_subscription=letter.subscription,
        reason=letter.reason,
        record_count=failure.bits.bit_count(),
        first_at_ms=letter.at_ms,
        last_at_ms=letter.at_ms,
    )
    for offset in offsets_of(failure.base_offset, lowest(failure.bits, EXAMPLES_MAX)):
        group.examples.add(partition=partition, offset=offset)
    return group


async def require_kept_letters(
    access: CatalogAccess, topic: Topic, subscription: str, deadline: Deadline
) -> None:
    """Raises RequestRefused unless the `kept_by` of a request names a queue."""
    _, row = await access.subscription(topic.name, subscription, None, deadline)
    if row.kind is not SubscriptionKind.QUEUE:
        text = f"{subscription} is of kind STREAM, which keeps none: name its dead-letter topic"
        raise bad_request("kept_by", text)


def _listed(partition: int, offset: int, letter: Letter) -> pb.ListedDeadLetter:
    return pb.ListedDeadLetter(
        partition=partition,
        offset=offset,
        source_topic=letter.topic,
        source_subscription=letter.subscription,
    )
