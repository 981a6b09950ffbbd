"""Validates a Redrive request and starts its operation, which RedriveCoordinator carries out.

A redrive sends the records of a dead-letter topic back to their *sources*, the queues that gave
them up, or discards them.

A *move* is a redrive that empties a queue, or has another destination than the sources of its
records. A *selection* names the records by position or by their exact reason. A request with
`moves_backlog` takes the messages that wait in an ordinary queue, and no dead letters.
"""

from __future__ import annotations

from dataclasses import dataclass

from cluster.controller import commands as c
from cluster.controller.model import Operation, OperationKind, OperationState
from node.api.admin.dead_letter_summary import DeadLetterSummaries, require_kept_letters
from node.api.admin.operations import AdminOperations
from node.api.admin.scans import OFFSET_MAX
from node.api.consent.counting import RemovalCounter
from node.api.consent.effects import Kind, Part, Records
from node.api.events.requests import part_of_topic
from node.base.background.timing import RETRY_S, poll_until
from node.base.consent import counted_ends, parsed
from node.base.filters.cel import FilterError, search_filter
from node.base.records.batches import NEW_BODY_BYTES_MAX
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.rpc.field_masks import refuse_unknown_fields
from node.base.work.pace import paced
from node.delivery.dead_letters.redrive_destinations import QUEUE_DELETED
from node.delivery.dead_letters.selection import (
    SELECTED_RECORDS_MAX,
    encode_arguments,
    is_move,
    names_records,
)
from node.delivery.dead_letters.targets import TargetFinder, senders_in
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.former_queues import is_remnant
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.read_only import require_writable
from node.store.metadata.survey import is_surveyed, surveyed_topics
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from quorumq.v1 import admin_pb2 as pb

REDRIVE_BYTES_MAX = 16_384  # of a request: the catalog keeps it for a day
SOURCES_BYTES_MAX = 12_000  # The operation stores their names.
_SEARCH_TIMEOUT_S = 5.0


