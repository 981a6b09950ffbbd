"""Adds helpers for consumer groups to the caller of tests/simulation/entries."""

from __future__ import annotations

from tests.simulation.entries.harness import Caller


class Member(Caller):
    async def fill(self, count: int, first: int = 1) -> None:
        """Adds the entries `1-0`, `2-0` and so on to the stream `s`."""
        await self.pipeline([f"XADD s {n} value {n}" for n in range(first, first + count)])

    async def read(self, consumer: str, options: str = "", position: str = ">") -> list[int]:
        """Returns the numbers of the entries that the group `g` delivers from `s`."""
        reply = await self(f"XREADGROUP GROUP g {consumer} {options} STREAMS s {position}")
        assert not isinstance(reply, str), reply
        return [number(entry[0]) for entry in reply[b"s"]] if reply else []

    async def pending(self, key: str = "s") -> dict[int, tuple[str, int]]:
        """Returns the consumer and the delivery count of each pending entry of the group `g`."""
        rows = await self(f"XPENDING {key} g - + 100000")
        return {number(row[0]): (row[1].decode(), row[3]) for row in rows}


def number(entry_id: bytes) -> int:
    return int(entry_id.partition(b"-")[0])
