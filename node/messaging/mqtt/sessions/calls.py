"""Offers the operations that any node can ask of a session's leader.

A persistent MQTT session is a queue and a table in one partition. Each connection has a higher
*epoch* than its predecessors, whose requests are then refused as fenced.

An idle session is *parked*: its instance in the shared group is only on disk. The `_parked`
handlers avoid loading it, and return None if the ordinary handler has to run instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import cast

from google.protobuf.empty_pb2 import Empty

from cluster.tasks import TaskGroup
from node.base.read_ahead import ReadAheadBudget
from node.base.rpc.errors import RequestRefused, of_reply
from node.delivery.queue.pauses import QueuePauses
from node.log.produce.publisher import BatchingPublisher
from node.log.queue_opening import due_opening
from node.messaging.mqtt.sessions.leader import (
    RECORDS_MAX,
    SessionLeader,
    defer_change,
    propose_change,
    read_records,
    time_to_check_ms,
)
from node.partition.commands import ChangeMqttSession, CommandRefused, StageInputs
from node.partition.mqtt_session import CONNECTED, ENDED, FENCED, NEVER_EXPIRES
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter, propose
from node.store.metadata.read_only import require_writable
from node.store.metadata.topics.model import Topic
from node.store.replica import codec
from node.store.replica.instance import InstanceStore
from node.store.replica.instance_group import propose_parked
from node.store.replica.local import LocalReplica
from node.store.replica.shared_entries import InstanceCommand
from node.store.replica.shared_store import SharedStore
from node.v1 import mqtt_sessions_pb2 as pb

# A node limits its concurrent requests by *lanes*, among which the Raft groups are spread.
_LANES = 61
_REQUESTS_PER_LANE = 8


class SessionCalls:
    """The leader's handlers. Every operation is idempotent."""

    def __init__(self, router: PartitionRouter, leader: SessionLeader) -> None:
        self._router = router
        self._leader = leader
        self.open = router.offer(
            "mqtt.session.open",
            self._open,
            changes=True,
            relays=True,
            edits_request=True,
            run_parked=self._open_parked,
        )
        self.change = router.offer(
            "mqtt.session.change",
            self._change,
            changes=True,
            relays=True,
            run_parked=self._close_parked,
        )
        self.stage = router.offer("mqtt.session.stage", self._stage, changes=True, relays=True)
        self.fetch = router.offer("mqtt.session.fetch", self._fetch, relays=True)
        self.describe = router.offer("mqtt.session.describe", self._describe, relays=True)

    async def _open(
        self, local: LocalReplica, change: pb.MqttSessionChange
    ) -> pb.MqttSessionStatus:
        """Gives the session to a new connection, unless a later one has it."""
        require_writable(self._router.catalog, local.topic)
        if local.store.machine.mqtt.serves(change.epoch):  # The request is a repeat.
            await local.group.read_index()
        else:
            subscription_id = change.open.subscription_id
            if local.store.machine.queues.get(subscription_id) is None:
                self._open_queue(local, subscription_id)
            change.open.offline_ms_max = self._leader.offline_ms_max(subscription_id)
            await propose_change(local, change)
        machine = local.store.machine
        if machine.mqtt.state.phase == ENDED:
            self._leader.follow(local)
        elif not machine.mqtt.serves(change.epoch):
            raise of_reply(FENCED)
        status = self._status(local)
        if status.state.phase == CONNECTED:
            has_backlog = bool(status.ready_records or status.state.held)
            self._leader.fetched(local, 0, has_more=has_backlog)
        return status

    async def _open_parked(
        self, host: LocalReplica, topic: Topic, change: pb.MqttSessionChange
    ) -> pb.MqttSessionStatus | None:
        """Begins a new session. Its first record will load it."""
        opening = change.open
        if _instance(host, topic).machine.mqtt.is_used or not opening.expiry_s:
            return None
        expiry_ms = self._expiry_ms(opening.subscription_id, opening.expiry_s)
        if not await self._change_parked(host, topic, change, time_to_check_ms(expiry_ms)):
            return None
        table = _instance(host, topic).machine.mqtt
        return pb.MqttSessionStatus(state=table.state) if table.serves(change.epoch) else None

    async def _close_parked(
        self, host: LocalReplica, topic: Topic, change: pb.MqttSessionChange
    ) -> Empty | None:
        """Logs the end of a connection that has received nothing."""
        if not change.progress.HasField("closing_expiry_s"):
            return None
        subscription_id = _instance(host, topic).machine.mqtt.state.subscription_id
        load_after_ms = self._expiry_ms(subscription_id, change.progress.closing_expiry_s)
        is_changed = await self._change_parked(host, topic, change, load_after_ms)
        return Empty() if is_changed else None

    def _expiry_ms(self, subscription_id: str, expiry_s: int) -> float:
        """Returns how long the session lasts offline: the client's wish, within any limit."""
        own_ms = inf if expiry_s == NEVER_EXPIRES else expiry_s * 1000
        return min(own_ms, self._leader.offline_ms_max(subscription_id) or inf)

    async def _change_parked(
        self, host: LocalReplica, topic: Topic, change: pb.MqttSessionChange, load_after_ms: float
    ) -> bool:
        """Changes a session that has never had a record, and has it loaded after `load_after_ms`.
        Returns False if it must be loaded now, as when a record or a request arrives meanwhile."""
        shared = cast(SharedStore, host.store)
        store = _instance(host, topic)
        stamp = store.parked_stamp()
        due_at_ms = self._router.instances.due_at_ms(load_after_ms)
        has_had_records = store.machine.next_offset > 0
        is_opened = store.machine.applied_index > 0
        if has_had_records or not is_opened or stamp is None or due_at_ms is None:
            return False
        command = ChangeMqttSession(stamp, change.SerializeToString())
        addressed = InstanceCommand(topic.number, command, codec.encode(command), True, due_at_ms)
        reply = await propose_parked(host.raft, shared, addressed)
        if isinstance(reply, CommandRefused) or topic.number in shared.leadership.proposed:
            return False
        return (
            shared.leadership.is_parked(topic.number)
            and not _instance(host, topic).machine.next_offset
        )

    def _open_queue(self, local: LocalReplica, subscription_id: str) -> None:
        """Proposes the opening of a new queue, which then shares a round with the session's."""
        catalog = self._router.catalog
        if (opening := due_opening(catalog, local)) is None:
            if catalog.is_deleted(subscription_id):
                raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the session was deleted")
            raise LeaderNotReady("the queue was just created, and is not ready yet")
        local.moves_back()
        opened = local.group.propose(codec.encode(opening), expected_term=local.group.term)
        opened.add_done_callback(_ignore)

    async def _change(self, local: LocalReplica, change: pb.MqttSessionChange) -> Empty:
        # After a node's death, many clients are back before their old connections are reported.
        is_obsolete = change.abandon and change.epoch < local.store.machine.mqtt.state.epoch
        if not is_obsolete:
            store = defer_change if change.may_defer else propose_change
            await store(local, change)
            self._leader.follow(local)
        return Empty()

    async def _stage(self, local: LocalReplica, staging: pb.MqttStaging) -> Empty:
        """Adds the packet ids of received QoS 2 messages to a transaction (see receipts.py)."""
        ref = codec.decode_transaction(staging.transaction.SerializeToString())
        receipt = staging.receipt.SerializeToString()
        await propose(
            local, StageInputs(local.store.stamp(), ref, (), (), staging.commits, receipt)
        )
        return Empty()

    async def _fetch(self, local: LocalReplica, fetch: pb.MqttFetch) -> pb.MqttRecords:
        # A deposed leader must not answer, because its successor pushes only after a fetch.
        await local.group.read_index()
        if not local.store.machine.mqtt.serves(fetch.epoch):
            raise of_reply(FENCED)
        records = read_records(local, fetch.first, min(fetch.records_max, RECORDS_MAX))
        self._leader.fetched(local, records.end, has_more=records.has_more)
        return records

    async def _describe(self, local: LocalReplica, _request: Empty) -> pb.MqttSessionStatus:
        await local.group.read_index()
        return self._status(local)

    def _status(self, local: LocalReplica) -> pb.MqttSessionStatus:
        machine = local.store.machine
        status = pb.MqttSessionStatus(state=machine.mqtt.state, end_offset=machine.visible_end)
        if (queue := machine.queues.get(status.state.subscription_id)) is not None:
            status.ready_records = queue.backlog_records(machine.stable_offset)
            status.expired_records = queue.dropped.ttl
            status.trimmed_records = queue.dropped.retention
        if (left_ms := self._leader.expires_in_ms(local)) != inf:
            status.expires_in_ms = int(left_ms)
        return status


def _instance(host: LocalReplica, topic: Topic) -> InstanceStore:
    return cast(SharedStore, host.store).cache.load(topic.number)


def _ignore(done: asyncio.Future[object]) -> None:
    """Prevents asyncio's warning about the error of a future that nothing awaits."""
    if not done.cancelled():
        done.exception()


@dataclass(eq=False)
class SessionContext:
    """Holds what all sessions of a node share, and paces their requests to the leaders."""

    router: PartitionRouter
    calls: SessionCalls
    publisher: BatchingPublisher
    tasks: TaskGroup
    wall_ms: Callable[[], int]
    read_ahead: ReadAheadBudget
    pauses: QueuePauses

    def __post_init__(self) -> None:
        self._lanes = [asyncio.Semaphore(_REQUESTS_PER_LANE) for _ in range(_LANES)]

    def call_slots(self, group_id: int) -> asyncio.Semaphore:
        """Returns the semaphore of a session's lane, which each request must hold.

        Each request may load an instance, so thousands at once would exhaust the leader's memory
        and time out together. A Raft group without a leader holds up only its own lane.
        """
        return self._lanes[self.router.catalog.host_of(group_id) % _LANES]
