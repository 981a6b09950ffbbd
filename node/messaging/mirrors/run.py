"""Defines `SourceDriver`, which copies from one kind of broker, and the `MirrorRun` that it uses.

Every change of a mirror's settings or phase gives it a new revision. A *run* is the work for one
revision, and is cancelled by the next.

A driver stores its own *position*, opaque bytes, with the catalog rows that it copies, so that the
next run can continue there. `is_draining` means that a planned promotion is copying the rest, while
a *drain* (`config.drain`) is a mirror that removes the messages from its source.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Protocol, runtime_checkable

from google.protobuf.message import DecodeError

from cluster.api import RaftRefused, peer_method
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.tls.mirror_login import needs_tls, tls_context, uses_tls
from node.log.copying.capture_reader import Caller, CaptureReader
from node.log.placement.choice import default_factor, shared_creation, shared_factors
from node.messaging.mirrors.context import MirrorContext, MirrorWriter
from node.messaging.mirrors.progress import Progress, ProgressBoard
from node.partition.commands import Command
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.drained_queues import drain_position, drained_subscriptions
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import CopyRows, MirroredRow
from node.store.metadata.mirrors.model import COPYING_PHASES, MirrorPhase, StoredMirror
from node.store.metadata.mirrors.selection import keeps_deleted, selection_of
from node.store.metadata.topics.model import PARTITIONS_PER_TOPIC_MAX, Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.shared.move_space import claim_move_space
from node.v1 import mirror_feed_pb2 as own
from node.v1.backup_pb2 import BackupPlace
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact

KEEP_DELETED_MS = 86_400_000
_UNTIL_DELETED_MS = 1_000 * 365 * 86_400_000  # Every set-aside topic needs a time of expiry.
DRAINED_QUEUES_MAX = 10_000  # over the life of a mirror
NOTHING_MATCHES = "nothing at the source matches, so the mirror has no topic or queue to copy"
_ROWS_PER_COMMAND = 64
_BYTES_PER_COMMAND = 512 << 10
_PARTITIONS_PER_COMMAND = 256
_SPEND = peer_method("mirror.spend", own.SpendRequest, own.SpendResponse)
_ASK_TIMEOUT_S = 1.0


class RateLimits:
    """Keeps all nodes together within the rate limit of each mirror. The reachable node with the
    lowest id keeps the accounts, so that a single partition can use the whole rate."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._free_at: dict[tuple[int, int], float] = {}  # loop times, by mirror and rate
        context.cluster.calls.serve(_SPEND, self._book)

    async def spend(self, mirror: int, bytes_per_s: int, size: int) -> None:
        """Waits until the rate allows `size` more bytes. A rate of 0 means no limit."""
        if not bytes_per_s or not size:
            return
        context = self._context
        members = self._context.catalog.members()
        node_id = next(one.node_id for one in members if context.router.reaches(one.node_id))
        request = own.SpendRequest(mirror=mirror, size=size, bytes_per_s=bytes_per_s)
        response = await context.cluster.calls.try_ask(node_id, _SPEND, request, _ASK_TIMEOUT_S)
        response = response or await self._book(request)  # Without an answer, it counts locally.
        await asyncio.sleep(response.wait_s)

    async def _book(self, request: own.SpendRequest) -> own.SpendResponse:
        """Reserves the time that the bytes take at the rate, and returns the wait for its start."""
        now = asyncio.get_running_loop().time()
        key = (request.mirror, request.bytes_per_s)
        self._free_at = {known: at for known, at in self._free_at.items() if at > now}
        start = self._free_at.get(key, now)
        self._free_at[key] = start + request.size / request.bytes_per_s
        return own.SpendResponse(wait_s=start - now)


class SourceError(Exception):
    """The source is unreachable or has refused something. The message is shown to operators, so it
    must not contain a secret."""


class PromotionStuck(Exception):
    """A driver gives up a planned promotion because of this problem."""


