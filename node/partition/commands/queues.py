"""Defines the commands of queue subscriptions."""

from dataclasses import dataclass

from cluster import features
from node.partition.commands.base import Command, Reply
from node.partition.queues.update import QueueUpdate, SessionOpening


@dataclass(slots=True)
class OpenQueue(Command):
    """Starts a queue subscription at `position`, unless it exists.

    From features.INHERITED_USE on, the other fields describe a session that has exclusive use of
    the queue in the topic's older partitions, and so begins with it here. From features.ACCOUNTS
    on, `machine_version` raises that of the partition first, which saves a new queue an entry.
    """

    subscription_id: str
    position: int
    exclusive_session_id: str = ""
    session_timeout_ms: int = 0
    consumer_name: str = ""
    machine_version: int = 0

    def exclusive_session(self, machine_version: int) -> SessionOpening | None:
        if machine_version < features.INHERITED_USE or not self.exclusive_session_id:
            return None
        return SessionOpening(
            self.exclusive_session_id, self.session_timeout_ms, self.consumer_name
        )


@dataclass(slots=True)
class QueueOpened(Reply):
    """Reports the number by which commands name the queue, and its first unsettled offset."""

    queue: int
    position: int


@dataclass(slots=True)
class Deliver(Command):
    """Carries the settlements and new leases of a partition's queues, one update for each."""

    updates: tuple[QueueUpdate, ...]


@dataclass(slots=True)
class Delivered(Reply):
    """Has, for each update, a SettlementOutcome byte for each entry of `settled`, `returned`,
    `given_up` and `extended`, in that order. New leases are found in the queue by their ids."""

    outcomes: tuple[bytes, ...]


@dataclass(slots=True)
class SeekQueue(Command):
    """Moves a queue back or ahead to `position`, within the stored records. All sessions, leases
    and retries are discarded. Records given up below `position` still become dead letters. With
    `is_purge`, the skipped records count as purged."""

    subscription_id: str
    position: int
    is_purge: bool = False


@dataclass(slots=True)
class PurgeQueue(Command):
    """Settles all records below `position`, even if they are leased. Sessions stay open, and
    records that were given up still become dead letters.

    From machine version 9 on, `spares_leases` leaves the leased records unsettled. From version 27
    on, a `letters_below` other than 0 settles only the pending dead letters below that number, and
    removes the kept ones.
    """

    subscription_id: str
    position: int
    spares_leases: bool = False
    letters_below: int = 0


@dataclass(slots=True)
class QueueSought(Reply):
    """Reports the queue's new position, and how many unsettled records it has skipped."""

    position: int
    passed_records: int


@dataclass(slots=True)
class CancelRecords(Command):
    """Settles records of a queue, even leased ones. The offsets are sorted."""

    subscription_id: str
    offsets: tuple[int, ...]


@dataclass(slots=True)
class RecordsCancelled(Reply):
    """Has a SettlementOutcome byte for each offset. A pending dead letter is NOT_FOUND."""

    outcomes: bytes


@dataclass(slots=True)
class Redrive(Command):
    """Sends dead letters, one for each bit from `base_offset` on, back to the subscription that
    gave them up, or deletes them if none is named. A higher `operation` number than the last starts
    a new operation, which covers the records stored at that moment.

    From machine version 30 on, `kept_by` is the id of a subscription in which the letters wait.
    They then leave only that queue, and their records stay for the other subscriptions. With
    `are_unsettled`, they are part of its backlog, and not records that it has given up.
    `moves_backlog` then leaves out the leased ones, and the copies keep their delay and expiry.
    `replacement` is a Record with the fields in which the only record's copy differs from it.
    """

    operation: int
    base_offset: int = 0
    bits: int = 0
    subscription_id: str = ""
    topic_id: str = ""
    partition: int = 0
    kept_by: str = ""
    are_unsettled: bool = False
    moves_backlog: bool = False
    replacement: bytes = b""


@dataclass(slots=True)
class EndRedrive(Command):
    """Ends the transfer whose first letter has this number. The letters either have arrived, or
    stay here because their destination can never store them under these numbers."""

    number: int
    have_arrived: bool


@dataclass(slots=True)
class RefuseTransfer(Command):
    """Rules out that this partition stores a redrive's transfer, unless it has done so already.
    The fields are those of the DeadLetterOrigin that its Append would have."""

    topic_id: str
    partition: int
    subscription_id: str
    number: int


@dataclass(slots=True)
class Redriven(Reply):
    """Reports the progress of the latest operation. It covers the records below `end_offset`, and
    has moved `count` of them, including those in transit."""

    end_offset: int
    count: int


@dataclass(slots=True)
class MarkIdle(Command):
    """Records that the queue with this number has been unused for `idle_ms` of log time. Without
    `is_idle`, it removes that mark."""

    queue: int
    is_idle: bool
    idle_ms: int


@dataclass(slots=True)
class ChangeMqttSession(Command):
    """Carries a change of the partition's MQTT session (node/partition/mqtt_session.py)."""

    data: bytes