@dataclass(eq=False, repr=False)
class AdminRedrives:
    """Serves Redrive for a caller that is authorized already."""

    router: PartitionRouter
    access: CatalogAccess
    removals: RemovalCounter
    operations: AdminOperations

    async def start(
        self, request: pb.RedriveRequest, call: Call, authorship: bytes
    ) -> pb.RedriveResponse:
        """Raises RequestRefused, also if the named source is gone, unless the request discards."""
        deadline = Deadline.of(call)
        # A filter that this node does not know would widen the redrive.
        refuse_unknown_fields(request, "request")
        if request.HasField("selection"):
            topic = await self._selected_topic(request, deadline)
        else:
            topic = await self.access.topic(request.dead_letter_topic, None, deadline)
        require_writable(self.access.catalog, topic.number)
        _check_record_options(request)
        _refuse_ambiguous_destination(self.access.catalog, topic, request.destination_topic, call)
        if request.kept_by:
            if request.subscription:
                raise bad_request("kept_by", "cannot be combined with subscription")
            await require_kept_letters(self.access, topic, request.kept_by, deadline)
            keeper = self.access.catalog.subscription_by_name(topic.number, request.kept_by)
            if is_remnant(keeper) and not (request.discard or request.destination_topic):
                raise RequestRefused.from_error(QUEUE_DELETED.error)
        resolved = pb.RedriveRequest()  # the request with full names, as the operation stores it
        resolved.CopyFrom(request)
        resolved.dead_letter_topic = topic.name
        if counted_ends(request.consent, topic.topic_id) is not None:
            shown = parsed(request.consent).resources[topic.topic_id]
            if not (shown.messages or shown.is_incomplete):
                raise RequestRefused("RECORD_NOT_FOUND", "the preview has found no record")
            if not shown.is_incomplete:
                resolved.max_records = min(shown.messages, request.max_records or shown.messages)
        if request.source_topic:
            resolved.source_topic = full_name(request.source_topic)
        elif request.source_subscription:
            raise bad_request("source_topic", "is required with source_subscription")
        # A redrive that does not write to the source needs no right on it, and must not reveal
        # whether it exists.
        is_hidden = not call.may_list(resolved.source_topic, request.source_subscription or None)
        if not (request.discard or is_hidden):
            await self._require_source(request, deadline)
        steps_total = await self._prepare_move(topic, resolved, call)
        size = resolved.ByteSize() - len(resolved.value)
        if size > REDRIVE_BYTES_MAX:
            text = f"has {size} bytes with all filters, {REDRIVE_BYTES_MAX} are allowed"
            raise bad_request("key", text)
        start = c.StartOperation(
            kind=OperationKind.REDRIVE,
            owner=topic.number,
            arguments=encode_arguments(resolved) + authorship,
            steps_total=steps_total,
        )
        return pb.RedriveResponse(operation=await self.operations.start(start, deadline))

    async def count(self, dry_run: pb.RedriveRequest, call: Call, authorship: bytes) -> int | None:
        """Returns the result of a dry run, or None if it has none in half of the call's time."""
        within = Deadline.of(call).half()
        operation_id = (await self.start(dry_run, call, authorship)).operation.operation_id
        catalog = self.access.catalog

        def ended() -> Operation | None:
            row = catalog.operation(operation_id)
            return row if row and row.state != OperationState.RUNNING else None

        await poll_until(lambda: ended() is not None, RETRY_S, within)
        if (operation := ended()) is None:
            cancel = pb.CancelOperationRequest(operation_id=operation_id)
            await self.operations.cancel_operation(cancel, call)
            return None
        # It also fails if some records cannot be moved, and has then counted the others.
        return None if operation.state == OperationState.CANCELLED else operation.steps_done

    async def _require_source(self, request: pb.RedriveRequest, deadline: Deadline) -> None:
        """Raises RequestRefused if the request names a source that does not exist."""
        if request.source_subscription:
            subscription_id = request.source_subscription_id or None
            await self.access.subscription(
                request.source_topic, request.source_subscription, subscription_id, deadline
            )
        elif request.source_topic:
            await self.access.topic(request.source_topic, None, deadline)

    async def _selected_topic(self, request: pb.RedriveRequest, deadline: Deadline) -> Topic:
        """Validates a selection and returns its dead-letter topic."""
        selection = request.selection
        refuse_unknown_fields(selection, "selection")
        if request.dead_letter_topic:
            raise bad_request("dead_letter_topic", "must be empty: name the topic in the selection")
        if not selection.records and not selection.HasField("reason"):
            raise bad_request("selection", "needs records or a reason")
        check_within("selection.records", len(selection.records), 0, SELECTED_RECORDS_MAX)
        topic = await self.access.topic(selection.dead_letter_topic, None, deadline)
        for record in selection.records:
            self.router.group_id(topic, record.partition)  # raises if there is no such partition
            check_within("selection.records.offset", record.offset, 0, OFFSET_MAX)
        return topic

    async def _prepare_move(self, topic: Topic, wanted: pb.RedriveRequest, call: Call) -> int:
        """Completes the names in `wanted`, and returns how many records it is expected to move, or
        0 if that is not known. Raises RequestRefused."""
        deadline = Deadline.of(call)
        if bool(wanted.destination_topic) != bool(wanted.destination_subscription):
            raise bad_request("destination_topic", "and destination_subscription go together")
        if not is_move(wanted):
            return 0
        wanted.allowed_topics[:] = map(full_name, list(wanted.allowed_topics))
        if wanted.destination_topic:
            wanted.destination_topic = full_name(wanted.destination_topic)
            if wanted.discard:
                raise bad_request("destination_topic", "cannot be combined with discard")
            if wanted.destination_topic == topic.name:
                _check_own_topic(wanted)
            target = await self._queue(
                wanted.destination_topic, wanted.destination_subscription, deadline
            )
            require_writable(self.access.catalog, target.topic)
        if not wanted.subscription:
            return 0
        queue = await self._queue(topic.name, wanted.subscription, deadline)
        if not wanted.moves_backlog:  # The repeat of a move gets the operation that is running.
            self._refuse_concurrent_redrive(topic)
        if wanted.moves_backlog and (wanted.filter or names_records(wanted)):
            return len(wanted.selection.records)
        part = Part(part_of_topic(topic.name, queue.name), Records.UNSETTLED)
        count = (await self.removals.count(Kind.MOVES, part, call)).impact.deleted_messages
        return min(count, wanted.max_records or count)

    def _refuse_concurrent_redrive(self, topic: Topic) -> None:
        for running in self.access.catalog.running_operations():
            if running.kind == OperationKind.REDRIVE and running.owner == topic.number:
                text = f"{running.operation_id} is moving records of {topic.name}"
                raise RequestRefused("OPERATION_CONFLICT", f"{text}: wait for it, or cancel it")

    async def _queue(self, topic: str, name: str, deadline: Deadline) -> Subscription:
        _, row = await self.access.subscription(topic, name, None, deadline)
        if row.kind is not SubscriptionKind.QUEUE:
            text = (
                f"{name} of {topic} is of kind STREAM, not QUEUE, so its records cannot be moved or"
                " replaced, and it receives none. `quorumq record cancel` skips a record"
            )
            raise bad_request("subscription", text)
        return row


