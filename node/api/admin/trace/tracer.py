"""Assembles the trace of a record from its partition and from dead-letter topics.

A subscription that gives up on a record writes a *dead letter*, and a redrive turns that into a
*copy* in the original topic. Both name their original, but the original does not name them, so
following these *links* forwards is a bounded search. A search that is cut short adds a *caveat*,
which marks the trace as partial.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from node.api.admin.scans import PARTITIONS_PER_PAGE, ask_briefly
from node.api.admin.trace.operations import TraceOperations, unavailable
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import paced
from node.delivery.dead_letters.provenance import former_id, is_from
from node.delivery.dead_letters.targets import TargetFinder
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.partition_router import full_name
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.survey import is_surveyed, surveyed_shared
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import queue_settings
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import REMOVAL_CAUSE_REDRIVE

SUBSCRIPTIONS_MAX = 50
REDRIVES_MAX = 10
LINK_PARTITIONS_MAX = 16  # that are searched for a routed dead letter, or for a copy
# A dead letter is dated by another leader, whose clock may be behind that of the record's.
_CLOCK_MARGIN_MS = 60_000
_IS_ROUTED = "It is on its way through the queue's dead-letter exchange."
_HAS_NO_TARGET = "The queue has no dead-letter target."
_MAY_BE_GIVEN_UP = (
    "It may have been dead-lettered. No dead letter was found, but one can be deleted once the"
    " dead-letter queue has acknowledged it."
)

_Link = tuple[str, int, int, str]  # The topic, partition, offset and subscription of an original.
_Position = tuple[int, int]  # A partition and an offset.


class _LetterPosition(NamedTuple):
    topic: str
    partition: int
    offset: int


class Tracer:
    """Serves one request. It reports only the subscriptions that the caller may describe."""

    def __init__(self, operations: TraceOperations, call: Call, deadline: Deadline) -> None:
        self._operations = operations
        self._router = operations.router
        self._catalog = operations.router.catalog
        self._call = call
        self._deadline = deadline
        self._targets = TargetFinder(self._catalog)
        # The positions of dead letters and copies that were met on the way back to an original.
        self._known_letters: dict[_Link, _LetterPosition] = {}
        self._known_copies: dict[_Link, _Position] = {}

    async def trace(
        self, topic: Topic, partition: int, offset: int, subscription: str = ""
    ) -> pb.RecordTrace:
        """Returns the trace of one record, in all subscriptions unless one is named."""
        rows = [
            row
            for row in self._catalog.consuming_subscriptions(topic.number)
            if subscription in ("", row.name) and self._call.may_list(topic.name, row.name)
        ]
        trace, inspected = await self._inspect(topic, partition, offset, rows[:SUBSCRIPTIONS_MAX])
        if inspected:
            trace.omitted_subscriptions = max(0, len(rows) - SUBSCRIPTIONS_MAX)
        if trace.presence == pb.RECORD_PRESENCE_DELETED and not trace.HasField("origin"):
            await self._find_origin_of_deleted(trace, topic)
        pairs = list(zip(rows, inspected, strict=False))
        trace.subscriptions.extend(
            await ask_each(pairs, lambda pair: self._follow(trace, topic, *pair))
        )
        return trace

    async def originals_of(self, trace: pb.RecordTrace) -> list[tuple[Topic, int, int]]:
        """Follows dead letters and copies backwards. Returns the earliest record in each topic."""
        originals: dict[int, tuple[Topic, int, int]] = {}
        for _ in range(2 * REDRIVES_MAX):
            origin = trace.origin
            topic = self._catalog.topic_by_name(trace.origin.topic)
            if topic is None or not origin.HasField("offset"):
                break
            if origin.partition >= topic.partitions:
                break
            if not self._call.may_list(topic.name, origin.subscription or None):
                break
            link = topic.name, origin.partition, origin.offset, origin.subscription
            if origin.kind == pb.ORIGIN_KIND_REDRIVE:
                self._known_copies[link] = trace.partition, trace.offset
            elif trace.presence == pb.RECORD_PRESENCE_STORED:
                self._known_letters[link] = _LetterPosition(
                    trace.topic, trace.partition, trace.offset
                )
            originals[topic.number] = topic, origin.partition, origin.offset
            trace, _ = await self._inspect(topic, origin.partition, origin.offset, [])
        return list(originals.values())

    async def _inspect(
        self, topic: Topic, partition: int, offset: int, rows: Sequence[Subscription]
    ) -> tuple[pb.RecordTrace, Sequence[own.Inspected]]:
        request = own.InspectRequest(
            offset=offset, subscription_ids=[row.subscription_id for row in rows]
        )
        answer, is_current = await self._operations.inspect(
            topic.group_ids[partition], request, self._deadline
        )
        trace = pb.RecordTrace(
            topic=topic.name,
            partition=partition,
            offset=offset,
            presence=answer.presence,
            append_time_ms=answer.append_time_ms,
            entry_id=answer.entry_id,
            record=answer.record if answer.HasField("record") else None,
            value_bytes=answer.value_bytes if answer.HasField("value_bytes") else None,
            producer=answer.producer if answer.HasField("producer") else None,
            origin=answer.origin if answer.HasField("origin") else None,
            notes=answer.notes,
            waits=answer.waits,
            is_partial=not is_current,
        )
        return trace, answer.subscriptions

    async def _follow(
        self, trace: pb.RecordTrace, topic: Topic, row: Subscription, inspected: own.Inspected
    ) -> pb.SubscriptionTrace:
        """Follows a record through its dead letters and copies in one subscription."""
        result = pb.SubscriptionTrace(name=row.name, kind=pb.SubscriptionKind.Name(row.kind))
        partition = trace.partition
        for redrives in range(REDRIVES_MAX + 1):
            delivery = inspected.delivery
            position = None
            if partition != trace.partition:
                delivery.partition = partition
            if row.kind is SubscriptionKind.STREAM:
                await self._name_owner(topic, row, delivery)
            if delivery.state == pb.TRACE_STATE_DEAD_LETTERING:
                self._explain_transit(row, partition, inspected)
            elif inspected.may_be_given_up:
                position = await self._find_links(trace, topic, partition, row, inspected)
            if (unknown := delivery.failed_attempts - len(delivery.attempts)) > 0:
                failures = "1 failure" if unknown == 1 else f"{unknown} failures"
                delivery.notes.append(f"The time and reason of {failures} were not kept.")
            result.deliveries.append(delivery)
            if position is None:
                return result
            partition, copy_offset = position
            if redrives == REDRIVES_MAX:
                break
            copy, answers = await self._inspect(topic, partition, copy_offset, [row])
            inspected = answers[0] if answers else own.Inspected(delivery={"offset": copy_offset})
            if copy.is_partial:
                trace.is_partial = True
                inspected.delivery.notes.append(copy.notes[-1])
        trace.is_partial = True
        note = f"A trace follows {REDRIVES_MAX} redrives. Trace offset {copy_offset} for the rest."
        result.deliveries.add(offset=copy_offset, notes=[note])
        if partition != trace.partition:
            result.deliveries[-1].partition = partition
        return result

    async def _find_links(
        self,
        trace: pb.RecordTrace,
        topic: Topic,
        partition: int,
        row: Subscription,
        inspected: own.Inspected,
    ) -> _Position | None:
        """Adds the dead letter of a finished record, and returns the position of any copy."""
        delivery = inspected.delivery
        caveats: list[str] = []
        link = topic.name, partition, delivery.offset, row.name
        request = _link_request(self._catalog, topic, partition, row, delivery)
        # A copy is stored before its dead letter leaves, so this order cannot miss both.
        letter = own.LinkResponse()
        was_taken = delivery.removal_cause == REMOVAL_CAUSE_REDRIVE  # It has reached no target.
        if link not in self._known_copies and not was_taken:
            letter = await self._find_letter(row, request, self._known_letters.get(link), caveats)
        copy = own.LinkResponse()
        if letter.has_departed or not letter.HasField("details"):
            known = self._known_copies.get(link)
            partition, copy = await self._search_copy(topic, request, known, caveats)
        found = copy if copy.HasField("details") else letter
        if found.HasField("details"):
            _add_dead_letter(delivery, found)
            if request.is_routed and found.details.reason == "expired":
                delivery.notes.append("It was dead-lettered on expiry, as in a delay queue.")
            if inspected.was_moved:
                delivery.notes.append("After a seek, it may also have been delivered again.")
        if copy.HasField("details"):
            delivery.state = pb.TRACE_STATE_REDRIVEN
            return partition, copy.copy_offset
        if letter.HasField("details") and not letter.has_departed:
            return None  # The trace ends at a dead letter that is still there.
        _explain_missing_link(inspected, request, letter, caveats)
        if copy.has_gaps:
            delivery.notes.append("Copies that an earlier release redrove cannot be linked to it.")
        delivery.notes.extend(caveats)
        trace.is_partial |= bool(caveats)
        return None

    async def _find_letter(
        self,
        row: Subscription,
        request: own.LinkRequest,
        known: _LetterPosition | None,
        caveats: list[str],
    ) -> own.LinkResponse:
        """Returns the first dead letter that it finds, since an exchange may have made several."""
        names = self._targets.targets_of(row)
        candidates: list[tuple[Topic, int]] = []
        if known is not None and known.topic in names:
            names = [known.topic]
            request.from_offset = known.offset
        for target in filter(None, map(self._catalog.topic_by_name, names)):
            if known is not None and known.topic == target.name:
                candidates.append((target, known.partition))
            elif request.is_routed:
                candidates += [(target, partition) for partition in range(target.partitions)]
            else:
                candidates.append((target, request.partition % target.initial_partitions))
        found = own.LinkResponse(has_gaps=bool(names) and not candidates)
        for target, partition in candidates[:LINK_PARTITIONS_MAX]:
            group_id = target.group_ids[partition]
            operation = self._operations.letter
            answer = await ask_briefly(self._router, group_id, operation, request, self._deadline)
            if isinstance(answer, RequestRefused):
                why = unavailable(answer)
                caveats.append(f"The dead-letter topic's leader did not answer: {why}.")
                continue
            if answer.is_partial:
                caveats.append("The search of the dead-letter topic reached its limit.")
            if answer.HasField("details"):
                answer.dead_letter_topic = target.name
                return answer
            found.has_gaps |= answer.has_gaps
        if len(candidates) > LINK_PARTITIONS_MAX:
            caveats.append(
                f"Only {LINK_PARTITIONS_MAX} partitions were searched for a dead letter."
            )
        return found

    async def _search_copy(
        self, topic: Topic, request: own.LinkRequest, known: _Position | None, caveats: list[str]
    ) -> tuple[int, own.LinkResponse]:
        """Returns the partition and the link of a redriven copy. The copy is in its original's
        partition, or has followed its key to a partition that was added later."""
        added = range(max(topic.initial_partitions, request.partition + 1), topic.partitions)
        candidates = [
            (request.partition, request.offset + 1),
            *((partition, 0) for partition in added),
        ]
        request.is_hinted = known is not None
        has_gaps = False
        searched = [known] if known else candidates[:LINK_PARTITIONS_MAX]
        for partition, offset in searched:
            request.from_offset = offset
            copy = await self._find_copy(topic.group_ids[partition], request, caveats)
            if copy.HasField("details"):
                return partition, copy
            has_gaps |= copy.has_gaps
        if len(candidates) > LINK_PARTITIONS_MAX:
            caveats.append(f"Only {LINK_PARTITIONS_MAX} partitions were searched for a copy.")
        return request.partition, own.LinkResponse(has_gaps=has_gaps)

    async def _find_copy(
        self, group_id: int, request: own.LinkRequest, caveats: list[str]
    ) -> own.LinkResponse:
        operation = self._operations.copy
        answer = await ask_briefly(self._router, group_id, operation, request, self._deadline)
        if isinstance(answer, RequestRefused):
            caveats.append(f"Finding a redriven copy needs a leader: {unavailable(answer)}.")
            return own.LinkResponse()
        if answer.is_partial:
            caveats.append("The search for a redriven copy reached its limit.")
        return answer

    async def _find_origin_of_deleted(self, trace: pb.RecordTrace, topic: Topic) -> None:
        """Finds the origin of a deleted dead letter in the notes of its redriven copy."""
        groups: dict[int, Topic] = {}  # the Raft groups of the partitions that may hold the copy
        shared = await surveyed_shared(self._catalog)
        rows = [*self._catalog.subscriptions(), *(r for one in shared for r in one.subscriptions)]
        async for row in paced(rows):
            source = self._catalog.topic(row.topic)
            is_source = topic.name in self._targets.targets_of(row)
            if is_source and source is not None and self._call.may_list(source.name, row.name):
                feeding = source.group_ids[trace.partition :: topic.initial_partitions]
                if source.growths or not _dead_letter_topic(row):  # Keys chose the partitions.
                    feeding = source.group_ids
                groups.update(dict.fromkeys(feeding, source))
        request = own.LinkRequest(
            topic_id=topic.topic_id,
            former_topic_id=former_id(topic),
            partition=trace.partition,
            offset=trace.offset,
            by_dead_letter=True,
        )
        asked = list(groups)[:PARTITIONS_PER_PAGE]
        caveats = list[str]()
        if not is_surveyed(self._catalog):
            caveats.append("There are too many shared topics to search them for a redriven copy.")
        if len(groups) > len(asked):
            caveats.append(
                f"Only {len(asked)} source partitions were searched for a redriven copy."
            )
        answers = await ask_each(
            asked, lambda group_id: self._find_copy(group_id, request, caveats)
        )
        for group_id, answer in zip(asked, answers, strict=True):
            details = answer.details
            origin = trace.origin
            if answer.HasField("details") and is_from(details, groups[group_id]):
                origin.kind = pb.ORIGIN_KIND_DEAD_LETTER
                origin.offset = answer.source_offset
                origin.topic = groups[group_id].name
                origin.partition = details.partition
                origin.subscription = details.subscription
                link = origin.topic, origin.partition, origin.offset, origin.subscription
                partition = groups[group_id].group_ids.index(group_id)
                self._known_copies[link] = partition, answer.copy_offset
                trace.notes[0] = "The dead letter was redriven, which removed it from this topic."
                return
        trace.notes.extend(dict.fromkeys(caveats))
        trace.is_partial |= bool(caveats)

    def _explain_transit(self, row: Subscription, partition: int, inspected: own.Inspected) -> None:
        """Adds why a record that was given up has not reached its dead-letter target yet."""
        delivery = inspected.delivery
        name = _dead_letter_topic(row)
        delivery.dead_letter.topic = name
        target = self._catalog.topic_by_name(name)
        rules = settings_with_policies(self._catalog, row).rules
        is_routed = rules is not None and rules.dead_letter_exchange is not None
        if is_routed or not name:
            if not inspected.is_staying_letter:
                delivery.notes.append(_IS_ROUTED if is_routed else _HAS_NO_TARGET)
        elif row.kind is SubscriptionKind.STREAM:
            return  # Its partition knows why the letter waits.
        elif target is None or self._router.lacks_leader(
            target, partition % target.initial_partitions
        ):
            text = f"The dead-letter topic {'has no leader' if target else 'does not exist'}."
            delivery.waits.add(reason=pb.WAIT_REASON_DEAD_LETTER_TOPIC_UNAVAILABLE, message=text)

    async def _name_owner(
        self, topic: Topic, row: Subscription, delivery: pb.DeliveryTrace
    ) -> None:
        """Asks the leader of partition 0, which alone knows the names of a stream's consumers."""
        if not (session_id := delivery.holder.session_id):
            return
        # A page begins after its token, and a prefix of the id sorts shortly before the id.
        request = pb.ListSessionsRequest(
            subscription=row.subscription_id, page_token=session_id[:-1], page_size=100
        )
        operation = self._operations.sessions
        answer = await ask_briefly(
            self._router, topic.group_ids[0], operation, request, self._deadline
        )
        if isinstance(answer, RequestRefused):
            delivery.notes.append("The owner's name is not known while partition 0 has no leader.")
            return
        for session in answer.sessions:
            if session.session_id == session_id:
                delivery.holder.consumer_name = session.consumer_name