class SourceDriver(Protocol):
    """Copies from one kind of broker. Its methods raise SourceError or RequestRefused."""

    async def check(self, run: MirrorRun) -> str:
        """Validates the configuration of a new mirror, and logs in to its source. Returns the
        source's cluster id if it is a quorumq cluster, or else an empty string."""

    def plan(self, run: MirrorRun) -> AsyncGenerator[pb.MirrorPlanItem]:
        """Yields what the mirror would copy and what it cannot. It changes nothing."""

    async def copy(self, run: MirrorRun) -> None:
        """Copies until it is cancelled. If `run.is_draining`, it returns once nothing is left.

        It clears `run.whole.is_copying` once it has listed the source.
        It runs on the controller's leader, and is started again after an error or any change of
        the mirror. A deposed leader may run it a little longer.
        """

    async def forget(self, run: MirrorRun) -> None:
        """Removes what a deleted mirror has left at the source. It is tried only once."""


@runtime_checkable
class DrainingDriver(Protocol):
    """Extends a SourceDriver that removes the messages from its source."""

    async def estimate(self, run: MirrorRun) -> PolicyImpact:
        """Returns what the limits here would remove of the source's backlog."""


@runtime_checkable
class NamespacedDriver(Protocol):
    """Extends a SourceDriver whose address selects a virtual host or a database."""

    def namespace_of(self, source: str) -> str:
        """Returns the namespace that clients reach here if they select the same one."""


@dataclass(eq=False)
class MirrorTools:
    """The services that all mirrors of a node share."""

    context: MirrorContext
    board: ProgressBoard
    rates: RateLimits

    def __post_init__(self) -> None:
        self.write = self.context.router.offer("mirror.write", self._write_here, changes=True)

    async def _write_here(self, local: LocalReplica, request: own.MirrorWrite) -> own.MirrorWritten:
        """Serves `MirrorRun.write` on the partition's leader."""
        row = self.context.catalog.mirrors.get(request.mirror)
        if row is None or row.phase not in COPYING_PHASES:
            raise RaftRefused("the mirror has stopped")
        writer = MirrorWriter(self.context, row, local)
        if request.commands:
            writer.check_room(local)
        else:  # The caller only wants the current offsets.
            await local.group.read_index()
        for data in request.commands:
            await writer.send(local, data)
        await writer.flush()
        machine = local.store.machine
        done = own.MirrorWritten(first_offset=machine.first_offset, next_offset=machine.next_offset)
        if (cursor := machine.mirror.cursors.get(row.number)) is not None:
            done.lineage = cursor.lineage
            done.cursor_index = cursor.index
            done.missed_records = cursor.missed_records
        return done


@dataclass
class _Page:
    """Collects the rows of one command, and counts the partitions that they may create."""

    rows: list[MirroredRow] = field(default_factory=list)
    size: int = 0
    partitions: int = 0

    def add(self, row: MirroredRow, partitions: int) -> None:
        self.rows.append(row)
        self.size += len(row.row)
        self.partitions += partitions

    @property
    def is_full(self) -> bool:
        return (
            len(self.rows) >= _ROWS_PER_COMMAND
            or self.size >= _BYTES_PER_COMMAND
            or self.partitions >= _PARTITIONS_PER_COMMAND
        )


