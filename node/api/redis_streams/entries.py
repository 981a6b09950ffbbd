"""Admits the calls that add, read and remove the entries of Redis streams.

A stream is one partition of a topic, and an entry is a record with a Redis id. To admit a call is
to authenticate it and check its rights and quotas. That is too costly for every XADD, so a
connection keeps an `EntryWriter` for each stream. A stream's deadline is the time set by EXPIRE.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Concatenate, NamedTuple

from node.api.access.admission import AS_REFUSALS, REVIEW_EVERY_S, Admission
from node.api.access.reply_topics import may_name_reply
from node.api.access.rules import PRODUCE, READ_TOPIC, AccessRule
from node.api.access.ticket import Ticket
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.api.consent.effects import NO_EFFECT, removal_from
from node.api.context import RequestContext
from node.api.redis_streams.arrivals import TopicArrivals
from node.api.redis_streams.keys import key_of_stream
from node.api.redis_streams.removal import authorize_removal, remove, report_deletions, report_trim
from node.api.transactions.calls import TransactionApi
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.log.redis_streams.batch import EntryBatch, added_of, deleted_at_once
from node.log.redis_streams.batch import IdOrFailure as IdOrFailure
from node.log.redis_streams.batch import NewEntry as NewEntry
from node.log.redis_streams.batch import TrimRule as TrimRule
from node.log.redis_streams.pages import UNRESERVED_BYTES_MAX as UNRESERVED_BYTES_MAX
from node.log.redis_streams.pages import UNRESERVED_PAGE_BYTES_MAX as UNRESERVED_PAGE_BYTES_MAX
from node.log.redis_streams.pages import ReplyRoom as ReplyRoom
from node.log.redis_streams.pages import page_ids as page_ids
from node.log.redis_streams.service import Outcomes as Outcomes
from node.log.redis_streams.service import RedisStreamService, Reporter
from node.messaging.transactions.work import PlannedBatch
from node.partition.commands import TransactionRef
from node.partition.redis_streams.expiry import EXPIRED as EXPIRED
from node.partition.redis_streams.expiry import Condition as Condition
from node.partition.redis_streams.idempotence import DIGEST_BYTES as DIGEST_BYTES
from node.partition.redis_streams.ids import BLOCK_OFFSETS as BLOCK_OFFSETS
from node.partition.redis_streams.ids import ID_MAX as ID_MAX
from node.partition.redis_streams.ids import SEQUENCE_MAX as SEQUENCE_MAX
from node.partition.redis_streams.ids import AddOutcome as AddOutcome
from node.partition.redis_streams.ids import DeleteOutcome as DeleteOutcome
from node.partition.redis_streams.ids import IdMode as IdMode
from node.partition.redis_streams.ids import RefPolicy as RefPolicy
from node.partition.redis_streams.ids import pack_id as pack_id
from node.partition.redis_streams.ids import unpack_id as unpack_id
from node.store.metadata.partition_router import PartitionRouter, require_topic
from node.store.metadata.protection import records_protection
from node.store.metadata.topics.model import SubscriptionKind, Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.v1 import entries_pb2 as pb
from node.v1 import wire_pb2 as wire
from quorumq.v1.messaging_pb2 import AckRequest
from quorumq.v1.records_pb2 import Record

type _StreamCall[**P, T] = Callable[Concatenate["StreamEntriesApi", str, P], Awaitable[T]]

_DESCRIBE = AccessRule(Action.DESCRIBE)
_DELETE = AccessRule(Action.DELETE)
_QUALIFY = AccessRule(None)
_CONFIGURE = (AccessRule(Action.PRODUCE), READ_TOPIC)
_CHOSEN_IDS = (IdMode.EXPLICIT, IdMode.NEXT_SEQUENCE)


class EntryWriter:
    """Adds entries to one stream for one caller, without admitting each of them anew.

    It becomes invalid when credentials are due for review, or when the catalog changes. Changes of
    other shared topics do not count. A batch of plain XADDs is queued as a whole.
    """

    def __init__(
        self,
        service: RedisStreamService,
        admission: Admission,
        topic: Topic,
        group_id: int,
        context: RequestContext,
        *,
        may_trim: bool,
    ) -> None:
        self.topic = topic
        self.group_id = group_id
        self.limits = settings_of(topic).limits
        self.takes_batches = not self.limits.requires_keys
        self._service = service
        self._catalog = admission.catalog
        self._quotas = admission.quotas
        self._context = context
        self._may_trim = may_trim
        self._is_protected = records_protection(admission.catalog, topic) is not None
        self._may_choose_ids = may_trim or key_of_stream(topic) is not None
        self.record_bytes_max = min(self.limits.record_bytes_max, self.limits.batch_bytes_max)
        self._catalog_version = admission.catalog.version
        self._edits = admission.catalog.edits
        self._now = asyncio.get_running_loop().time
        self._valid_until = self._now() + REVIEW_EVERY_S

    @property
    def is_deleted(self) -> bool:
        topic = self._catalog.topic(self.topic.number)
        return topic is None or topic.name != self.topic.name

    def offer[T](self, entry: NewEntry, report: Reporter[T]) -> asyncio.Future[T] | None:
        """Queues an entry, or returns None if it needs `StreamEntriesApi.open_writer`."""
        if not self._accepts(len(entry.record)):
            return None
        if self._is_protected and entry.trim is not None:
            return None
        if self._context.authorizer is not None:
            needs_trim_right = entry.trim is not None and not self._may_trim
            needs_id_right = entry.mode in _CHOSEN_IDS and not self._may_choose_ids
            if needs_trim_right or needs_id_right or may_name_reply(entry.record):
                return None
        return self.queue(entry, report)

    def offer_batch[T](
        self, records: Sequence[bytes], report: Reporter[T]
    ) -> asyncio.Future[T] | None:
        """Queues entries with automatic ids and no trim. If it returns None, they have to be
        offered singly, and `takes_batches` advises against preparing further batches in vain."""
        size = sum(map(len, records))
        if not self._accepts(size) or (
            self._context.authorizer is not None and any(map(may_name_reply, records))
        ):
            self.takes_batches = False
            return None
        self.count(len(records), size)
        return self._service.add_plain(self.group_id, self.topic.name, self.limits, records, report)

    def queue[T](self, entry: NewEntry, report: Reporter[T]) -> asyncio.Future[T]:
        self.count(1, len(entry.record))
        return self._service.add(self.group_id, self.topic.name, self.limits, entry, report)

    def count(self, entries: int, size: int) -> None:
        context = self._context
        context.client.published += entries
        if context.authorizer is not None:
            self._quotas.charge(context.principal, Traffic.PRODUCE, size)

    def _accepts(self, size: int) -> bool:
        """Returns whether this writer is still valid, and may queue so many bytes at once."""
        context = self._context
        return (
            (self._catalog.version == self._catalog_version or self._revalidate())
            and self._now() <= self._valid_until
            and self._service.has_room
            and size <= self.record_bytes_max
            and not self.limits.requires_keys
            and (
                context.authorizer is None
                or not self._quotas.wait_s(context.principal, Traffic.PRODUCE)
            )
        )

    def _revalidate(self) -> bool:
        """Adopts the catalog's new version, or returns False if its changes affect this writer."""
        catalog = self._catalog
        if catalog.edits != self._edits or catalog.topic(self.topic.number) is not self.topic:
            return False
        self._catalog_version = catalog.version
        return True


