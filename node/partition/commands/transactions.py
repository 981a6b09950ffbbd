"""Defines the commands of transactions and their coordinator."""

from dataclasses import dataclass

from node.partition.commands.base import Command, Reply
from node.partition.commands.positions import PositionCommit
from node.partition.queues.update import QueueAcks


@dataclass(frozen=True, slots=True)
class TransactionRef:
    """Identifies a transaction. The `number`s of one producer start at 1 or above and increase
    across its epochs. `started_ms` is the coordinator's wall time, and `name` is for display."""

    producer_id: int
    number: int
    started_ms: int
    name: str = ""


@dataclass(slots=True)
class StageInputs(Command):
    """Adds acknowledgements and stream positions to a transaction, all or none. They take effect
    when it commits. With `commits`, staging them also commits it. A repeat changes nothing.
    `mqtt_receipt` marks messages of the partition's MQTT session as stored."""

    transaction: TransactionRef
    acks: tuple[QueueAcks, ...] = ()
    positions: tuple[PositionCommit, ...] = ()
    commits: bool = False
    mqtt_receipt: bytes = b""


@dataclass(slots=True)
class EndTransaction(Command):
    """Commits or aborts a transaction, and refuses its later commands even if it was never open
    here. It takes no offset and is never refused. A repeat changes nothing."""

    transaction: TransactionRef
    commit: bool


@dataclass(slots=True)
class TransactionEnded(Reply):
    """Reports whether the transaction was committed here, by this command or an earlier one. That
    is None if it was not open, and a later transaction of the producer has ended."""

    committed: bool | None


@dataclass(slots=True)
class Coordinate(Command):
    """Carries a command for the table of a transaction coordinator (node/partition/coordinator)."""

    data: bytes


@dataclass(slots=True)
class Coordinated(Reply):
    """Carries the answer of the coordinator's table."""

    result: object