def _link_request(
    catalog: MirrorTables,
    topic: Topic,
    partition: int,
    row: Subscription,
    delivery: pb.DeliveryTrace,
) -> own.LinkRequest:
    rules = settings_with_policies(catalog, row).rules
    return own.LinkRequest(
        topic=topic.name,
        topic_id=topic.topic_id,
        former_topic_id=former_id(topic),
        partition=partition,
        offset=delivery.offset,
        subscription=row.name,
        subscription_id=row.subscription_id,
        append_time_ms=delivery.append_time_ms,
        not_before_ms=max(0, delivery.append_time_ms - _CLOCK_MARGIN_MS),
        is_routed=rules is not None and rules.dead_letter_exchange is not None,
    )


def _explain_missing_link(
    inspected: own.Inspected, request: own.LinkRequest, letter: own.LinkResponse, caveats: list[str]
) -> None:
    """Sets the state and notes of a record for which no waiting dead letter or copy was found."""
    delivery = inspected.delivery
    if letter.has_departed:
        delivery.notes.append("The dead letter was purged or redriven; no copy was found.")
    elif delivery.removal_cause == REMOVAL_CAUSE_REDRIVE:
        if not caveats:
            delivery.notes.append("Its copy is in another queue, or is no longer stored.")
    elif delivery.HasField("removal_cause") and not inspected.was_moved:
        delivery.state = pb.TRACE_STATE_DEAD_LETTERED
        if not caveats:
            delivery.notes.append("The dead letter was not found, and may have been deleted since.")
    elif caveats and delivery.state == pb.TRACE_STATE_SETTLED:
        delivery.state = pb.TRACE_STATE_UNSPECIFIED
        delivery.notes[:] = ["It is settled or dead-lettered."]
    elif delivery.state == pb.TRACE_STATE_DELETED and (letter.has_gaps or request.is_routed):
        delivery.notes.append(_MAY_BE_GIVEN_UP)
    elif letter.has_gaps:
        delivery.notes.append("Dead letters that have been deleted since are not shown.")


def _dead_letter_topic(row: Subscription) -> str:
    name = queue_settings(row.settings).dead_letter_topic
    return name and full_name(name)


def _add_dead_letter(delivery: pb.DeliveryTrace, link: own.LinkResponse) -> None:
    delivery.state = pb.TRACE_STATE_DEAD_LETTERED
    delivery.ClearField("notes")
    delivery.failed_attempts = link.details.failed_attempts
    delivery.attempts.extend(link.details.attempts)
    letter = delivery.dead_letter
    letter.reason = link.details.reason
    letter.at_ms = link.details.at_ms
    if link.dead_letter_topic:
        letter.topic = link.dead_letter_topic
        letter.position.CopyFrom(link.dead_letter)
    else:  # The queue has kept it until the redrive.
        delivery.ClearField("removal_cause")