class AdmittedEntries(NamedTuple):
    writer: EntryWriter
    entries: Sequence[NewEntry]


class AdmittedExpiry(NamedTuple):
    """Changes the deadline of a topic. `outcomes` receives for each rule whether it has held."""

    topic: Topic
    rules: Sequence[pb.ExpiryRule]
    outcomes: list[int]


def _retried_in_successor[**P, T](method: _StreamCall[P, T]) -> _StreamCall[P, T]:
    """Repeats a call whose stream has expired or was renamed, as another may have its name now."""

    async def call(api: StreamEntriesApi, name: str, /, *args: P.args, **kwargs: P.kwargs) -> T:
        known = api._router.catalog.topic_by_name(name)
        try:
            return await method(api, name, *args, **kwargs)
        except RequestRefused as refused:
            if known is None or refused.reason != "TOPIC_NOT_FOUND":
                raise
        return await method(api, name, *args, **kwargs)

    return call


@dataclass(eq=False, repr=False)
class StreamEntriesApi:
    """Serves the commands on entries. The methods take a stream as its topic and partition, and
    raise RequestRefused."""

    _service: RedisStreamService
    _router: PartitionRouter
    _admission: Admission
    _usage: NamespaceUsage

    def __post_init__(self) -> None:
        self.watching = TopicArrivals(self._router).watching
        self.await_removals = self._service.await_removals

    async def open_writer(
        self,
        topic: str,
        partition: int,
        drafts: Sequence[NewEntry],
        complete: Callable[[int], Awaitable[Sequence[NewEntry]]],
        context: RequestContext,
        *,
        creates: bool = False,
    ) -> AdmittedEntries:
        """Admits entries, and waits until the caller's quota and the node have room. The caller
        may then `queue` them. `complete` gives the drafts their records, whose form depends on the
        largest size that the topic allows. If the caller `creates` a missing topic next, this node
        need not make sure that it is missing."""
        with AS_REFUSALS, await self._admission.admit("Produce", context) as ticket:
            may_trim = any(entry.trim is not None for entry in drafts)
            if may_trim:  # A refused XADD must not create its stream.
                await authorize_removal(self._admission, ticket, topic)
            found, group_id = await self._find(ticket, topic, partition, (PRODUCE,), creates)
            # A chosen id moves the last id as XSETID does, and the highest one ends all appends.
            if key_of_stream(found) is None and any(one.mode in _CHOSEN_IDS for one in drafts):
                may_trim = True
            if may_trim:
                await authorize_removal(self._admission, ticket, topic, found)
            if any(entry.trim is not None for entry in drafts):
                await self._admission.gate.require_unprotected(removal_from(found.name), context)
            self._usage.check(found.name)
            writer = EntryWriter(
                self._service, self._admission, found, group_id, context, may_trim=may_trim
            )
            entries = await complete(writer.record_bytes_max)
            async for entry in paced(entries):
                _check_record(entry.record, writer)
                if context.authorizer is not None and may_name_reply(entry.record):
                    batch = batch_of([entry.record])
                    await self._admission.authorize_replies(ticket, found.name, batch)
            if wait_s := self._admission.quotas.wait_s(context.principal, Traffic.PRODUCE):
                await ticket.sleep(wait_s)
            await self._service.wait_for_room(Deadline.of(context))
            return AdmittedEntries(writer, entries)

    async def add_atomically(
        self,
        additions: Sequence[AdmittedEntries],
        acks: Sequence[AckRequest],
        transactions: TransactionApi,
        context: RequestContext,
        expiries: Sequence[AdmittedExpiry] = (),
    ) -> list[list[IdOrFailure]]:
        """Adds the entries that each writer has admitted, settles records and changes deadlines,
        all or nothing. Entries with unusable ids are left out. Returns each writer's outcomes."""
        with AS_REFUSALS:
            for writer, entries in additions:
                writer.count(len(entries), sum(len(entry.record) for entry in entries))
            single_change = None if acks else _as_one_change(additions, expiries)
            if single_change is not None:
                result = await self._service.change(*single_change, Deadline.of(context))
                for expiry in expiries:
                    expiry.outcomes[:] = result.expiry_outcomes
                return [list(added_of(result)) for _ in additions]
            outcomes: list[list[IdOrFailure]] = [[] for _ in additions]
            planned: list[PlannedBatch] = []
            for (writer, entries), added in zip(additions, outcomes, strict=True):
                for batch in _batches(writer, (entry._replace(trim=None) for entry in entries)):
                    if len(planned) > 1:
                        await asyncio.sleep(0)
                    planned.append(self._planned(writer, batch, added))
            planned += map(self._planned_expiry, expiries)
            await transactions.commit_planned(planned, acks, context)
            for (writer, entries), added in zip(additions, outcomes, strict=True):
                await self._trim_committed(writer, entries, added, context)
            return outcomes

    @_retried_in_successor
    async def change(
        self, topic: str, partition: int, change: pb.EntryChange, context: RequestContext
    ) -> pb.EntryResult:
        """Makes any change other than an addition."""
        deadline = Deadline.of(context)

        def send(found: Topic, group_id: int) -> Awaitable[pb.EntryResult]:
            request = pb.ChangeEntriesRequest(change=change, topic=found.name)
            return self._service.change(group_id, request, deadline)

        if change.WhichOneof("kind") in ("configure", "remember"):
            with AS_REFUSALS, await self._admission.admit("Produce", context) as ticket:
                return await send(*await self._find(ticket, topic, partition, _CONFIGURE))
        with AS_REFUSALS, await self._admission.admit("DeleteRecords", context) as ticket:
            await authorize_removal(self._admission, ticket, topic)
            found, group_id = await self._find(ticket, topic, partition, (_QUALIFY,))
            effect = NO_EFFECT if change.HasField("set_id") else removal_from(found.name)
            run = partial(send, found, group_id)
            result = await remove(self._admission, ticket, found, effect, run)
            if change.HasField("trim"):
                report_trim(self._admission, context, found, result.removed)
            else:
                report_deletions(self._admission, context, found, result.outcomes)
            return result

    def deleted_at_once(self, topic: str) -> int:
        """Returns how many ids one change of the topic, given by its full name, should delete."""
        catalog = self._router.catalog
        if (found := catalog.topic_by_name(topic)) is None:
            return deleted_at_once(0)
        return deleted_at_once(catalog.count_subscriptions(SubscriptionKind.QUEUE, found.number))

    @_retried_in_successor
    async def read(
        self, topic: str, partition: int, request: pb.ReadEntriesRequest, context: RequestContext
    ) -> pb.EntryPage:
        """Returns one page. It has every entry that was acknowledged before the call."""
        with AS_REFUSALS, await self._admission.admit("Read", context) as ticket:
            found, group_id = await self._find(ticket, topic, partition, (READ_TOPIC,))
            quotas = self._admission.quotas
            if wait_s := quotas.wait_s(context.principal, Traffic.CONSUME):
                await ticket.sleep(wait_s)
            deadline = Deadline.of(context, wait_ms=request.wait_ms)
            with context.client.poll(found.name):
                page = await ticket.guard(partial(self._service.read, group_id, request, deadline))
            context.client.delivered += len(page.records)
            if context.authorizer is not None:
                quotas.charge(context.principal, Traffic.CONSUME, page.ByteSize())
            return page

    @_retried_in_successor
    async def describe(
        self,
        topic: str,
        partition: int,
        context: RequestContext,
        *,
        entries_max: int = 0,
        with_length: bool = False,
    ) -> pb.EntriesDescription:
        """Returns only the ids and counters, unless entries or the length are asked for."""
        with AS_REFUSALS, await self._admission.admit("ListOffsets", context) as ticket:
            rule = READ_TOPIC if entries_max else _DESCRIBE
            _, group_id = await self._find(ticket, topic, partition, (rule,))
            request = pb.DescribeEntriesRequest(
                count_max=entries_max,
                page_bytes_max=UNRESERVED_PAGE_BYTES_MAX,
                omits_length=not with_length,
            )
            described = await self._service.describe(group_id, request, Deadline.of(context))
            if entries_max and context.authorizer is not None:
                size = described.ByteSize()
                self._admission.quotas.charge(context.principal, Traffic.CONSUME, size)
            return described

    async def find_expirable(self, topic: str, partition: int, context: RequestContext) -> Topic:
        """Returns a topic if the caller has the right to change its deadline."""
        with AS_REFUSALS, await self._admission.admit("DeleteTopic", context) as ticket:
            return (await self._find(ticket, topic, partition, (_DELETE,)))[0]

    async def deadline(self, topic: Topic, context: RequestContext) -> pb.StreamDeadline:
        """Takes a topic that the caller was allowed to find, and fails if it has expired."""
        if key_of_stream(topic) is None:
            return pb.StreamDeadline()

        with AS_REFUSALS:
            return await self._read_deadline(topic.name, Deadline.of(context))

    @_retried_in_successor
    async def _read_deadline(self, name: str, deadline: Deadline) -> pb.StreamDeadline:
        topic = await self._router.topic(name, None, deadline)
        return await self._service.deadline(topic.group_ids[0], deadline)

    async def _find(
        self,
        ticket: Ticket,
        name: str,
        partition: int,
        rules: Sequence[AccessRule],
        creates: bool = False,
    ) -> tuple[Topic, int]:
        request = wire.ProduceRequest(topic=name)
        deadline = Deadline.of(ticket.context)
        await self._admission.authorize(ticket, request, *rules)
        if creates and ticket.context.has(Permission(Action.CREATE, name)):
            topic = require_topic(self._router.catalog, name, None)
        else:
            topic = await self._router.topic(request.topic, None, deadline)
        topic = await self._router.with_partition(topic, partition, deadline)
        return topic, self._router.group_id(topic, partition)

    def _planned(
        self, writer: EntryWriter, batch: EntryBatch, added: list[IdOrFailure]
    ) -> PlannedBatch:
        """Returns a batch of a transaction, which appends its outcomes to `added` when written.

        An acknowledgement that is refused aborts the transaction. Chosen ids are not used until
        that is ruled out, because other entries could take higher ones before the retry."""
        request = batch.request()

        async def write(
            ref: TransactionRef, number: int, deadline: Deadline, commits: bool
        ) -> None:
            request.transaction = codec.encode_transaction(ref)
            request.batch_number = number
            request.commits = commits
            added.extend(added_of(await self._service.change(writer.group_id, request, deadline)))

        partition = writer.topic.group_ids.index(writer.group_id)
        has_chosen_ids = any(mode in request.change.add.modes for mode in _CHOSEN_IDS)
        return PlannedBatch(
            writer.topic,
            partition,
            request.batch,
            is_keyed=False,
            write=write,
            follows_inputs=has_chosen_ids,
        )

    def _planned_expiry(self, expiry: AdmittedExpiry) -> PlannedBatch:
        async def write(ref: TransactionRef, _: int, deadline: Deadline, commits: bool) -> None:
            within = pb.ExpiryTransaction(**asdict(ref), commits=commits)
            change = pb.EntryChange(set_expiry=within, expiry_rules=expiry.rules)
            request = pb.ChangeEntriesRequest(change=change, topic=expiry.topic.name)
            result = await self._service.change(expiry.topic.group_ids[0], request, deadline)
            expiry.outcomes[:] = result.expiry_outcomes

        return PlannedBatch(expiry.topic, 0, b"", is_keyed=False, write=write)

    async def _trim_committed(
        self,
        writer: EntryWriter,
        entries: Sequence[NewEntry],
        added: Sequence[IdOrFailure],
        context: RequestContext,
    ) -> None:
        """An abort could not undo a trim, so the last one follows the commit."""
        pairs = zip(entries, added, strict=True)
        rules = [one.trim for one, how in pairs if one.trim and not isinstance(how, AddOutcome)]
        if rules:
            request = pb.ChangeEntriesRequest(change=pb.EntryChange(trim=rules[-1].message()))
            with suppress(RequestRefused):  # The entries are stored, and the next trim makes up.
                await self._service.change(writer.group_id, request, Deadline.of(context))


