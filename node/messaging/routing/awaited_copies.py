"""Sends routed messages for a caller that awaits their results instead of taking a callback."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from node.base.rpc.call import Deadline
from node.log.produce.send_queues import no_room
from node.messaging.routing.copies import CopySender
from node.messaging.routing.slices import send_in_slices
from node.messaging.routing.submission import (
    CopySequence,
    Failures,
    RefusalListener,
    RoutedMessage,
)


async def store_copies(
    sender: CopySender,
    messages: Sequence[RoutedMessage],
    deadline: Deadline,
    transaction: bytes = b"",
    on_refusal: RefusalListener | None = None,
    *,
    ignores_subscribers: bool = False,
) -> Failures:
    """Waits until the node has room for more unanswered copies, and then for the results.

    Transient queues hold back the copies of a `transaction` until it commits. `on_refusal` is
    called for each copy that is not stored. `CopySequence` explains `ignores_subscribers`.
    """
    try:
        async with asyncio.timeout_at(deadline.at):
            await sender.back_pressure.room(sender.back_pressure.topics_of(messages))
    except TimeoutError:
        raise no_room() from None
    sequence = CopySequence(
        sender.work,
        transaction=transaction,
        on_refusal=on_refusal,
        ignores_subscribers=ignores_subscribers,
    )

    def send_slice(some: Sequence[RoutedMessage], done: Callable[[Failures], None]) -> None:
        sender.send(sequence, some, [None] * len(some), deadline.at, done)

    return await send_in_slices(messages, send_slice)
