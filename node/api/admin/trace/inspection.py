"""Reports what one partition replica knows of a record and of its state in each subscription."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from node.api.admin.trace.causes import (
    alternatives,
    deleter_of,
    explain_removal,
    is_covered,
    outcome,
    set_cause,
)
from node.api.admin.trace.waits import (
    Subject,
    blocking_wait,
    pause_waits,
    prepared_waits,
    queue_waits,
    transaction_waits,
)
from node.base.records.batches import records_of
from node.base.work.pace import paced
from node.delivery.dead_letters import provenance
from node.delivery.dead_letters.kept import FailureReader
from node.delivery.kafka_groups.locator import subscription_members
from node.delivery.queue.coverage import is_excluded, precedes_start
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.redis_groups import views as named
from node.log.redis_streams.index import shown_id
from node.partition.accounts.account import Account, Cause, RemovedRange
from node.partition.accounts.balance import NO_TARGET
from node.partition.queues.lease_deadlines import deadline_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters, History, Lease, Prepared, Row, Waiting, within
from node.partition.queues.update import shown_reason
from node.partition.redis_groups.context import history_of
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import Subscription, SubscriptionKind
from node.store.metadata.topics.subscription_settings import QueueRules, queue_settings
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.store.replica.progress import blocking_record, sessionless_consumers_of, stream_position
from node.store.replica.rows import produced_index
from node.store.storage.record_index import RecordRow
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2, records_pb2
from quorumq.v1.queues_pb2 import REMOVAL_CAUSE_CANCELLATION

RECORD_BYTES_MAX = 16_384
_CONSUMED = (
    "The topic deletes records soon after they are settled, so this is normal after an ack, and"
    " also after a record has expired or was dead-lettered."
)
_STAYS = "The queue keeps it until it can move on, or is redriven or purged. Letters wait because"
_NO_ORIGINAL = "The original is not known: it was no dead letter, or an earlier release redrove it."
_TOPIC_DELETED = "The topic that this dead letter came from was deleted."


@dataclass(frozen=True, slots=True)
class _Stored:
    """A record that could be read. A redriven copy is only for the subscription id `addressee`."""

    row: RecordRow
    record: records_pb2.Record
    addressee: str


@dataclass(eq=False, repr=False)
class Inspection:
    """Examines one offset. `find_leader` returns None on a follower, which knows no consumers."""

    local: LocalReplica
    router: PartitionRouter
    offset: int
    now_ms: int
    find_leader: Callable[[str], QueueLeader | None]

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        topic = self._catalog.topic(self.local.topic)
        # Whether the partition was added after the topic's creation.
        self._is_added = topic is not None and topic.growth_of(self.local.partition) is not None

    async def run(self, subscription_ids: list[str]) -> own.InspectResponse:
        """Describes the record in these subscriptions. Raises CorruptRow or CorruptEntry."""
        response = own.InspectResponse()
        machine = self.local.store.machine
        if self.offset >= machine.visible_end:
            response.presence = pb.RECORD_PRESENCE_NOT_WRITTEN
            response.notes.append(f"The partition's next offset is {machine.visible_end}.")
            return response
        is_aborted = bool(machine.compacted.bits(self.offset, 1)) and not machine.compaction_serial
        stored = None if is_aborted else self._read(response)
        if is_aborted:
            response.presence = pb.RECORD_PRESENCE_ABORTED
            response.notes.append("Its transaction was aborted, so no consumer has received it.")
        elif stored is not None:
            response.waits.extend(transaction_waits(machine, self.offset))
        for subscription_id in subscription_ids:
            inspected = response.subscriptions.add()
            inspected.delivery.offset = self.offset
            inspected.delivery.append_time_ms = response.append_time_ms
            row = self._catalog.subscription_by_id(subscription_id)
            if row is None:
                inspected.delivery.notes.append(
                    "The queue or subscription was just created or deleted."
                )
            elif is_aborted:
                inspected.delivery.state = pb.TRACE_STATE_ABORTED
            else:
                await self._inspect(inspected, row, stored)
                await asyncio.sleep(0)
        return response

    def _read(self, response: own.InspectResponse) -> _Stored | None:
        """Adds the record's content, producer and origin. Returns None if it is not stored."""
        store = self.local.store
        offset = self.offset
        row = store.find(offset) if store.machine.live_offset(offset) == offset else None
        if row is None:
            response.presence = pb.RECORD_PRESENCE_DELETED
            topic = self._catalog.topic(self.local.topic)
            is_consumed = topic is not None and settings_of(topic).retention_consumed
            start = f"The partition now begins at offset {store.machine.first_offset}."
            if is_consumed and store.machine.accounts.deletions.find(offset) is None:
                # Naming retention here would hide the cause that each subscription gives.
                response.notes.extend([f"The record is no longer stored. {start}", _CONSUMED])
            else:
                causes = deleter_of(store.machine, offset)
                response.notes.append(f"The record was deleted by {causes}. {start}")
            return None
        index_in_batch = offset - row.base_offset
        body = records_of(store.batch(row))[index_in_batch]
        record = records_pb2.Record.FromString(body)
        append = provenance.append_of(self.local, row)
        response.append_time_ms = row.append_time_ms
        response.entry_id = shown_id(store, row, offset)
        if store.machine.redrives.present(offset, 1):
            response.presence = pb.RECORD_PRESENCE_STORED
            _add_content(response, record)
        else:
            response.presence = pb.RECORD_PRESENCE_DELETED
            is_known = store.machine.accounts.deletions.find(offset) is not None
            causes = deleter_of(store.machine, offset) if is_known else "a redrive or a purge"
            response.notes.append(f"The dead letter was deleted by {causes}.")
        if append is not None and append.producer is not None:
            producer = response.producer
            producer.producer_id = append.producer.producer_id
            producer.epoch = append.producer.epoch
            producer.sequence = append.producer.base_sequence + produced_index(row, offset)
            if named := self._catalog.producer_by_id(producer.producer_id):
                producer.name = named.name
        redrive = provenance.redrive_of(store.machine, row)
        if redrive is not None and not provenance.is_given_up(append):
            self._add_redrive(response, *redrive, index_in_batch)
        elif (letter := provenance.details_of(record, append)) is not None:
            self._add_letter(response, *letter)
        elif not response.HasField("producer"):
            response.notes.append("The log has no producer identity for this record.")
        return _Stored(row, record, redrive[0] if redrive else "")

    def _add_redrive(
        self,
        response: own.InspectResponse,
        addressee: str,
        notes: own.RedriveNotes,
        index_in_batch: int,
    ) -> None:
        if notes.is_body_replaced:
            response.notes.append("An operator has replaced its body.")
        if notes.moved_offsets:
            self._add_move(response, notes.moved_from, notes.moved_offsets[index_in_batch])
            return
        origin = response.origin
        topic = self._catalog.topic(self.local.topic)
        details = None
        if notes.source_offsets and topic is not None:
            details = notes.details[notes.details_indexes[index_in_batch]]
            if details.topic != topic.name and not provenance.is_from(details, topic):
                self._add_move(response, details, notes.source_offsets[index_in_batch])
                return
        origin.kind = pb.ORIGIN_KIND_REDRIVE
        origin.partition = self.local.partition
        origin.topic = topic.name if topic else ""
        machine = self.local.store.machine
        rows = self._catalog.queues_of(self.local.topic)
        origin.subscription = next((r.name for r in rows if id_in(machine, r) == addressee), "")
        if details is None or topic is None:
            response.notes.append(_NO_ORIGINAL)
        elif provenance.is_from(details, topic):
            origin.partition = details.partition
            origin.offset = notes.source_offsets[index_in_batch]
        else:
            response.notes.append(_TOPIC_DELETED)

    def _add_move(
        self, response: own.InspectResponse, source: own.LetterDetails, offset: int
    ) -> None:
        origin = response.origin
        origin.kind = pb.ORIGIN_KIND_MOVE
        origin.topic = source.topic
        origin.partition = source.partition
        origin.subscription = source.subscription
        topic = self._catalog.topic_by_name(source.topic)
        if topic is not None and provenance.is_from(source, topic):
            origin.offset = offset

    def _add_letter(
        self, response: own.InspectResponse, details: own.LetterDetails, offset: int
    ) -> None:
        origin = response.origin
        topic = self._catalog.topic_by_name(details.topic)
        origin.kind = pb.ORIGIN_KIND_DEAD_LETTER
        origin.partition = details.partition
        origin.topic = details.topic
        origin.subscription = details.subscription
        if topic is not None and provenance.is_from(details, topic):
            origin.offset = offset
        else:
            response.notes.append(_TOPIC_DELETED)

    async def _inspect(
        self, inspected: own.Inspected, row: Subscription, stored: _Stored | None
    ) -> None:
        """Determines the record's state in one subscription."""
        delivery = inspected.delivery
        leader = self.find_leader(row.subscription_id) if self._is_added else None
        if leader is not None:
            await leader.planner.refresh_hold()
        member_id = await self._member_with_partition(row)
        known_id = id_in(self.local.store.machine, row)
        queue = self.local.store.machine.queues.get(known_id)
        # A trim while the event loop ran makes the record look settled.
        if stored is None or self.local.store.machine.live_offset(self.offset) != self.offset:
            delivery.state = pb.TRACE_STATE_DELETED
            account = self.local.store.machine.account_of(known_id)
            self._explain_end(inspected, account, queue, may_be_filtered=True)
        elif stored.addressee not in ("", known_id):
            delivery.state = pb.TRACE_STATE_NOT_ADDRESSED
        elif row.kind is SubscriptionKind.STREAM:
            self._inspect_stream(inspected, row, known_id, member_id)
        elif queue is None:
            delivery.notes.append("Delivery has not started in this partition yet.")
        elif self.offset in queue.cancelled:
            delivery.state = pb.TRACE_STATE_SETTLED
            if explain_removal(delivery, queue.account) is None:
                delivery.removal_cause = REMOVAL_CAUSE_CANCELLATION
                delivery.notes.append("It was cancelled before it was ever delivered.")
        elif queue.letters_among(self.offset, 1) and queue.settled.holds_all(self.offset, 1):
            await self._inspect_unsettled(inspected, row, queue, stored)  # The queue keeps it.
        elif queue.settled.holds_all(self.offset, 1):
            self._inspect_settled(inspected, row, queue, stored)
        elif self.local.store.machine.mqtt.holds(queue, self.offset):
            self._inspect_sent(delivery, queue)
        elif not _inspect_pending(delivery, queue, self.offset, self.now_ms):
            await self._inspect_unsettled(inspected, row, queue, stored)

    def _inspect_sent(self, delivery: pb.DeliveryTrace, queue: Queue) -> None:
        delivery.state = pb.TRACE_STATE_LEASED
        delivery.delivery_count = 1
        delivery.holder.session_id = "mqtt"
        if sessionless_consumers_of(self.local, queue):
            delivery.notes.append("The MQTT client is connected, and has not acknowledged it.")
        else:
            delivery.notes.append("The MQTT client is offline, and gets it again when it returns.")

    async def _member_with_partition(self, row: Subscription) -> str:
        topic = self._catalog.topic(row.topic)
        partition = self.local.partition
        members = await subscription_members(self.router, topic, row) if topic else []
        return next((one.member_id for one, assigned in members if partition in assigned), "")

    def _inspect_stream(
        self, inspected: own.Inspected, row: Subscription, subscription_id: str, member_id: str
    ) -> None:
        delivery = inspected.delivery
        machine = self.local.store.machine
        delivery.position = stream_position(machine, subscription_id)
        if (owner := machine.positions.owners.get(subscription_id)) is not None:
            delivery.holder.session_id = owner.session_id
        elif member_id:
            delivery.holder.session_id = member_id
        failures = machine.failures.of(subscription_id)
        if delivery.position > self.offset:
            delivery.state = pb.TRACE_STATE_PASSED
            account = machine.account_of(subscription_id)
            removed = explain_removal(delivery, account)
            inspected.may_be_given_up = _may_be_stream_letter(account, removed, self.offset)
        elif (cause := failures.skipped.get(self.offset)) is not None:
            delivery.state = pb.TRACE_STATE_SETTLED
            inspected.may_be_given_up = cause is not Cause.CANCELLATION
            set_cause(delivery, cause)
            delivery.notes.append(f"It was {outcome(cause, inspected.may_be_given_up)}.")
        else:
            delivery.state = pb.TRACE_STATE_WAITING
            self._add_stream_waits(delivery, row, subscription_id)

    def _add_stream_waits(
        self, delivery: pb.DeliveryTrace, row: Subscription, subscription_id: str
    ) -> None:
        machine = self.local.store.machine
        if self.offset >= machine.stable_offset:
            delivery.waits.extend(transaction_waits(machine, self.offset))
            return
        delivery.waits.extend(pause_waits(settings_with_policies(self._catalog, row), self.now_ms))
        self._add_stream_failure(delivery, row, subscription_id)
        staging = machine.positions.staged_by(subscription_id)
        delivery.waits.extend(prepared_waits(machine, staging, "A new position"))
        if not delivery.holder.session_id:
            text = "No consumer owns the partition. Readers that commit by themselves are not seen."
            if self._is_added and delivery.position <= machine.live_offset(0):
                text += (
                    " The partition was added to the topic, and is assigned once the older"
                    " partitions are committed up to their boundary offsets."
                )
            delivery.waits.add(reason=pb.WAIT_REASON_NO_CONSUMER, message=text)
        elif not delivery.failed_attempts:
            ahead = machine.count_records(delivery.position, self.offset)
            text = f"The owner has not committed it. Uncommitted records before it: {ahead}."
            delivery.waits.add(reason=pb.WAIT_REASON_IN_LINE, message=text)

    def _add_stream_failure(
        self, delivery: pb.DeliveryTrace, row: Subscription, subscription_id: str
    ) -> None:
        """Adds the record's own failures, and the failing record that holds back the position."""
        failures = self.local.store.machine.failures.of(subscription_id)
        target = queue_settings(row.settings).dead_letter_topic
        if (failing := failures.failing.get(self.offset)) is not None:
            _add_history(delivery, failing.history)
            delivery.ClearField("delivery_count")
            if failing.letter_number and target:
                delivery.state = pb.TRACE_STATE_DEAD_LETTERING
                delivery.dead_letter.at_ms = delivery.attempts[-1].at_ms
                delivery.dead_letter.reason = delivery.attempts[-1].reason
        blocking = blocking_record(self.local, subscription_id, target)
        topic = self._catalog.topic(row.topic)
        if blocking is not None and topic is not None and blocking.offset <= self.offset:
            delivery.waits.append(blocking_wait(topic.name, row.name, blocking, self.offset))

    def _inspect_settled(
        self, inspected: own.Inspected, row: Subscription, queue: Queue, stored: _Stored
    ) -> None:
        delivery = inspected.delivery
        settings = settings_with_policies(self._catalog, row)
        # A restore renumbers log entries and does not keep when a subscription was made or altered.
        topic = self._catalog.topic(self.local.topic)
        is_restored = topic is not None and bool(provenance.former_id(topic))
        is_comparable = not (queue.seeks or stored.addressee or is_restored)
        if is_comparable and precedes_start(row, queue, stored.row, self.offset):
            delivery.state = pb.TRACE_STATE_BEFORE_START
            return
        was_altered = row.settings_version > 1 or is_restored
        excluded = not stored.addressee and is_excluded(settings, stored.record)
        if excluded and not was_altered:
            delivery.state = pb.TRACE_STATE_FILTERED_OUT
            return
        delivery.state = pb.TRACE_STATE_SETTLED
        inspected.was_moved = queue.seeks > 0
        if self._explain_end(inspected, queue.account, queue, may_be_filtered=was_altered):
            return
        causes = ["acknowledged", *_possible_removals(queue, settings.rules, stored.record)]
        may_precede = is_restored or stored.row.entry_index < queue.number
        if may_precede and not _starts_earliest(row):
            causes.append("stored before the subscription's start")
        if was_altered:
            causes.append("excluded by the filter" if excluded else "excluded by an earlier filter")
        doubt = " The broker no longer knows which." if len(causes) > 1 else ""
        delivery.notes.append(f"It was {alternatives(causes)}.{doubt}")

    def _explain_end(
        self,
        inspected: own.Inspected,
        account: Account | None,
        queue: Queue | None,
        *,
        may_be_filtered: bool,
    ) -> bool:
        """Adds how the record has left the subscription. Returns False if that is unknown."""
        delivery = inspected.delivery
        machine = self.local.store.machine
        removed = explain_removal(delivery, account)
        is_known = removed is not None or is_covered(account, self.offset)
        if queue is not None and queue.given_up_records:
            is_letter = removed is not None and (
                removed.is_dead_letter or removed.cause is Cause.REDRIVE
            )
            inspected.may_be_given_up = is_letter or not is_known or queue.seeks > 0
        elif queue is None:
            inspected.may_be_given_up = _may_be_stream_letter(account, removed, self.offset)
        if account is not None and is_known and removed is None:
            ends = ["acknowledged"]
            if may_be_filtered and account.filtered:
                ends.append("excluded by a filter")
            if delivery.state == pb.TRACE_STATE_DELETED and machine.transactions.removals:
                ends.append("aborted with its transaction")
            delivery.notes.append(f"It was {alternatives(ends)}.")
        return is_known

    async def _inspect_unsettled(
        self, inspected: own.Inspected, subscription: Subscription, queue: Queue, stored: _Stored
    ) -> None:
        delivery = inspected.delivery
        settings = settings_with_policies(self._catalog, subscription)
        sessions = dict(queue.sessions)
        row_id, row = await _find_row(queue, self.offset)
        machine = self.local.store.machine
        if not row_id and not stored.addressee and is_excluded(settings, stored.record):
            delivery.state = pb.TRACE_STATE_FILTERED_OUT
            return
        _add_history(delivery, row.history)
        if isinstance(row, Lease):
            delivery.state = pb.TRACE_STATE_LEASED
            holder = delivery.holder
            holder.lease_id = row_id
            holder.session_id = sessions[row.session].session_id
            holder.consumer_name = sessions[row.session].consumer_name
            if self.local.store.leader_term and (ends_ms := deadline_of(row, self.offset)):
                holder.remaining_ms = max(0, ends_ms - self.local.store.stamp().log_time_ms)
        elif isinstance(row, Prepared):
            delivery.state = pb.TRACE_STATE_PREPARED
            what = "Its acknowledgement" if row.letter is None else "Its rejection"
            delivery.waits.extend(prepared_waits(machine, [row.transaction], what))
        elif isinstance(row, DeadLetters):
            delivery.state = pb.TRACE_STATE_DEAD_LETTERING
            delivery.dead_letter.reason = shown_reason(row.reason)
            delivery.dead_letter.at_ms = row.given_up_at_ms
            is_kept = not row.first_number
            if is_kept or row.first_number < queue.dead_letters.waiting_below:
                inspected.is_staying_letter = True
                reason = queue.dead_letters.wait_reason if queue.dead_letters else ""
                delivery.notes.append(f"{_STAYS} {reason or NO_TARGET}.")
        elif self.offset >= machine.stable_offset:
            delivery.state = pb.TRACE_STATE_WAITING
            delivery.waits.extend(transaction_waits(machine, self.offset))
        else:
            delivery.state = pb.TRACE_STATE_WAITING
            subject = Subject(
                self.offset, stored.record, stored.row.append_time_ms, row_id, row, self.now_ms
            )
            leader = self.find_leader(subscription.subscription_id)
            others = sessionless_consumers_of(self.local, queue)
            waits = queue_waits(subject, queue, settings, leader, sessionless_consumers=others)
            delivery.waits.extend(waits)
            if leader is None:
                delivery.notes.append("Only the leader knows about key order and consumers.")