def _as_one_change(
    additions: Sequence[AdmittedEntries], expiries: Sequence[AdmittedExpiry]
) -> tuple[int, pb.ChangeEntriesRequest] | None:
    """Returns a group and a request that does everything, or None if that takes a transaction."""
    groups = {one.writer.group_id for one in additions}
    groups.update(one.topic.group_ids[0] for one in expiries)
    if len(groups) != 1 or len(additions) > 1 or len(expiries) > 1:
        return None
    if not additions:
        change = pb.EntryChange(set_expiry=pb.ExpiryTransaction())
        request = pb.ChangeEntriesRequest(change=change, topic=expiries[0].topic.name)
    else:
        writer, entries = additions[0]
        batch = next(_batches(writer, entries))
        if len(batch) != len(entries):
            return None
        request = batch.request()
    for expiry in expiries:
        request.change.expiry_rules.extend(expiry.rules)
    return groups.pop(), request


def _batches(writer: EntryWriter, entries: Iterable[NewEntry]) -> Iterator[EntryBatch]:
    batch = EntryBatch(writer.limits, writer.topic.name)
    for entry in entries:
        if not batch.add(entry):
            yield batch
            batch = EntryBatch(writer.limits, writer.topic.name)
            batch.add(entry)
    yield batch


def _check_record(record: bytes, writer: EntryWriter) -> None:
    """Refuses a bad entry early. The leader would refuse its whole batch, which clients share."""
    allowed = writer.record_bytes_max
    if len(record) > allowed:
        text = f"the entry has {len(record)} bytes, and the topic allows {allowed}"
        raise RequestRefused("RECORD_TOO_LARGE", text)
    if writer.limits.requires_keys and not Record.FromString(record).HasField("key"):
        text = "the entry has no field 'key', which a compacted topic requires"
        raise RequestRefused("MALFORMED_BATCH", text)
