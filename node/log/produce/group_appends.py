"""Appends the copies of a fan-out to many topics of one shared Raft group, with one log entry.

`host` is the replica of that group. The entry also stores a *receipt*, from which a repeated
request is answered. An idle instance is *parked*: it is only on disk. A copy is appended to it
there if possible, and otherwise the instance is loaded first.

A request handles only what succeeds. Its response lists the other copies without a reason, and the
sender offers those to their topics one by one. Refusals, divided batches and the dead letters of
full queues therefore have a single implementation, that of the send queue.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import cast

from cluster.api import NotLeader, Throttled
from cluster.tasks import shielded
from node.base.records.ingest import BatchRefused, ingest_steps
from node.base.records.timestamps import APPEND_TIMED, mark_batch
from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request, of_reply
from node.base.work.pace import in_turns, paced
from node.log.produce.batch import ProducedBatch
from node.log.produce.send_context import SendContext
from node.partition.commands import (
    Append,
    Appended,
    AppendedInPart,
    CommandRefused,
    DeadLetterOrigin,
    ProducerSequence,
    SequenceRules,
)
from node.partition.mqtt_session import CONNECTED
from node.partition.offset_bits import bytes_of
from node.store.metadata.partition_router import LeaderNotReady
from node.store.metadata.shared.model import instance_id
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.store.replica.copy_receipts import earlier_answer
from node.store.replica.instance_group import InstanceGroup, propose_commands
from node.store.replica.local import LocalReplica
from node.store.replica.shared_entries import InstanceCommand
from node.store.replica.shared_store import SharedStore
from node.v1 import command_pb2
from node.v1 import shared_pb2 as pb

# Every replica applies a request in one turn of its event loop.
COPIES_MAX = 128
# This limits the batches besides the largest.
COPIED_BYTES_MAX = 4 << 20
_LOADS_PER_STEP = 8
_CACHED_BYTES_MAX = 64 << 10  # of the latest valid batch
_fields_of = attrgetter(*Append.__match_args__)  # `replace` copies several times more slowly.

_Reply = Appended | AppendedInPart | CommandRefused


@dataclass(slots=True)
class _Copy:
    """A validated batch for one topic. It is left out of the entry unless it gets a `command`."""

    request_index: int
    number: int  # of the topic
    group_id: int
    append: Append
    command: InstanceCommand | None = None
    is_awaited: bool = False  # A consumer is waiting for it.


class GroupAppender:
    """Sends AppendCopiesRequests to the leaders of shared groups, and serves them there."""

    def __init__(self, node: SendContext) -> None:
        self._node = node
        self._router = node.router
        self._catalog = node.router.catalog
        # The group, term and producer id of each request whose entry is not yet applied or lost.
        self._serving: set[tuple[int, int, int]] = set()
        # The last validated batch, by bytes and topic settings. A fan-out sends it to each group.
        self._last_validated: dict[tuple[bytes, bytes], Append] = {}
        self._operation = node.router.offer("shared.append_copies", self._serve, changes=True)

    async def append(
        self, host_id: int, request: pb.AppendCopiesRequest, deadline: Deadline
    ) -> pb.AppendCopiesResponse:
        """Sends a request to the leader. After RequestRefused, use another producer id."""
        return await self._router.ask(host_id, self._operation, request, deadline, keeps_doubt=True)

    async def _serve(
        self, host: LocalReplica, request: pb.AppendCopiesRequest
    ) -> pb.AppendCopiesResponse:
        """Stores the copies unless the request is a repeat, and answers from the receipt."""
        _check_request(host, request)
        # An attempt in flight is stored even if its producer has expired, so refuse nothing yet.
        if (host.group_id, host.store.leader_term, request.producer_id) in self._serving:
            raise LeaderNotReady("an earlier attempt is in flight")
        answer = earlier_answer(host.store.machine, request.producer_id, request.sequence)
        awaited: list[int] = []
        if answer is None:
            try:
                awaited = await self._store_once(host, request)
            except Throttled as error:
                raise LeaderNotReady(str(error)) from error
            answer = earlier_answer(host.store.machine, request.producer_id, request.sequence)
        else:
            await host.group.read_index()  # A deposed leader would not know the latest request.
        if isinstance(answer, CommandRefused):
            raise of_reply(answer)
        assert answer is not None, "an applied request has left no receipt"
        return pb.AppendCopiesResponse(unstored=answer, awaited_numbers=awaited)

    async def _store_once(self, host: LocalReplica, request: pb.AppendCopiesRequest) -> list[int]:
        """Keeps repeats out until the entry is applied or lost, even if the caller leaves. Returns
        the topics whose consumers were waiting."""
        term = host.store.leader_term
        key = host.group_id, term, request.producer_id
        self._serving.add(key)
        begun_at = asyncio.get_running_loop().time()
        try:
            copies = await self._valid_copies(host, request)
            await self._prepare(host, term, copies)
            copies = [copy for copy in copies if copy.command is not None]
            proposal = _propose(host, request, copies)
        except BaseException:
            self._serving.remove(key)
            raise

        def ended(_: object) -> None:
            self._serving.remove(key)
            if proposal.exception() is not None:
                return
            replies = cast(list[_Reply], proposal.result())
            refused = list(map(type, replies)).count(CommandRefused)
            self._node.counters.grouped_copies += len(replies) - refused
            if not request.HasField("origin"):
                self._count(copies, replies, begun_at)

        proposal.add_done_callback(ended)
        await shielded(proposal)
        return [copy.number for copy in copies if copy.is_awaited]

    async def _valid_copies(
        self, host: LocalReplica, request: pb.AppendCopiesRequest
    ) -> list[_Copy]:
        """Validates each batch once for all topics with the same settings."""
        checked: dict[tuple[int, bytes], Append | None] = {}  # by batch index and topic settings
        check = (
            partial(_check_letters, request.origin) if request.HasField("origin") else self._check
        )
        batches = request.batches[:]  # Each access to the request would copy a batch.
        copies = []
        targets = enumerate(zip(request.numbers, request.batch_places, strict=True))
        async for request_index, (number, batch_index) in paced(targets):
            topic = self._catalog.topic(number)
            group_id = instance_id(number, host.partition)
            if topic is None or topic.group_ids[0] != group_id:
                continue
            key = batch_index, topic.settings
            if key not in checked:
                checked[key] = await check(topic, batches[batch_index])
            if (append := checked[key]) is not None:
                own_append = Append(*_fields_of(append))  # Each topic sets its stamp and leases.
                copies.append(_Copy(request_index, number, group_id, own_append))
        return _in_transaction(request, copies) if request.transaction else copies

    async def _check(self, topic: Topic, data: bytes) -> Append | None:
        """Returns None unless the batch is valid, and fits into one command."""
        is_small = len(data) <= _CACHED_BYTES_MAX
        cached = self._last_validated.get((data, topic.settings)) if is_small else None
        if cached is not None:
            return cached
        batch = ProducedBatch(
            topic=topic,
            partition=0,
            group_id=topic.group_ids[0],
            batch=data,
            size=len(data),
            answer=lambda _response: None,
            finished=lambda: None,
            begun_at=0.0,
        )
        try:
            if not batch.check_at_once():
                await in_turns(batch.check())
        except BatchRefused:
            return None
        if batch.append is None or not all(batch.append.dedup_ids):
            return None  # Storing a part of it would make the sender repeat the others.
        if is_small:
            self._last_validated = {(data, topic.settings): batch.append}
        return batch.append

    async def _prepare(self, host: LocalReplica, term: int, copies: list[_Copy]) -> None:
        """Builds the commands, which are valid only until the event loop runs again."""
        shared = cast(SharedStore, host.store)
        parking = shared.leadership.parking
        if parking and any(copy.number in parking for copy in copies):
            await shared.log_parking()  # Steady copies would otherwise load them again and again.
        to_load = self._prepare_parked(host, term, copies)
        unloaded = [copy for copy in to_load if copy.number not in shared.cache.held]
        if len(unloaded) > _LOADS_PER_STEP:
            # Loading this many yields to the event loop, so the commands must be built again.
            async for copy in paced(unloaded):
                self._load(shared, copy)
            to_load = self._prepare_parked(host, term, copies)
        for copy in to_load:
            if (local := self._load(shared, copy)) is not None:
                copy.command = self._admit(local, copy.append)
                copy.is_awaited = bool(copy.append.grants) or _is_connected_session(local)

    def _prepare_parked(self, host: LocalReplica, term: int, copies: list[_Copy]) -> list[_Copy]:
        """Builds the commands of the instances that stay parked, and returns the other copies that
        can be stored."""
        shared = cast(SharedStore, host.store)
        if shared.leader_term != term or not host.group.is_leader:
            raise NotLeader("leadership was lost meanwhile")
        self._router.refuse_if_full(host, disk_full=self._node.disk.full)
        if self._node.engine.pressure >= 1.0:
            raise LeaderNotReady("the leader's disk is busy")
        to_load = []
        for copy in copies:
            copy.command = None
            topic = self._catalog.topic(copy.number)
            if topic is None or not topic.is_shared:
                continue
            if copy.append.origin is None and self._node.memory_gate.is_closed:
                continue
            if copy.append.origin is not None and not self._takes_letters(host, copy):
                continue
            if self._is_large_on_short_disk(host, copy):
                continue
            if shared.leadership.is_parked(copy.number):
                copy.command = self._node.parked.prepare(host, topic, copy.append)
            if copy.command is None and not self._catalog.is_passive(copy.number):
                to_load.append(copy)
        return to_load

    def _is_large_on_short_disk(self, host: LocalReplica, copy: _Copy) -> bool:
        """Returns whether the copy has to be sent by itself, so that it can be refused."""
        if not self._router.is_short_of_space:
            return False
        if (local := self._router.led_here(copy.group_id, loads=False)) is not None:
            return any(self._router.stopped_backlogs(local, is_early=False))
        return self._router.may_stop_parked(host, copy.number)

    def _takes_letters(self, host: LocalReplica, copy: _Copy) -> bool:
        """Returns whether dead letters may be stored this way. They may not while a backup holds
        them back, or while a standby has to learn of their sender."""
        local = self._router.led_here(copy.group_id, loads=False) or host
        is_held = local.backup_hold.is_active or host.backup_hold.is_active
        return not is_held and not self._catalog.is_mirrored

    def _load(self, shared: SharedStore, copy: _Copy) -> LocalReplica | None:
        """Returns the loaded instance. A copy counts as use of it, which delays its parking, only
        if the copy cannot be stored while the instance is parked."""
        if copy.number in shared.cache.held:
            return self._router.led_here(copy.group_id, loads=False)
        is_parked = shared.leadership.is_parked(copy.number)
        return self._router.instances.get(copy.group_id, is_brief=not is_parked)

    def _admit(self, local: LocalReplica, append: Append) -> InstanceCommand | None:
        """Asks the queues of a loaded instance for room, and for leases."""
        assert isinstance(local.group, InstanceGroup)
        append.stamp = local.store.stamp()
        if local.group.is_flooded or not self._node.has_room(local, append):
            return None
        if local.store.granters:
            append.grants = local.store.granters.grants(append)
        return InstanceCommand(local.topic, append, codec.encode_append(append, omits_batch=True))

    def _count(self, copies: list[_Copy], replies: list[_Reply], begun_at: float) -> None:
        """Updates the produce metrics."""
        counters = self._node.counters
        counters.produce_requests += 1
        counters.produce_seconds.observe(asyncio.get_running_loop().time() - begun_at)
        for copy, reply in zip(copies, replies, strict=True):
            records = copy.append.record_count
            parts = reply.parts if isinstance(reply, AppendedInPart) else [(records, reply)]
            for count, answer in parts:
                if not isinstance(answer, Appended):
                    continue
                if answer.duplicate:
                    counters.dedup_id_hits += count
                else:
                    counters.produce_records += count
                    counters.produce_bytes += len(copy.append.batch) * count // records


async def _check_letters(
    origin: command_pb2.DeadLetterOrigin, topic: Topic, data: bytes
) -> Append | None:
    """Validates dead letters, which have headers of the broker and are deduplicated by origin."""
    settings = settings_of(topic)
    limits = replace(settings.limits, checks_headers=False)
    try:
        append, _ = await in_turns(ingest_steps(data, limits, has_producer=False))
    except BatchRefused:
        return None
    if settings.uses_append_time:
        mark_batch(append, APPEND_TIMED)
    bits = codec.bits_of(origin.bits)
    append.origin = DeadLetterOrigin(
        origin.topic_id, origin.partition, origin.subscription_id, origin.number, bits
    )
    return append


def _in_transaction(request: pb.AppendCopiesRequest, copies: list[_Copy]) -> list[_Copy]:
    """Adds the copies to the request's transaction, which refuses those with dedup ids."""
    transaction = codec.decode_transaction(request.transaction)
    rules = SequenceRules.BATCH_NUMBERS
    producer = ProducerSequence(transaction.producer_id, 1, request.batch_number, rules)
    for copy in copies:
        copy.append.transaction = transaction
        copy.append.producer = producer
    return [copy for copy in copies if not (copy.append.dedup_id or copy.append.dedup_ids)]


