"""Lists of what partitions hold, in pages: by partition, then by an id that rises within it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import AT_ONCE_MAX, ask_all
from node.base.rpc.paging import after_of, token_of
from node.store.metadata.partition_router import no_partition
from node.store.metadata.topics.model import Topic

T = TypeVar("T")

# (partition, id before the first, how many at most) -> those that follow, and the id that a next
# page begins behind; 0 = there are no more.
Ask = Callable[[int, int, int], Awaitable[tuple[list[T], int]]]


async def partition_page(
    topic: Topic,
    partition: int | None,
    ask: Ask[T],
    *,
    id_of: Callable[[T], int],
    size: int,
    page_token: str,
) -> tuple[list[T], str]:
    """Of one partition or all: up to `size` items behind the page before, and the token of the next
    one. Raises RequestRefused: what a partition refused, PARTITION_NOT_FOUND, BAD_REQUEST."""
    first, after = place_of(page_token)
    if partition is not None and partition >= topic.partitions:
        raise no_partition(topic, partition)
    partitions = range(topic.partitions) if partition is None else [partition]
    rest = [number for number in partitions if number >= first]
    found: list[T] = []

    async def ask_one(number: int) -> tuple[list[T], int]:
        return await ask(number, after if number == first else 0, size)

    for at in range(0, len(rest), AT_ONCE_MAX):
        asked = rest[at : at + AT_ONCE_MAX]
        for number, answer in zip(asked, await ask_all(asked, ask_one), strict=True):
            if isinstance(answer, RequestRefused):
                raise answer
            items, next_after = answer
            room = size - len(found)
            if len(items) > room:
                found += items[:room]
                # Full before this partition: the next page begins with its first item.
                return found, place_token(number, id_of(items[room - 1]) if room else 0)
            found += items
            if next_after:
                return found, place_token(number, next_after)
    return found, ""


def chosen_partitions(topic: Topic, wanted: Sequence[int]) -> list[int]:
    """Returns the wanted partitions in order, or all if none is named."""
    if wanted and max(wanted) >= topic.partitions:
        raise no_partition(topic, max(wanted))
    return sorted(set(wanted) or range(topic.partitions))


def place_token(partition: int, after: int) -> str:
    """The next page begins in this partition, behind this id."""
    return token_of(f"{partition}/{after}")


def place_of(page_token: str) -> tuple[int, int]:
    """The partition that the next page begins in, and behind which id. Raises RequestRefused
    BAD_REQUEST."""
    after = after_of(page_token)
    if after is None:
        return 0, 0
    partition, _, item_id = after.partition("/")
    if not (partition.isdecimal() and item_id.isdecimal()):
        raise bad_request("page_token", f"{page_token!r} is no token of this list")
    return int(partition), int(item_id)
