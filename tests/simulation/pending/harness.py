"""Adds the commands for consumer groups to the caller of tests/simulation/entries."""

from __future__ import annotations

from typing import Any

from node.protocols.redis.entry_reading import xinfo_stream
from node.protocols.redis.group_commands import HANDLERS, full_groups
from node.protocols.redis.handlers import CommandError
from tests.simulation.entries.harness import Caller, plain


class Member(Caller):
    async def __call__(self, line: str, *more: bytes) -> Any:
        name, *words = line.split()
        name, args = name.lower(), [*map(str.encode, words), *more]
        try:
            if (name, words[0].lower()) == ("xinfo", "stream"):
                return plain(await xinfo_stream(self, args, full_groups))
            if handler := HANDLERS.get(name) or HANDLERS.get(f"{name}|{words[0].lower()}"):
                return plain(await handler(self, args))
        except CommandError as error:
            return str(error)
        return await super().__call__(line, *more)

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
