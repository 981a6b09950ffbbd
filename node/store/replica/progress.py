"""Reports how far a subscription has progressed in one partition replica."""

from __future__ import annotations

from node.base.accounts import account_message
from node.partition.accounts.balance import balance_of
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2 as pb


def progress_of(local: LocalReplica, subscription_id: str) -> pb.SubscriptionPartition:
    """Returns the backlog and position. A subscription without a position starts at the first
    record."""
    machine = local.store.machine
    queue = machine.queues.get(subscription_id)
    if queue is not None:
        return _queue_progress(local, queue)
    known = machine.positions.get(subscription_id)
    position = known.position if known is not None else machine.first_offset
    owner = machine.positions.owners.get(subscription_id)
    backlog = backlog_of(machine, subscription_id)
    # Without a backlog, any later records were redriven to another subscription.
    oldest_ms = local.store.appended_at_ms(machine.live_offset(position)) if backlog else None
    age_ms = _now_ms(local) - oldest_ms if oldest_ms is not None else 0
    return pb.SubscriptionPartition(
        partition=local.partition,
        ack_floor=position,
        backlog_records=backlog,
        oldest_unsettled_ms=max(0, age_ms),
        session_id=owner.session_id if owner is not None else "",
        account=account_message(balance_of(machine, subscription_id)),
        generation=known.generation if known is not None else 0,
        next_offset=machine.next_offset,
    )


def backlog_of(machine: PartitionMachine, subscription_id: str) -> int:
    """Counts the records that wait for a queue's or a stream's consumers."""
    if (queue := machine.queues.get(subscription_id)) is not None:
        return queue.backlog_records(machine.stable_offset)
    known = machine.positions.get(subscription_id)
    position = machine.first_offset if known is None else known.position
    return machine.count_records(position, machine.shared_end)


def consumers_of(local: LocalReplica, queue: Queue) -> int:
    """Counts the consumers of all protocols, including each one of a shared session."""
    further = sum(max(0, presence.consumers - 1) for presence in queue.presence.values())
    return len(queue.sessions) + further + sessionless_consumers_of(local, queue)


def sessionless_consumers_of(local: LocalReplica, queue: Queue) -> int:
    """Counts the connected Redis and MQTT clients, of which the queue's scheduler knows nothing."""
    _, connected = local.store.machine.mqtt.use_of(queue)
    return connected + len(local.named_readers.nodes(queue))


def in_flight_records_of(local: LocalReplica, queue: Queue) -> int:
    """Counts the records that consumers hold. An MQTT client holds them without a lease."""
    held, _ = local.store.machine.mqtt.use_of(queue)
    return queue.leased_records + held


def _now_ms(local: LocalReplica) -> int:
    store = local.store
    return store.stamp().wall_time_ms if store.leader_term else store.machine.wall_time_ms


def _queue_progress(local: LocalReplica, queue: Queue) -> pb.SubscriptionPartition:
    machine = local.store.machine
    now_ms = _now_ms(local)
    floor = queue.settled.floor
    oldest_ms = local.store.appended_at_ms(floor) if floor < machine.stable_offset else None
    return pb.SubscriptionPartition(
        partition=local.partition,
        ack_floor=floor,
        account=account_message(balance_of(machine, queue.subscription_id)),
        backlog_records=queue.backlog_records(machine.stable_offset),
        leased_records=in_flight_records_of(local, queue),
        delayed_records=queue.delayed_records,
        dead_lettering_records=queue.dead_letter_records,
        retention_dropped_records=queue.dropped.retention,
        ttl_dropped_records=queue.dropped.ttl,
        attempt_limit_dropped_records=queue.dropped.attempt_limit,
        oldest_unsettled_ms=max(0, now_ms - oldest_ms) if oldest_ms is not None else 0,
        next_offset=machine.next_offset,
    )
