"""Defines what replicated and in-memory queues offer to the consumers of protocol adapters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, Protocol

from node.base.rpc.errors import RequestRefused
from quorumq.v1.messaging_pb2 import AckRequest
from quorumq.v1.records_pb2 import Record


class Receipt:
    """Names one delivery, so that its consumer can settle it.

    Each kind of source has its own subclass, and is handed back only its own receipts. Consumers do
    not look inside. A receipt must not keep the body alive unless the source stores it anyway.
    """

    __slots__ = ()

    def postpone(self) -> None:
        """Asks for a delay if the message is requeued, so that those behind it get their turn.

        A first delivery ignores this, because a single failure must not change the queue's order.
        """


@dataclass(slots=True)
class ReadReceipt(Receipt):
    """Names a record that was read without a lease."""

    partition: int
    offset: int
    delivery_count: int = 1


class SourcedMessage(NamedTuple):
    """Holds one delivery."""

    record: Record
    delivery_count: int  # 1 at first
    receipt: Receipt


# A requeue with this reason is recorded as a failure instead of a release.
DELIVERY_FAILED = "delivery failed"
# The bounds of the delay that `Receipt.postpone` asks for.
POSTPONED_MS_MIN = 1_000
POSTPONED_MS_MAX = 600_000


class Disposition(Enum):
    """Specifies what becomes of a delivered message."""

    ACKNOWLEDGE = auto()
    REQUEUE = auto()  # It returns to its former place, and counts as delivered.
    RETURN = auto()  # It returns to its former place as undelivered, since no client saw it.
    REJECT = auto()  # It is dead-lettered or dropped.
    COMMITTED = auto()  # A transaction has settled it; see `MessageSource.enlist`.


class ConsumerOptions(NamedTuple):
    """Restricts what a consumer receives, or what the others do.

    While a queue has consumers that take over, only the oldest of them receives messages. Its
    successor begins once its messages are settled.
    """

    selector: str = ""
    takes_over: bool = False
    is_exclusive: bool = False


NO_OPTIONS = ConsumerOptions()
# A queue has messages that its leader cannot read, which is no fault of the client or its node.
UNREADABLE_REASONS = ("CORRUPT", "REMOTE_UNAVAILABLE")


class ConsumerConflict(RequestRefused):
    """Reports that an exclusive consumer would not be the only one of its queue."""

    def __init__(self) -> None:
        super().__init__("OPERATION_CONFLICT", "the queue is in exclusive use")


class PushReceiver(Protocol):
    """Represents a consumer. Its methods never call the source back before they return."""

    priority: int  # Higher ones are served as long as they have room.
    is_auto_ack: bool  # The source acknowledges each message as it delivers it.

    def room(self) -> int:
        """Returns how many messages it accepts now. Any delivery may reduce this to 0."""

    def deliver(self, message: SourcedMessage) -> None:
        """Takes a message, for which `room` has just been positive."""

    def cancelled(self, why: RequestRefused) -> None:
        """Learns that the source has detached it, usually because the queue was deleted."""


class SettlingSource(Protocol):
    """Describes the part of a source that an attached consumer uses."""

    async def count_ready(self) -> int:
        """Returns how many messages wait for a consumer. Raises RequestRefused."""

    def has_ready(self) -> bool:
        """Returns whether messages are known to wait. It may be outdated, and asks no leader."""

    def settle(
        self,
        receipts: Sequence[Receipt],
        disposition: Disposition,
        *,
        reason: str = "",
        headers: bytes = b"",
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        """Settles messages in the background. It does nothing if the queue is gone.

        `reason` explains a rejection, and `headers` is a serialized Record with headers for its
        dead letters. If some of the messages may have returned to their queue instead,
        `on_lost` is called, perhaps repeatedly, before a later `flush` returns.
        """

    def partition_and_offset(self, receipt: Receipt) -> tuple[int, int]:
        """Returns a partition and a number in it, which all deliveries of the message share."""

    def enlist(
        self, receipts: Sequence[Receipt], disposition: Disposition
    ) -> AbstractContextManager[AckRequest | None]:
        """Lends at most SETTLEMENTS_MAX messages to a transaction that is about to commit.

        The context has the request that acknowledges or rejects them, or None if the queue is in
        memory or gone. Call `settle` afterwards in any case, with COMMITTED if the request has
        taken effect. Raises RequestRefused with LEASE_LOST if they have returned to their queue.
        """

    async def quiesce(self) -> None:
        """Returns when the messages that this source has only buffered are back in the queue."""

    async def flush(self) -> None:
        """Returns when earlier calls of `settle` and `detach` are in effect on all nodes."""


class MessageSource(SettlingSource, Protocol):
    """Represents a queue on this node. Its receivers take turns."""

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        """Adds a consumer, or raises RequestRefused. Deliveries begin with the first `wake`."""

    def detach(self, receiver: PushReceiver) -> None:
        """Removes a consumer, if it is attached. Its messages can still be settled."""

    def wake(self, receiver: PushReceiver) -> None:
        """Notes that the receiver's room may have changed other than by a delivery."""

    async def take(self) -> tuple[SourcedMessage | None, int]:
        """Returns the next message, which has to be settled, and how many others are ready.
        Raises RequestRefused, also if the queue has a next message but cannot read it."""


class LeasingSource(Protocol):
    """Describes what the sources of replicated queues have in addition."""

    @property
    def leased(self) -> tuple[str, int]:
        """The session's id, which is empty between two sessions, and how many of its records
        consumers hold or have settled without an answer."""

    def is_held_back(self) -> bool:
        """Returns whether a pause or a rate limit makes the queue look empty for now."""

    def is_standby(self, receiver: PushReceiver) -> bool:
        """Returns whether another consumer of this source gets all of its messages."""

    def interrupting(self) -> AbstractContextManager[None]:
        """Makes the requeues that are sent while the block runs count as no failed attempts."""


class ReadOnlySource:
    """The base of sources that read without leasing. Their receipts are ReadReceipts."""

    def has_ready(self) -> bool:
        return False

    def settle(
        self,
        receipts: Sequence[Receipt],
        disposition: Disposition,
        *,
        reason: str = "",
        headers: bytes = b"",
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        """Has nothing to do."""

    def partition_and_offset(self, receipt: Receipt) -> tuple[int, int]:
        assert isinstance(receipt, ReadReceipt)
        return receipt.partition, receipt.offset

    def enlist(
        self, receipts: Sequence[Receipt], disposition: Disposition
    ) -> AbstractContextManager[None]:
        return nullcontext()

    async def quiesce(self) -> None:
        """Has nothing that others could receive."""

    async def flush(self) -> None:
        """Has nothing to wait for."""
