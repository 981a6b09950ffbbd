"""Publishes the records of mapped topics to MQTT, on the leader of each partition.

The leader reads its own replica, publishes a batch, and then commits the position of the mapping's
subscription. Its successor repeats at most that batch, under the same dedup ids. A record that came
from MQTT is never published again, which rules out loops.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, NoReturn

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, backoff_s, every, wait_at_most
from node.base.counters import NodeCounters
from node.base.records.headers import remove_route
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.delivery.subscriptions.service import AdminSubscriptions
from node.log.partition_growth.order import GrowthOrder
from node.messaging.mqtt.log_records import LogRecord, read_records
from node.messaging.mqtt.message import MQTT_PROTOCOL, MqttMessage, message_of
from node.messaging.mqtt.publisher import MqttPublisher
from node.messaging.routing.barrier import TopologyBarrier
from node.partition.commands import CommitPositions, PositionCommit
from node.partition.positions import Position
from node.store.metadata.objects.mqtt_mappings import MappingDirectory, TargetMappings
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.read_only import read_only_refusal
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica

logger = logging.getLogger(__name__)

BATCH_MESSAGES_MAX = 500  # The dedup window of a session has to be larger.
# Skipped records can be read again, so their position is committed only so often.
_LAZY_COMMIT_S = 1.0
_RETRY_S_MAX = 5.0
_FAILURES_BEFORE_WARNING = 3
_UPDATED_GROUPS_PER_S = 10_000

_FAILURES = RequestRefused, RaftRefused, ProposalLost, ProposalOutcomeUnknown


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboundContext:
    """The services that the forwarders of all partitions share."""

    router: PartitionRouter
    subscriptions: AdminSubscriptions
    order: GrowthOrder
    barrier: TopologyBarrier
    new_publisher: Callable[[str], MqttPublisher]  # for a namespace; it must not map again
    now_ms: Callable[[], int]
    counters: NodeCounters


class _Forwarder:
    """Publishes one partition's records to MQTT, for one term of its leader."""

    def __init__(
        self,
        context: OutboundContext,
        directory: MappingDirectory,
        local: LocalReplica,
        target: TargetMappings,
    ) -> None:
        self._context = context
        self._directory = directory
        self._local = local
        self._namespace = target.namespace
        self._topic_id = target.row.topic_id
        self._subscription_id = target.row.subscription_id
        self._changed = asyncio.Event()
        self._fetcher = Fetcher()
        self._committed: Position | None = None  # The stored position differs after a seek.
        self._commit_due = Deadline(0)
        self._offset = 0  # Everything below it is published or skipped, apart from `_outgoing`.
        self._outgoing: list[tuple[MqttMessage, str]] = []  # with dedup ids
        self._needs_commit = False  # Messages were published since the last commit.
        self._unread: Iterator[LogRecord] = iter(())  # fetched from the log, but not yet examined
        self._unread_end = 0  # the offset after those records

    async def run(self) -> NoReturn:
        local = self._local
        failures = 0
        local.store.listeners.append(self._changed.set)  # This keeps an instance loaded.
        local.store.apply_listeners.append(self._changed.set)  # A seek notifies only these.
        try:
            while True:
                try:
                    await self._step()
                    failures = 0
                    continue
                except (CorruptEntry, CorruptRow) as error:
                    await self._context.router.repair(local, error)
                except _FAILURES as error:
                    if failures == _FAILURES_BEFORE_WARNING:
                        logger.warning("group %d: an MQTT mapping waits: %s", local.group_id, error)
                failures += 1
                await asyncio.sleep(backoff_s(failures, RETRY_S, _RETRY_S_MAX))
        finally:
            local.store.listeners.remove(self._changed.set)
            local.store.apply_listeners.remove(self._changed.set)

    async def _step(self) -> None:
        """Takes the next step of the cycle of reading, publishing and committing, or waits."""
        self._changed.clear()
        machine = self._local.store.machine
        position = machine.positions.get(self._subscription_id)
        if position is None or position != self._committed:
            await self._resume()
            return
        has_uncommitted = self._offset > position.position
        if self._context.subscriptions.pauses.is_paused(self._subscription_id):
            await asyncio.sleep(SLOW_RETRY_S)
        elif self._outgoing:
            await self._publish()
        elif has_uncommitted and (self._needs_commit or not self._commit_due.left_s()):
            await self._commit(position)
        elif self._offset < machine.stable_offset:
            await self._read(position)
        else:
            wait_s = self._commit_due.left_s() if has_uncommitted else None
            await wait_at_most(wait_s, self._changed.wait())

    async def _resume(self) -> None:
        """Continues at the stored position, which may be new or have been moved by an operator."""
        context = self._context
        local = self._local
        topic = context.router.catalog.topic(local.topic)
        row = context.router.catalog.subscription_by_id(self._subscription_id)
        if topic and row and local.store.machine.positions.get(self._subscription_id) is None:
            await context.subscriptions.begin(topic, row, Deadline(HOLD_S))
        # An added partition waits for the earlier records of its keys in other partitions.
        async for _ in every(SLOW_RETRY_S, at_once=True):
            if await context.order.may_begin(local, self._subscription_id):
                break
        if (position := local.store.machine.positions.get(self._subscription_id)) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the mapping has no position yet")
        self._committed = position
        self._outgoing = []
        self._unread = iter(())
        self._offset = self._unread_end = position.position

    async def _read(self, position: Position) -> None:
        """Fills `_outgoing` with the next batch. The catalog catches up after the read, so that
        the filters are no older than the records."""
        if self._offset == self._unread_end:
            reading = self._fetcher.read(read_records, self._local, self._offset)
            self._unread, self._unread_end = await reading
        await self._context.barrier.catch_up(Deadline(HOLD_S))
        target = self._directory.outbound().get(self._topic_id)
        if target is None or self._offset == self._unread_end:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the mapping is being deleted")
        # The dedup ids use the mapping's name, because a restore or a mirror changes its ids.
        name_hash = zlib.crc32(target.row.name.encode())
        prefix = f"m{name_hash:x}:{self._local.partition}:{_seek_id(position)}:"
        for logged in self._unread:
            self._offset = logged.offset + 1
            is_from_mqtt = logged.record.protocol_data.startswith(MQTT_PROTOCOL)
            if not is_from_mqtt and (message := self._message(target, logged)) is not None:
                self._outgoing.append((message, f"{prefix}{logged.offset}"))
            await pause_if_due()
            if len(self._outgoing) == BATCH_MESSAGES_MAX:
                return
        self._offset = self._unread_end

    def _message(self, target: TargetMappings, logged: LogRecord) -> MqttMessage | None:
        record = logged.record
        match = target.outgoing(record.subject) or target.outgoing_key(record.key)
        if match is None or 0 < logged.expires_at_ms <= self._context.now_ms():
            self._context.counters.mqtt_mapping_skipped_records += 1
            return None
        remove_route(record)
        topic, mapped = match
        return message_of(record)._replace(
            topic=topic, qos=min(mapped.qos, 2), expires_at_ms=logged.expires_at_ms
        )

    async def _publish(self) -> None:
        """Publishes `_outgoing`. Messages that need a retry stay in it, and the first of their
        errors is raised."""
        counters = self._context.counters
        batch = self._outgoing
        results = []
        publisher = self._context.new_publisher(self._namespace)
        try:
            for message, dedup_id in batch:
                if not publisher.has_room_at(message.qos):
                    await publisher.room_at(message.qos)
                results.append(publisher.publish(message, dedup_id=dedup_id))
                await pause_if_due()
            await asyncio.wait(results)
        finally:
            publisher.withdraw()  # If this term ends, the next leader repeats the batch.
        self._outgoing = []
        self._needs_commit = True
        first_refusal = None
        for item, result in zip(batch, results, strict=True):
            if (refused := result.exception()) is None:
                counters.mqtt_mapping_published_messages += 1
            elif isinstance(refused, RequestRefused) and _is_final(refused):
                counters.mqtt_mapping_refused_messages += 1
            else:
                self._outgoing.append(item)
                first_refusal = first_refusal or refused
        if first_refusal is not None:
            raise first_refusal

    async def _commit(self, position: Position) -> None:
        commit = PositionCommit(self._subscription_id, self._offset, None, _seek_id(position))
        store = self._local.store
        await propose(self._local, CommitPositions(store.stamp(), (commit,)))
        stored = store.machine.positions.get(self._subscription_id)
        if stored and (stored.position, stored.metadata) == (commit.position, commit.metadata):
            self._committed = stored
        else:
            raise RequestRefused("OPERATION_CONFLICT", "the position has been moved")
        self._needs_commit = False
        self._commit_due = Deadline(_LAZY_COMMIT_S)


