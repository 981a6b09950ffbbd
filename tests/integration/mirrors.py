"""Waits for the mirrors of real clusters."""

from __future__ import annotations

from collections.abc import Callable

from quorumq import Client
from quorumq.v1 import mirrors_pb2 as pb
from tests.integration.watching import until_none


async def until_mirror(client: Client, name: str, condition: Callable[[pb.Mirror], object]) -> None:
    async def pending() -> str:
        mirror = await client.mirrors.get_mirror(name)
        return "" if condition(mirror) else str(mirror)

    await until_none(pending)


def is_promoted(mirror: pb.Mirror) -> bool:
    return mirror.state == pb.MIRROR_STATE_PROMOTED


async def values(client: Client, topic: str) -> list[bytes | None]:
    async with client.reader(topic, follow=False) as reader:
        return [record.value async for record in reader]
