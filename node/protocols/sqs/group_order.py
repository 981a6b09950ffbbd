"""Keeps the entries of a FIFO batch from overtaking one that a full queue has refused.

A queue with a length limit decides for each message. It may refuse the first entry of a batch and
take the second, which is smaller, or for which a consumer has just made room. When the sender then
repeats the first entry, their group is out of order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence

from node.protocols.sqs.call import EntryResult
from node.protocols.sqs.errors import SqsError


async def send_in_group_order[T](
    messages: Sequence[T],
    group_of: Callable[[T], Hashable],
    send: Callable[[Sequence[T]], Awaitable[list[EntryResult]]],
) -> list[EntryResult]:
    """Sends one message of each group at a time. Those behind a failed one get its error."""
    waiting: dict[Hashable, list[int]] = {}
    for index, message in enumerate(messages):
        waiting.setdefault(group_of(message), []).append(index)
    results: dict[int, EntryResult] = {}
    while groups := [indexes for indexes in waiting.values() if indexes]:
        answers = await send([messages[indexes[0]] for indexes in groups])
        for indexes, answer in zip(groups, answers, strict=True):
            results[indexes.pop(0)] = answer
            if isinstance(answer, SqsError):
                results |= dict.fromkeys(indexes, answer)
                indexes.clear()
    return [results[index] for index in range(len(messages))]
