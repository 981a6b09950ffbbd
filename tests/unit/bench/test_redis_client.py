"""The benchmark's Redis client finds the end of a reply, and errors, however the bytes arrive."""

from __future__ import annotations

import asyncio

import pytest

from bench.cluster import ClusterFailed
from bench.compare.redis_client import LineReceiver

ID_REPLY = b"$3\r\n1-0\r\n"


async def test_it_waits_for_the_last_byte_of_the_replies() -> None:
    receiver = LineReceiver()
    waiting = asyncio.create_task(receiver.wait(4))
    for byte in 2 * ID_REPLY:
        await asyncio.sleep(0)
        assert not waiting.done()
        receiver.data_received(bytes([byte]))
    await waiting


@pytest.mark.parametrize("cut", range(1, 12))
async def test_an_error_is_not_counted_as_a_reply(cut: int) -> None:
    receiver, replies = LineReceiver(), ID_REPLY + b"-ERR full\r\n"
    receiver.data_received(replies[:cut])
    receiver.data_received(replies[cut:])
    with pytest.raises(ClusterFailed, match="replied b'-"):
        await receiver.wait(3)


async def test_a_closed_connection_ends_the_wait() -> None:
    receiver = LineReceiver()
    asyncio.get_running_loop().call_soon(receiver.connection_lost, None)
    with pytest.raises(ClusterFailed, match="closed"):
        await receiver.wait(1)