def _check_record_options(request: pb.RedriveRequest) -> None:
    """Validates the filter, a new body and a move of a backlog. Raises RequestRefused."""
    if request.filter:
        try:
            search_filter(request.filter)
        except FilterError as error:
            raise bad_request("filter", f"is not valid: {error}") from error
    if "" in request.dedup_ids:
        raise bad_request("dedup_ids", "has an empty id")
    if request.moves_backlog and not (request.subscription and request.destination_topic):
        raise bad_request("moves_backlog", "needs a subscription and a destination")
    if not request.HasField("value"):
        return
    if request.discard or len(request.selection.records) != 1:
        raise bad_request("value", "replaces the body of one record, which the selection names")
    if (size := len(request.value)) > NEW_BODY_BYTES_MAX:
        raise bad_request("value", f"has {size} bytes, {NEW_BODY_BYTES_MAX} are allowed")


def _refuse_ambiguous_destination(
    catalog: TopicCatalog, source: Topic, name: str, call: Call
) -> None:
    """A name without a namespace is in `default`, but the caller may mean the source's neighbour.
    Raises RequestRefused."""
    namespace, _, _ = source.name.partition("/")
    neighbour = f"{namespace}/{name}"
    if namespace != "default" and catalog.topic_by_name(neighbour) and call.may_list(neighbour):
        literal = full_name(name)
        if catalog.topic_by_name(literal) and call.may_list(literal):
            text = f"is ambiguous: write {neighbour} or {literal}"
        else:
            text = f"needs its namespace: write {neighbour}"
        raise bad_request("destination_topic", text)


def _check_own_topic(wanted: pb.RedriveRequest) -> None:
    """Lets only a corrected message stay in its topic, and then in its queue. Another subscription
    has its own copy already. Raises RequestRefused."""
    if not wanted.moves_backlog:
        raise bad_request("destination_topic", "is the dead-letter topic itself")
    if not wanted.HasField("value") or wanted.destination_subscription != wanted.subscription:
        raise bad_request("destination_topic", "is the topic that has these messages already")


async def sources_of(
    catalog: TopicCatalog, summaries: DeadLetterSummaries, dead_letter_topic: str, call: Call
) -> list[str]:
    """Returns the topics whose dead letters can reach this one. All names are full.

    If there are too many topics to search or to return, it returns those that the oldest dead
    letters have come from. Raises RequestRefused.
    """
    finder = TargetFinder(catalog)

    def is_source(topic: Topic | None) -> bool:
        rows = senders_in(catalog, topic) if topic else []
        return any(dead_letter_topic in finder.targets_of(row) for row in rows)

    if is_surveyed(catalog):  # The cluster has few enough topics to visit them all.
        topics = paced(await surveyed_topics(catalog))
        names = [topic.name async for topic in topics if is_source(topic)]
        if sum(map(_stored_bytes, names)) <= SOURCES_BYTES_MAX:
            return names
    # Otherwise, the dead letters themselves name the candidates.
    sources = dict[str, None]()  # an ordered set
    bytes_left = SOURCES_BYTES_MAX
    request = pb.SummarizeDeadLettersRequest(dead_letter_topic=dead_letter_topic)
    within = Deadline(min(_SEARCH_TIMEOUT_S, Deadline.of(call).left_s() / 4))
    while True:
        page = await summaries.summarize(request, call)
        async for name in paced([one.source_topic for one in page.groups]):
            is_new = name not in sources and is_source(catalog.topic_by_name(name))
            if is_new:
                bytes_left -= _stored_bytes(name)
                if bytes_left >= 0:
                    sources[name] = None
        if bytes_left < 0 or not page.next_page_token or not within.left_s():
            return list(sources) or [dead_letter_topic]  # An empty list would allow any topic.
        request.page_token = page.next_page_token


def _stored_bytes(name: str) -> int:
    return len(name) + 3  # with protobuf's tag and length