class MirrorRun:
    """A driver's access to this cluster, for one revision of a mirror. `whole` is the progress of
    the mirror as a whole."""

    def __init__(self, tools: MirrorTools, row: StoredMirror) -> None:
        self.row = row
        self.config = pb.MirrorConfig.FromString(row.config)
        self.secrets = pb.MirrorSecrets.FromString(row.secrets)
        self.selection = selection_of(row.config)
        self.is_draining = row.phase is MirrorPhase.DRAINING
        self.whole = Progress()
        self.tools = tools
        self.context = tools.context
        self._changing = asyncio.Lock()  # serializes the changes of the catalog
        self._drained: set[int] = set()  # for `keep_drained`, whose callers share one command

    @property
    def current(self) -> StoredMirror:
        """The mirror with its present position and counts."""
        return self.context.catalog.mirrors.get(self.row.number, self.row)

    @property
    def keep_deleted_ms(self) -> int:
        if keeps_deleted(self.row):
            return _UNTIL_DELETED_MS
        is_set = self.config.HasField("keep_deleted_ms")
        return self.config.keep_deleted_ms if is_set else KEEP_DELETED_MS

    @property
    def has_no_copies(self) -> bool:
        """Whether the mirror has found no topic. A drain has none, and reports that by itself."""
        return not (self.config.drain or self.row.topics or self.current.topics)

    def ssl_context(self) -> ssl.SSLContext | None:
        """Returns a new context that verifies the source and presents the mirror's certificate, or
        None if the mirror uses plaintext. Raises RequestRefused."""
        return tls_context(self.config, self.secrets)

    def may_connect(self, address: str) -> bool:
        """Returns whether the login may be sent to a `HOST:PORT` that the source has named."""
        return uses_tls(self.config) or not needs_tls(self.config, self.secrets, address)

    def refuse_settings(self, what: str, *names: str) -> None:
        """Raises RequestRefused if the mirror sets a field that its kind of source ignores."""
        for name in ("namespaces", "include_security", *names):
            if getattr(self.config, name):
                raise bad_request(f"config.{name}", f"does not apply to {what}")

    def copy_of(self, source_id: str) -> Topic | None:
        """Returns the local copy of the topic that has this id at the source."""
        return self.context.catalog.copied_topic(self.row.number, source_id)

    def is_name_taken(self, name: str) -> bool:
        """Returns whether a topic that is not this mirror's has the full name."""
        topic = self.context.catalog.topic_by_name(name)
        if topic is None:
            return False
        return not topic.mirror or topic.mirror != self.row.number

    @contextmanager
    def showing(self, part: Progress) -> Iterator[Progress]:
        """Includes a part in the mirror's status and metrics."""
        self.tools.board.add(self.row, part)
        try:
            yield part
        finally:
            self.tools.board.remove(self.row, part)

    async def spend(self, size: int) -> None:
        """Waits until the rate limit allows so many bytes."""
        await self.tools.rates.spend(self.row.number, self.config.bytes_per_s, size)

    async def capture(self, source: Caller, topic_id: str, partition: int) -> CaptureReader:
        """Takes a capture of a partition of a quorumq source. Raises SourceError."""
        place = BackupPlace(topic_id=topic_id, partition=partition)
        capture = CaptureReader(source, place, self.spend)
        await capture.open(f"mirror {self.context.cluster.platform.random.randrange(1, 1 << 62)}")
        return capture

    async def write(
        self, topic: Topic, partition: int, commands: Sequence[Command] = ()
    ) -> own.MirrorWritten:
        """Applies commands with a MirroredStamp to a partition, and returns its offsets. Each may
        be applied twice. Raises RequestRefused, also for the first that the machine refuses."""
        request = own.MirrorWrite(mirror=self.row.number, commands=map(codec.encode, commands))
        group_id = self.context.router.group_id(topic, partition)
        return await self.context.ask(group_id, self.tools.write, request)

    async def copy_rows(
        self, rows: Sequence[MirroredRow], position: bytes | None = None, next_producer_id: int = 0
    ) -> None:
        """Applies rows to the catalog, and then stores the position. Raises RequestRefused."""
        async with self._changing:
            page = _Page()
            for row in rows:
                if page.is_full:
                    await self._submit_rows(page, None, next_producer_id)
                    page = _Page()
                source = _checked_row(row)
                refusal = await self._claim_space(source)
                page.add(replace(row, refusal=refusal), self._new_partitions(source))
            await self._submit_rows(page, position, next_producer_id)

    async def keep_drained(self, subscription: int) -> None:
        """Keeps a queue from expiring until the mirror ends. Raises RequestRefused."""
        self._drained.add(subscription)
        async with self._changing:
            known = drained_subscriptions(self.current.position)
            if subscription not in known:
                numbers = known | self._drained
                if len(numbers) > DRAINED_QUEUES_MAX:
                    text = f"a mirror fills at most {DRAINED_QUEUES_MAX} queues; create it anew"
                    raise RequestRefused("QUOTA", text)
                await self._submit_rows(_Page(), drain_position(numbers), 0)

    async def _submit_rows(
        self, page: _Page, position: bytes | None, next_producer_id: int
    ) -> None:
        """Submits one command, with replicas for the topics that it may create. A `position` of
        None keeps the stored one."""
        cluster = self.context.cluster
        catalog = self.context.catalog
        row = self.current
        if row.revision != self.row.revision:
            raise RequestRefused("OPERATION_CONFLICT", "the mirror has changed meanwhile")
        factor = self.config.replication_factor or default_factor(catalog)
        partitions = page.partitions
        rotation = catalog.numbers.next_topic
        shared = shared_creation(cluster, catalog, "", shared_factors(catalog)[0], b"")
        command = CopyRows(
            mirror=row.number,
            step=row.step,
            rows=tuple(page.rows),
            position=row.position if position is None else position,
            next_producer_id=next_producer_id,
            keep_deleted_ms=self.keep_deleted_ms,
            replication_factor=factor,
            assignment=assign_replicas(cluster, partitions, factor, rotation) if partitions else (),
            shared_factor=shared.replication_factor,
            shared_assignment=shared.assignment,
            group_settings=shared.group_settings,
        )
        await self.context.submit(command)

    async def _claim_space(self, row: object) -> str:
        """Claims the space for following the move of a topic. Returns the refusal, if any."""
        catalog = self.context.catalog
        if not isinstance(row, Topic) or row.is_shared:
            return ""
        copy = self.copy_of(row.topic_id)
        if copy is None or not copy.is_shared or copy.created_at_ms != row.created_at_ms:
            return ""
        host = catalog.host_group(copy.group_ids[0])
        if host is None:
            return ""
        try:
            await claim_move_space(self.context.cluster, copy, host)
        except RequestRefused as refused:
            return f"{problem_of(refused)}; free some and resume the mirror"
        return ""

    def _new_partitions(self, row: object) -> int:
        """Returns how many Raft groups a copied row needs that its copy does not have yet."""
        if not isinstance(row, Topic) or row.is_shared or row.partitions > PARTITIONS_PER_TOPIC_MAX:
            return 0
        copy = self.copy_of(row.topic_id)
        is_same = copy is not None and copy.created_at_ms == row.created_at_ms
        return max(0, row.partitions - (copy.partitions if copy and is_same else 0))


def mirrored_row(row: object, topic_id: str = "") -> MirroredRow:
    """Encodes a row, which has the source's ids. For a subscription, pass its `topic_id` too."""
    key = keys.key_of(row)
    assert key is not None, f"{row} cannot be mirrored"
    return MirroredRow(key=key, row=CATALOG_CODEC.encode_segment((row,)), topic_id=topic_id)


def _checked_row(mirrored: MirroredRow) -> object:
    """Returns a row that every node can apply, or None for a deletion. Raises SourceError."""
    if not mirrored.row:
        return None
    try:
        (row,) = CATALOG_CODEC.decode_segment(mirrored.row)
        if isinstance(row, Topic):
            settings_of(row)
        if keys.key_of(row) != mirrored.key:
            raise ValueError("the row has another key")
    except (ValueError, DecodeError) as error:
        raise SourceError(f"this release cannot read {mirrored.key[:200]}: {error}") from error
    return row


def problem_of(error: Exception) -> str:
    """Returns the text with which the mirror's status reports an error."""
    return error.error.message if isinstance(error, RequestRefused) else str(error)
