"""Lists items of partitions in pages, ordered by partition and then by id."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import AT_ONCE_MAX, ask_all
from node.base.rpc.paging import after_of, page_size, token_of
from node.store.metadata.partition_router import no_partition
from node.store.metadata.topics.model import Topic
from quorumq.v1.admin_pb2 import ListLeasesRequest, ListProducersRequest

# Takes a group id and a page token, and returns the items and the next token of one partition.
# These tokens are the id of the last item, in decimal.
type Ask[T] = Callable[[int, str], Awaitable[tuple[Sequence[T], str]]]


async def partition_page[T](
    topic: Topic,
    request: ListLeasesRequest | ListProducersRequest,
    ask: Ask[T],
    id_of: Callable[[T], int],
) -> tuple[list[T], str]:
    """Returns the requested page and the token of the next one. Raises RequestRefused."""
    first, after = decode_page_token(request.page_token)
    named = [request.partition] if request.HasField("partition") else []
    partitions = chosen_partitions(topic, named)
    rest = [partition for partition in partitions if partition >= first]
    page: list[T] = []

    async def ask_one(partition: int) -> tuple[Sequence[T], str]:
        return await ask(topic.group_ids[partition], str(after if partition == first else 0))

    for at in range(0, len(rest), AT_ONCE_MAX):
        asked = rest[at : at + AT_ONCE_MAX]
        for partition, answer in zip(asked, await ask_all(asked, ask_one), strict=True):
            if isinstance(answer, RequestRefused):
                raise answer
            items, next_after = answer
            room = page_size(request.page_size) - len(page)
            if len(items) > room:
                page += items[:room]
                # Full before this partition: the next page begins with its first item.
                return page, encode_page_token(partition, id_of(items[room - 1]) if room else 0)
            page += items
            if int(next_after or 0):
                return page, encode_page_token(partition, int(next_after))
    return page, ""


def chosen_partitions(topic: Topic, wanted: Sequence[int]) -> list[int]:
    """Returns the wanted partitions in order, or all if none is named."""
    if wanted and max(wanted) >= topic.partitions:
        raise no_partition(topic, max(wanted))
    return sorted(set(wanted) or range(topic.partitions))


def encode_page_token(partition: int, after: int) -> str:
    """Returns the token of the page that begins after this id in this partition."""
    return token_of(f"{partition}/{after}")


def decode_page_token(page_token: str) -> tuple[int, int]:
    """Decodes a `encode_page_token`. Raises BAD_REQUEST."""
    after = after_of(page_token)
    if after is None:
        return 0, 0
    partition, _, item_id = after.partition("/")
    if not (partition.isdecimal() and item_id.isdecimal()):
        raise bad_request("page_token", f"{page_token!r} is no token of this list")
    return int(partition), int(item_id)