def _seek_id(position: Position) -> str:
    """Returns the part of the dedup ids that changes with each seek, so that a replay is not taken
    for duplicates. Commits keep it in the position's metadata, which a seek clears."""
    return position.metadata[:16] or f"{position.log_time_ms:x}"


def _is_final(refused: RequestRefused) -> bool:
    """Returns whether the message itself is at fault, so that waiting would block the mapping."""
    error = refused.error
    return error.outcome_known and not error.retriable and refused.reason != "READ_ONLY"


class _RunningForwarder(NamedTuple):
    local: LocalReplica
    task: asyncio.Task[NoReturn]


class OutboundMappings:
    """Runs a forwarder for each writable partition of a mapped topic that this node leads."""

    def __init__(self, context: OutboundContext, tasks: TaskGroup) -> None:
        self._context = context
        self._router = router = context.router
        self._directory = MappingDirectory(router.catalog)
        self._tasks = tasks
        self._changed = asyncio.Event()
        self._watched: set[int] = set()  # the partitions, and the groups that hold them
        # The forwarders, by group id, leader term and subscription id.
        self._running: dict[tuple[int, int, str], _RunningForwarder] = {}
        router.watch_edits(self._changed.set)
        router.watch_read_only(self._changed.set)
        router.watch_led(self._led_changed)
        self._supervisor = tasks.start(self._supervise(), name="mqtt mappings")

    def stop(self) -> None:
        """Cancels the forwarders. The next leaders repeat the interrupted batches."""
        self._supervisor.cancel()
        for _, task in self._running.values():
            task.cancel()

    def _led_changed(self, group_id: int) -> None:
        if group_id in self._watched:
            self._changed.set()

    async def _supervise(self) -> NoReturn:
        while True:
            self._changed.clear()
            self._update_forwarders()
            if self._watched:  # An update visits all mapped partitions, so its rate is limited.
                await asyncio.sleep(len(self._watched) / _UPDATED_GROUPS_PER_S)
            await self._changed.wait()

    def _update_forwarders(self) -> None:
        earlier, self._running = self._running, {}
        for local, target in self._led_partitions():
            key = local.group_id, local.store.leader_term, target.row.subscription_id
            if key in earlier and earlier[key].local is local:
                self._running[key] = earlier.pop(key)
            else:
                forwarder = _Forwarder(self._context, self._directory, local, target)
                task = self._tasks.start(forwarder.run(), name="mqtt mapping")
                self._running[key] = _RunningForwarder(local, task)
        for _, task in earlier.values():
            task.cancel()

    def _led_partitions(self) -> Iterator[tuple[LocalReplica, TargetMappings]]:
        """Yields the partitions that need a forwarder here, and rebuilds `_watched`."""
        catalog = self._router.catalog
        self._watched = set()
        for topic_id, target in self._directory.outbound().items():
            topic = catalog.topic_by_id(topic_id)
            if topic is None or read_only_refusal(catalog, topic.number) is not None:
                continue
            for group_id in topic.group_ids:
                self._watched.update((group_id, catalog.host_of(group_id)))
                if (local := self._router.led_here(group_id)) is not None:
                    yield local, target
