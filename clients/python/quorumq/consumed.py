"""Consumed records and their settlement states.

At 100,000 records per second, each may cost only a few microseconds. Records are therefore built by
the interpreter's own loops, settling one writes a single byte, and runs of equal bytes are sent as
ranges.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from itertools import chain, repeat
from types import TracebackType
from typing import Any, NamedTuple, Protocol

from quorumq.arguments import (
    Duration,
    milliseconds,
    wrong_type,
)
from quorumq.checking import YEAR_MS
from quorumq.read_batch import ReadBatch
from quorumq.records import (
    Header,
    Headers,
    HeaderValue,
    Record,
    encoded_header,
    header_pairs,
    protocol_data_of,
)
from quorumq.v1 import messaging_pb2

REASON_BYTES_MAX = 1_000
EXTEND_MS_MIN, EXTEND_MS_MAX = 1_000, 43_200_000
LETTER_HEADERS_MAX, LETTER_HEADERS_BYTES_MAX = 100, 32_000
_DEAD_LETTER_HEADER = "quorumq-dead-letter-reason"  # only the broker can set it

# How far a record is; a byte each.
NOT_HELD = 0  # an offset between those held
HELD = 1  # with the program, or on its way there
ACKED = 2  # to be told
RELEASED = 3  # to be told
OTHERWISE = 4  # to be told, see `HeldRecords.actions`
TOLD = 5  # not answered yet
SETTLED = 6
LOST = 7  # somebody else may get it
ENLISTED = 8  # A transaction acknowledges it, and has not ended.
UNSEEN = 9  # to be told: it is released, and no handler has seen it

Action = messaging_pb2.Settlement  # of which only `action` is set
ACK = Action(ack=messaging_pb2.Acknowledge())
RELEASE = Action(release=messaging_pb2.Release())
RELEASE_UNSEEN = Action(release=messaging_pb2.Release(undelivered=True))


# The records that one transaction has from one consumer, by delivery and offset.
Enlisted = dict["HeldRecords", dict[int, "ConsumedRecord"]]


class RecordHolder(Protocol):
    """The side of a consumer that transactions use: enlisting.EnlistedRecords."""

    def enlist(self, record: ConsumedRecord, enlisted: Enlisted) -> bool:
        """Adds a record to `enlisted`. Returns False if the program does not hold it."""

    async def wait_for_turn(self, enlisted: Enlisted, deadline: float) -> None:
        """Waits until a commit would skip no record of a stream. Raises QuorumqError."""

    def requests(
        self, enlisted: Enlisted
    ) -> Iterator[tuple[messaging_pb2.AckRequest | messaging_pb2.CommitRequest, int]]:
        """Yields the entries of a step, each with its number of items. Raises LeaseLost."""

    def committed(self, enlisted: Enlisted) -> None: ...
    def aborted(self, enlisted: Enlisted, action: Action, reason: str) -> None:
        """Has the records delivered again. `action` is a retry or a release."""

    def abandoned(self, enlisted: Enlisted) -> None:
        """Lets go of the records of a transaction whose outcome will never be known."""

    def rewind(self, partition: int, first: int, delay_s: float) -> None:
        """Delivers the records of a stream partition again, from the offset `first` on."""


class RecordSettler(Protocol):
    """What tells the nodes: settling.Settler."""

    @property
    def holder(self) -> RecordHolder: ...

    def wait(self, held: HeldRecords) -> None:
        """There is something to be told of these."""

    def extend(self, held: HeldRecords, lease_ms: int | None, offset: int) -> None: ...
    def settled(self, held: HeldRecords, offset: int) -> Awaitable[None] | None:
        """Waits for the outcome: by blocking, or by returning a coroutine."""

    def give_again(self, record: ConsumedRecord, action: Action) -> None:
        """Of a stream subscription: the consumer itself delivers it again."""


class ConsumedRecord(NamedTuple):
    """A record that a consumer holds until the program settles it.

    Settle it with `ack`, `retry`, `release` or `dead_letter`, or let `process` choose. Only the
    first settlement counts. The four methods are not coroutines: they return immediately, and the
    settlement is sent in the background. `settled` waits for its confirmation.

    ```python
    await client.admin.create_topic("mails")
    await client.admin.create_subscription("mails", "senders", kind="queue")
    await client.send("mails", b"welcome")

    async with client.consumer("mails", "senders") as consumer:
        async for record in consumer:
            print(record.value, record.failed_attempts)
            if record.failed_attempts == 0:
                record.retry(delay_ms=10, reason="the mail server is busy")
            else:
                record.ack()
                break
    ```

    ```text
    b'welcome' 0
    b'welcome' 1
    ```

    It has the attributes of a `Record`, such as `key`, `value` and `headers`, and the following.

    Attributes:
        delivery_count: The number of deliveries, including this one.
        failed_attempts: The number of earlier deliveries that failed, as by a retry or an expired
            lease.
        held: Internal state of the library.
    """

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]
    timestamp_ms: int
    append_time_ms: int
    subject: str
    priority: int
    dedup_id: str
    deliver_at_ms: int
    expires_at_ms: int
    delivery_count: int
    failed_attempts: int
    held: HeldRecords

    @property
    def header_map(self) -> dict[str, HeaderValue]:
        """Returns the headers as a new dict. If a name repeats, its last value wins."""
        return {header.name: header.value for header in self.headers}

    @property
    def protocol_data(self) -> bytes:
        """Returns what only the sender's protocol can show, such as AMQP's properties.

        It is opaque. To copy a record whole, send it in `RecordOptions`.
        """
        return protocol_data_of(self.headers)

    def ack(self) -> None:
        """Acknowledges the record as processed.

        The record can still be redelivered if the process exits or loses the lease before the
        broker has stored the acknowledgement. A stream subscription stores one position for each
        partition, which advances only when all earlier records are acknowledged too.
        """
        held = self.held
        index = self.offset - held.first_offset
        if held.states[index] == HELD and (not held.again or held.is_latest(self)):
            held.states[index] = ACKED
            if not held.is_waiting:
                held.settler.wait(held)

    def release(self) -> None:
        """Returns the record unprocessed, for immediate redelivery.

        This is not a failed attempt, unless the subscription has `count_every_delivery`.
        """
        self.held.settle(self, RELEASED, RELEASE)

    def retry(self, *, delay_ms: Duration | None = None, reason: str = "") -> None:
        """Counts a failed attempt, and has the record redelivered after a delay.

        When a record reaches the subscription's `failed_attempts_max`, it is dead-lettered instead.
        A stream subscription redelivers to the same consumer.

        Args:
            delay_ms: The delay. The default is the subscription's backoff.
            reason: A description of the failure for operators, truncated to 1,000 bytes.

        Raises:
            ValueError: The delay is negative or longer than a year.
        """
        delay_ms = milliseconds("delay_ms", delay_ms)
        if delay_ms is not None and not 0 <= delay_ms <= YEAR_MS:
            raise ValueError(f"delay_ms is 0 to {YEAR_MS}, one year, not {delay_ms}")
        action = Action(retry=messaging_pb2.Retry(delay_ms=delay_ms, reason=cut_reason(reason)))
        self.held.settle(self, OTHERWISE, action)

    def dead_letter(self, *, reason: str = "", headers: Headers = ()) -> None:
        """Moves the record to the subscription's dead-letter target.

        A queue without one keeps the record, and a stream subscription without one retries it.

        Args:
            reason: A description of the failure for operators, truncated to 1,000 bytes.
            headers: Headers to add to the dead letter.

        Raises:
            ValueError: There are more than 100 headers, or they exceed 32,000 bytes in total.
        """
        headers = header_pairs(headers)
        letter = messaging_pb2.DeadLetter(headers=[encoded_header(header) for header in headers])
        if len(headers) > LETTER_HEADERS_MAX or letter.ByteSize() > LETTER_HEADERS_BYTES_MAX:
            raise ValueError(
                f"{len(headers)} headers of {letter.ByteSize()} bytes: a dead letter gets at most"
                f" {LETTER_HEADERS_MAX} of {LETTER_HEADERS_BYTES_MAX} bytes together"
            )
        letter.reason = cut_reason(reason)
        self.held.settle(self, OTHERWISE, Action(dead_letter=letter))

    def discard(self) -> None:
        """Removes the record from its queue for good, without making it a dead letter.

        Raises:
            FeatureNotEnabled: The subscription is a stream, where `ack` skips a record.
        """
        letter = messaging_pb2.DeadLetter(discard=True)
        self.held.settle(self, OTHERWISE, Action(dead_letter=letter))

    def extend(self, lease_ms: Duration | None = None) -> None:
        """Sets this record's lease to expire `lease_ms` from now, by default the consumer's.

        This is rarely needed, because the consumer renews leases for up to `max_processing_ms`. It
        has no effect on a stream, or on a lease that lasts as long as the session.

        Raises:
            ValueError: `lease_ms` is less than 1 second or more than 12 hours.
        """
        lease_ms = milliseconds("lease_ms", lease_ms)
        if lease_ms is not None and not EXTEND_MS_MIN <= lease_ms <= EXTEND_MS_MAX:
            raise ValueError(f"lease_ms is {EXTEND_MS_MIN} to {EXTEND_MS_MAX}, not {lease_ms}")
        self.held.settler.extend(self.held, lease_ms, self.offset)

    def settled(self) -> Any:
        """Waits until the broker has stored the settlement. Settle the record first.

        With the asyncio client, await the result. With the blocking client, the call blocks.

        Raises:
            LeaseLost: The consumer no longer held the record, so it may be redelivered. If the
                error's `outcome_known` is false, the settlement may have been stored nevertheless.
        """
        return self.held.settler.settled(self.held, self.offset)

    def process(self) -> Processing:
        """Returns a context manager, for `with` or `async with`, that settles the record.

        The record is acknowledged if the block completes, retried if it raises an exception, and
        released if it is cancelled or interrupted. The exception is not suppressed.
        """
        return self.held.processing(self)


class Processing:
    """See `ConsumedRecord.process`."""

    __slots__ = ("_record",)

    def __init__(self, record: ConsumedRecord) -> None:
        self._record = record

    async def __aenter__(self) -> ConsumedRecord:
        return self._record

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.__exit__(kind, error, traceback)

    def __enter__(self) -> ConsumedRecord:
        return self._record

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            self._record.ack()
        elif isinstance(error, Exception):
            self._record.retry(reason=f"{type(error).__name__}: {error}")
        else:
            self._record.release()


# From a tuple of its fields, without a call of Python.
_consumed: Callable[[Iterable[object]], ConsumedRecord] = partial(tuple.__new__, ConsumedRecord)


class HeldRecords:
    """What one delivery gave this consumer, and how far each record of it is.

    `states`: of each offset from `first_offset` on. `left`: how many are neither settled nor lost.
    `again`: of a stream subscription, the delivery_count of those that were given again, by offset.
    `actions`: of those that are settled OTHERWISE, by offset. `asked_below`: of a stream
    subscription, acknowledged records below this offset may be committed, whatever was answered.
    `batch`: of a stream subscription, the records, for rewinding. `is_transactional`: a transaction
    has enlisted or rewound some of them."""

    __slots__ = (
        "_only",
        "_parts",
        "actions",
        "active_at",
        "again",
        "asked_below",
        "batch",
        "extension",
        "first_offset",
        "has_passed",
        "is_begun",
        "is_transactional",
        "is_waiting",
        "lease_id",
        "left",
        "partition",
        "record_extensions",
        "settler",
        "states",
        "undecided",
        "waiters",
    )

    processing = Processing  # A traced consumer's subclass overrides it.

    def __init__(self, settler: RecordSettler, partition: int, lease_id: int) -> None:
        self.settler = settler
        self.partition = partition
        self.lease_id = lease_id
        self.first_offset = 0
        self.states = bytearray()
        self.left = 0
        self.actions: dict[int, Action] = {}
        self.again: dict[int, int] = {}
        self.waiters: dict[int, asyncio.Future[None]] = {}  # for the outcome, by offset
        self.is_waiting = False  # there is something to be told
        self.is_begun = False  # the program has got some of it
        self.extension: Action | None = None  # the last one that was asked for
        self.record_extensions: dict[int, tuple[float, Action]] = {}  # by offset, with deadline
        self.has_passed: Callable[[int], bool] | None = None  # set if records can expire
        self.active_at = 0.0  # see lease_keeper.py
        self.asked_below = 0
        self.undecided = 0
        self.batch: ReadBatch | None = None
        self.is_transactional = False
        self._parts: list[tuple[ReadBatch, int, int]] = []
        self._only: tuple[object, ...] = ()  # the fields of a single record, in place of `_parts`

    def hold(
        self, batch: ReadBatch, ranges: Sequence[messaging_pb2.DeliveryRange], behind: int
    ) -> None:
        """Those records of `batch` that `ranges` name, rising, and that are behind this offset."""
        for told in ranges:
            part = batch if len(ranges) == 1 else copy(batch)
            part.cut(max(told.first, behind + 1), told.last + 1)
            if len(part):
                self._parts.append((part, told.delivery_count, told.failed_attempts))
                self._add(part.offsets)

    def hold_one(self, record: Record, told: messaging_pb2.DeliveryRange) -> None:
        """Works like `hold` for a delivery of one record, which a small window makes common."""
        self._only = (*record, told.delivery_count, told.failed_attempts)
        self.first_offset, self.left = record.offset, 1
        self.states.append(HELD)

    def records(self, unread: Iterator[HeldRecords]) -> Iterator[ConsumedRecord]:
        """Creates the records lazily, once. `unread` repeats this object for each of them, so its
        remaining length counts the unread records at no cost."""
        if only := self._only:
            self._only = ()
            return map(_consumed, map(only.__add__, zip(unread)))
        parts, self._parts = self._parts, []
        return chain.from_iterable(
            map(
                _consumed,
                zip(*part.fields(), repeat(count), repeat(failed), unread, strict=False),
            )
            for part, count, failed in parts
        )

    def admit(self, record: ConsumedRecord) -> bool:
        """Returns False for an expired record, and releases it so that the broker expires it.
        Also returns False for a copy that rewinding has replaced."""
        if self.has_passed is None:
            return not self.is_transactional or self.state_of(record.offset) != LOST
        if not self.has_passed(record.expires_at_ms):
            return True
        if _DEAD_LETTER_HEADER in record.header_map:
            return True  # A dead letter keeps its expiry field, but the broker does not enforce it.
        self.release_unseen(record)
        return False

    def release_unseen(self, record: ConsumedRecord) -> None:
        """Returns a record that no handler has seen, which therefore uses no attempt."""
        self.settle(record, UNSEEN, RELEASE_UNSEEN)

    def settle(self, record: ConsumedRecord, state: int, action: Action) -> None:
        """What the program says, once."""
        index = record.offset - self.first_offset
        if self.states[index] != HELD or not self.is_latest(record):
            return
        if not self.lease_id:
            self.settler.give_again(record, action)
            return
        self.states[index] = state
        if state == OTHERWISE:
            self.actions[record.offset] = action
        if not self.is_waiting:
            self.settler.wait(self)

    def is_latest(self, record: ConsumedRecord) -> bool:
        """Whether it was not given again since: what is said of it counts no more then."""
        return self.again.get(record.offset, record.delivery_count) == record.delivery_count

    def release_all(self) -> None:
        """Returns a delivery of which the program has got nothing."""
        self.states = self.states.replace(bytes((HELD,)), bytes((UNSEEN,)))
        if not self.is_waiting:
            self.settler.wait(self)

    def lose(self) -> int:
        """What the program has said nothing about, for it counts no more; all that is not committed
        of a stream subscription. Gives the number."""
        gone = b"\x01" if self.lease_id else b"\x01\x02\x04\x08"
        count = len(self.states) - len(self.states.translate(None, gone))
        self.states = self.states.translate(bytes(LOST if n in gone else n for n in range(256)))
        return count

    def state_of(self, offset: int) -> int:
        index = offset - self.first_offset
        return self.states[index] if 0 <= index < len(self.states) else NOT_HELD

    def first_undone(self, apart_from: Collection[int] = ()) -> int | None:
        """The first offset that is not acknowledged; None = all are. In a partition that is still
        assigned, a LOST record was rewound, and a later delivery holds it."""
        states = self.states
        if apart_from:
            states = states.copy()
            for offset in apart_from:
                states[offset - self.first_offset] = ACKED
        done = len(states) - len(states.lstrip(b"\x00\x02\x06\x07"))
        return None if done == len(states) else self.first_offset + done

    def commit(self, position: int) -> int:
        """All below it is SETTLED. Gives how many that are new."""
        end = max(0, position - self.first_offset)
        count = self.states.count(ACKED, 0, end)
        self.states[:end] = self.states[:end].replace(b"\x02", b"\x06")
        return count

    def set_states(self, first: int, last: int, state: int) -> None:
        begin, end = first - self.first_offset, last + 1 - self.first_offset
        self.states[begin:end] = bytes((state,)) * (end - begin)

    def tell_waiters(self) -> None:
        """Those who wait for the outcome of what is SETTLED or LOST now."""
        for offset in list(self.waiters):
            if self.states[offset - self.first_offset] in (SETTLED, LOST):
                waiter = self.waiters.pop(offset)
                if not waiter.done():
                    waiter.set_result(None)

    def _add(self, offsets: Sequence[int]) -> None:
        if not self.left:
            self.first_offset = offsets[0]
        self.left += len(offsets)
        if offsets[-1] - offsets[0] + 1 == len(offsets):
            self._skip_to(offsets[0])
            self.states += b"\x01" * len(offsets)
            return
        for offset in offsets:
            self._skip_to(offset)
            self.states.append(HELD)

    def _skip_to(self, offset: int) -> None:
        self.states += bytes(offset - self.first_offset - len(self.states))


def cut_reason(reason: str) -> str:
    """To what nodes take."""
    if not isinstance(reason, str):
        raise wrong_type("reason", "str", reason)
    encoded = reason[:REASON_BYTES_MAX].encode(errors="replace")
    return encoded[:REASON_BYTES_MAX].decode(errors="ignore")