def _is_connected_session(local: LocalReplica) -> bool:
    session = local.store.machine.mqtt
    return session.is_used and session.state.phase == CONNECTED


def _propose(
    host: LocalReplica, request: pb.AppendCopiesRequest, copies: list[_Copy]
) -> asyncio.Future[object]:
    omitted = (1 << len(request.numbers)) - 1  # a bit for each copy that the entry lacks
    for copy in copies:
        omitted ^= 1 << copy.request_index
    stamp = host.store.stamp()
    receipt = pb.CopiesReceipt(
        producer_id=request.producer_id,
        sequence=request.sequence,
        omitted=bytes_of(omitted),
        log_time_ms=stamp.log_time_ms,
        wall_time_ms=stamp.wall_time_ms,
    )
    commands = [copy.command for copy in copies if copy.command is not None]
    return propose_commands(host.raft, host.store, commands, receipt)


def _check_request(host: LocalReplica, request: pb.AppendCopiesRequest) -> None:
    count = len(request.numbers)
    sizes = [len(batch) for batch in request.batches]
    if not isinstance(host.store, SharedStore):
        raise bad_request("group_id", "is not that of a shared group")
    if not 0 < count <= COPIES_MAX or len(set(request.numbers)) < count:
        raise bad_request("numbers", f"must name 1 to {COPIES_MAX} different topics")
    if len(request.batch_places) != count or max(request.batch_places) >= len(sizes):
        raise bad_request("batch_places", "must name a batch for each topic")
    if sum(sizes) - max(sizes) > COPIED_BYTES_MAX:
        raise bad_request("batches", f"those besides the largest exceed {COPIED_BYTES_MAX} bytes")
