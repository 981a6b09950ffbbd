"""Reports how far a subscription has progressed in one partition replica."""

from __future__ import annotations

from typing import NamedTuple

from node.base.accounts import account_message
from node.partition.accounts.balance import balance_of, stream_backlog
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.partition.queues.update import shown_reason
from node.store.replica.due_times import oldest_due_ms
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2 as pb


class Progress(NamedTuple):
    """Holds the counts of a subscription, named as in SubscriptionPartition of admin.proto.

    `oldest_offset` is that of the oldest unsettled record, or None if all are settled.
    """

    ack_floor: int
    oldest_offset: int | None
    backlog_records: int
    leased_records: int = 0
    delayed_records: int = 0
    dead_lettering_records: int = 0
    retention_dropped_records: int = 0
    ttl_dropped_records: int = 0
    attempt_limit_dropped_records: int = 0
    has_no_offset: bool = False


def stream_position(machine: PartitionMachine, subscription_id: str) -> int:
    """Returns a stream subscription's committed position, or else the partition's first offset."""
    committed = machine.positions.get(subscription_id)
    return machine.first_offset if committed is None else committed.position


def lacks_offset(machine: PartitionMachine, subscription_id: str) -> bool:
    """Returns whether a Kafka group has yet to commit. Its position only keeps the records that it
    may still read. A native consumer that takes over does read from there."""
    committed = machine.positions.get(subscription_id)
    is_owned = subscription_id in machine.positions.owners
    return committed is not None and committed.group_offset < 0 and not is_owned


def oldest_at_ms(local: LocalReplica, subscription_id: str, oldest_offset: int) -> int | None:
    """Returns since when the oldest unsettled record is due, which may be a time in the future.
    Raises CorruptRow."""
    if (queue := local.store.machine.queues.get(subscription_id)) is None:
        return local.store.appended_at_ms(oldest_offset)  # Streams ignore delays.
    return oldest_due_ms(local.store, queue)


def read_progress(machine: PartitionMachine, subscription_id: str) -> Progress:
    """Returns the counts of a queue or a stream subscription."""
    if (queue := machine.queues.get(subscription_id)) is None:
        position = stream_position(machine, subscription_id)
        if lacks_offset(machine, subscription_id):
            return Progress(position, None, 0, has_no_offset=True)
        backlog = stream_backlog(machine, position)
        # Without a backlog, any later records were redriven to another subscription.
        return Progress(position, machine.live_offset(position) if backlog else None, backlog)
    floor = queue.settled.floor
    end = machine.stable_offset
    held_by_mqtt, _ = machine.mqtt.use_of(queue)
    return Progress(
        ack_floor=floor,
        oldest_offset=floor if floor < end else None,
        backlog_records=queue.backlog_records(end),
        leased_records=queue.leased_records + held_by_mqtt,
        delayed_records=queue.delayed_records,
        dead_lettering_records=queue.dead_letter_records,
        retention_dropped_records=queue.dropped.retention,
        ttl_dropped_records=queue.dropped.ttl,
        attempt_limit_dropped_records=queue.dropped.attempt_limit,
    )


def progress_of(local: LocalReplica, subscription_id: str) -> pb.SubscriptionPartition:
    """Describes a subscription for clients. Raises CorruptRow."""
    store = local.store
    machine = local.store.machine
    counts = read_progress(machine, subscription_id)._asdict()
    oldest_offset = counts.pop("oldest_offset")
    account = account_message(balance_of(machine, subscription_id))
    shown = pb.SubscriptionPartition(
        partition=local.partition, next_offset=machine.next_offset, account=account, **counts
    )
    at_ms = None if oldest_offset is None else oldest_at_ms(local, subscription_id, oldest_offset)
    if at_ms is not None:
        now_ms = store.stamp().wall_time_ms if store.leader_term else machine.wall_time_ms
        shown.oldest_unsettled_ms = max(0, now_ms - at_ms)
    if (position := machine.positions.get(subscription_id)) is not None:
        shown.generation = position.generation
    if (owner := machine.positions.owners.get(subscription_id)) is not None:
        shown.session_id = owner.session_id
    return shown


def blocking_record(
    local: LocalReplica, subscription_id: str, dead_letter_topic: str
) -> pb.BlockingRecord | None:
    """Returns the first failing record of a stream. Later ones may have succeeded since, which
    their consumer cannot commit yet."""
    machine = local.store.machine
    failures = machine.failures.of(subscription_id)
    offset = next((at for at in failures.failing if machine.live_offset(at) == at), None)
    if offset is None:
        return None
    failing = failures.failing[offset]
    last = failing.history.attempts[-1]
    is_given_up = bool(failing.letter_number and dead_letter_topic)  # Otherwise it is retried.
    return pb.BlockingRecord(
        partition=local.partition,
        offset=offset,
        failed_attempts=failing.history.failed_attempts,
        first_failed_at_ms=failing.history.failed_at_ms,
        last_failed_at_ms=last.at_ms,
        reason=shown_reason(last.reason),
        is_given_up=is_given_up,
        dead_letter_wait_reason=failures.wait_reason if is_given_up else "",
    )


def consumers_of(local: LocalReplica, queue: Queue) -> int:
    """Counts the consumers of all protocols, including each one of a shared session."""
    further = sum(max(0, presence.consumers - 1) for presence in queue.presence.values())
    return len(queue.sessions) + further + sessionless_consumers_of(local, queue)


def sessionless_consumers_of(local: LocalReplica, queue: Queue) -> int:
    """Counts the connected Redis and MQTT clients, of which the queue's scheduler knows nothing."""
    _, connected = local.store.machine.mqtt.use_of(queue)
    return connected + len(local.redis.readers.nodes(queue))


def in_flight_records_of(local: LocalReplica, queue: Queue) -> int:
    """Counts the records that consumers hold. An MQTT client holds them without a lease."""
    held, _ = local.store.machine.mqtt.use_of(queue)
    return queue.leased_records + held
