"""Tracks the deliveries that the client of a protocol adapter has not settled yet.

A *tag* is the number by which the client refers to a delivery, and a *receipt* is what the
message's source needs in order to settle it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import takewhile
from operator import itemgetter
from typing import Any, NamedTuple

from node.delivery.push.source import Disposition, Receipt, SettlingSource
from quorumq.v1.messaging_pb2 import AckRequest, CommitRequest

SETTLED_PER_TURN = 5_000

# A delivery is a tuple, because one is built for each message. It begins with the adapter's
# consumer, which has a `source`, and that source's receipt. The adapter may add further fields.
type Tagged[D: tuple[Any, ...]] = list[tuple[int, D]]
receipt_of = itemgetter(1)


class Settlement[D: tuple[Any, ...]](NamedTuple):
    """Holds deliveries that have left their ledger but have not reached their source."""

    taken: Tagged[D]
    disposition: Disposition
    reason: str = ""  # of a rejection


class TransactionInputs(NamedTuple):
    """Describes what a transaction consumes. Only replicated queues take part in its commit, so it
    may have `consumed` messages without any `acks`."""

    acks: Sequence[AckRequest] = ()
    consumed: Sequence[tuple[SettlingSource, Sequence[Receipt]]] = ()
    positions: Sequence[CommitRequest] = ()  # Only native transactions have them.

    def joined(self, other: TransactionInputs) -> TransactionInputs:
        return TransactionInputs([*self.acks, *other.acks], [*self.consumed, *other.consumed])

    def postpone(self) -> None:
        """Keeps the inputs of a transaction that would fail again from blocking their queues."""
        for _, receipts in self.consumed:
            for receipt in receipts:
                receipt.postpone()


NO_INPUTS = TransactionInputs()


class DeliveryLedger[D: tuple[Any, ...]]:
    """Maps delivery tags to deliveries. The adapter adds to `outstanding`, with increasing tags."""

    def __init__(self) -> None:
        self.outstanding: OrderedDict[int, D] = OrderedDict()

    def take(self, tag: int, is_cumulative: bool, first: int = 0) -> Tagged[D]:
        """Removes one delivery, or all from `first` up to it. An unknown tag removes nothing."""
        outstanding = self.outstanding
        if tag not in outstanding:
            return []
        if not is_cumulative:
            return [(tag, outstanding.pop(tag))]
        tags = list(takewhile(tag.__ge__, outstanding))
        return [(one, outstanding.pop(one)) for one in tags if one >= first]

    def take_all(self) -> Tagged[D]:
        taken = list(self.outstanding.items())
        self.outstanding.clear()
        return taken

    def restore(self, settlements: Iterable[Settlement[D]]) -> None:
        """Makes deliveries outstanding again, because their transaction was rolled back."""
        taken = (one for settlement in settlements for one in settlement.taken)
        self.outstanding = OrderedDict(sorted([*self.outstanding.items(), *taken]))


def by_consumer[D: tuple[Any, ...]](taken: Tagged[D]) -> dict[Any, list[D]]:
    groups: dict[Any, list[D]] = {}
    for _, delivery in taken:
        consumer = delivery[0]
        if consumer in groups:
            groups[consumer].append(delivery)
        else:
            groups[consumer] = [delivery]
    return groups


async def enlist[D: tuple[Any, ...]](
    settlements: Iterable[Settlement[D]], stack: ExitStack
) -> tuple[TransactionInputs, list[Settlement[D]]]:
    """Lends deliveries to a committing transaction until `stack` exits. Raises RequestRefused.

    Returns the inputs to commit, and the settlements to pass to the sources after the commit.
    """
    groups: dict[tuple[SettlingSource, Disposition, str], Tagged[D]] = {}
    for taken, disposition, reason in settlements:
        for tagged in taken:
            _, delivery = tagged
            consumer = delivery[0]
            groups.setdefault((consumer.source, disposition, reason), []).append(tagged)
    acks = []
    afterwards = []
    consumed = []
    for (source, disposition, reason), taken in groups.items():
        # A lost lease has the effect of a requeue, which therefore cannot fail and is not enlisted.
        is_enlisted = disposition in (Disposition.ACKNOWLEDGE, Disposition.REJECT)
        for first in range(0, len(taken), SETTLED_PER_TURN):
            if first:
                await asyncio.sleep(0)
            part = taken[first : first + SETTLED_PER_TURN]
            request = None
            if is_enlisted:
                receipts = [receipt_of(delivery) for _, delivery in part]
                consumed.append((source, receipts))
                request = stack.enter_context(source.enlist(receipts, disposition))
            if request is not None:
                if reason:
                    _set_dead_letter_reasons(request, reason)
                acks.append(request)
            outcome = disposition if request is None else Disposition.COMMITTED
            afterwards.append(Settlement(part, outcome, reason))
    return TransactionInputs(acks, consumed), afterwards


def _set_dead_letter_reasons(request: AckRequest, reason: str) -> None:
    for settlement in request.settlements:
        if settlement.HasField("dead_letter"):
            settlement.dead_letter.reason = reason