def _inspect_pending(delivery: pb.DeliveryTrace, queue: Queue, offset: int, now_ms: int) -> bool:
    """Describes a record that a Redis consumer group holds. Returns False for any other."""
    entry = None if queue.group is None else queue.group.pending.at_offset(offset)
    if queue.group is None or entry is None or not entry.holds:
        return False
    _add_history(delivery, history_of(entry))
    delivery.state = pb.TRACE_STATE_LEASED
    holder = delivery.holder
    holder.lease_id = named.lease_id_of(entry)
    holder.session_id = named.holder_of(queue.group, entry.consumer)
    holder.consumer_name = holder.session_id.removeprefix(named.SESSION_PREFIX)
    idle = f"has been idle for {max(0, now_ms - entry.delivered_at_ms)} ms"
    delivery.notes.append(
        f"The Redis entry {entry.ms}-{entry.seq} {idle if entry.consumer else 'has no consumer'}."
        " It stays pending until a client acknowledges it, and another consumer may claim it."
    )
    return True


async def _find_row(queue: Queue, offset: int) -> tuple[int, Row]:
    """Returns the row of an unsettled record. Id 0 stands for one that the cursor has not met."""
    if offset < queue.cursor:
        # Rows are immutable, so these copies stay consistent while the loop runs in between.
        for table in [dict(table) for table in queue.tables]:
            async for row_id, row in paced(table.items()):
                if row.base_offset <= offset and within(row, offset, 1):
                    if isinstance(row, DeadLetters):
                        return row_id, FailureReader(queue).row_at(row_id, row, offset)
                    return row_id, row
    return 0, Waiting(offset, 1, History(), 0)


def _possible_removals(
    queue: Queue, rules: QueueRules | None, record: records_pb2.Record
) -> list[str]:
    """Returns the ways in which the queue may have lost a record that its account has forgotten."""
    if queue.account is not None and not queue.account.began_late:
        return [outcome(*key) for key in sorted(queue.account.totals or ())]
    removals = ["cancelled", "purged"]
    if queue.seeks:
        removals.append("skipped by a seek")
    if queue.given_up_records:
        removals.append("given up")
    verb = "dropped" if rules is None or rules.dead_letter_exchange is None else "dead-lettered"
    if record.expires_at_ms or record.ttl_ms or (rules and rules.message_ttl_ms is not None):
        removals.append(f"{verb} on expiry")
    if rules is not None and rules.drops_head:
        removals.append(f"{verb} at the length limit")
    return removals


def _may_be_stream_letter(
    account: Account | None, removed: RemovedRange | None, offset: int
) -> bool:
    if removed is not None:
        return removed.is_dead_letter
    if account is None or is_covered(account, offset):
        return False
    return any(is_dead_letter for _, is_dead_letter in account.totals or ())


def _starts_earliest(row: Subscription) -> bool:
    return messaging_pb2.StartPosition.FromString(row.start).HasField("earliest")


def _add_content(response: own.InspectResponse, record: records_pb2.Record) -> None:
    if record.HasField("value"):
        response.value_bytes = len(record.value)
        record.ClearField("value")
    if record.ByteSize() <= RECORD_BYTES_MAX:
        response.record.CopyFrom(record)


def _add_history(delivery: pb.DeliveryTrace, history: History) -> None:
    delivery.delivery_count = history.delivery_count
    delivery.failed_attempts = history.failed_attempts
    for attempt in history.attempts:
        delivery.attempts.add(at_ms=attempt.at_ms, reason=shown_reason(attempt.reason))
