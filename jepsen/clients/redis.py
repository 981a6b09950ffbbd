"""Sends stream commands through redis-py, which is told never to repeat one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redis import RedisError, ResponseError
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from jepsen.access import ClientAccess
from jepsen.security import USER

PORT = 6379
TIMEOUT_S = 5.0
_PASSING_ERRORS = ("TRYAGAIN", "outcome unknown")

Command = Sequence[str | int]


class RedisIndeterminate(Exception):
    """The commands may have taken effect, or may still do so."""


class RedisRejected(Exception):
    """A valid command received an error that a client would not retry."""


class RedisLink:
    """Holds one connection to one node. Replies are returned as redis-py's parser yields them."""

    def __init__(self, host: str, access: ClientAccess, *, version: int) -> None:
        self._redis = Redis(
            host=host,
            port=PORT,
            protocol=version,
            username=None if access.token is None else USER,
            password=access.token,
            ssl=access.ca_file is not None,
            ssl_ca_certs=None if access.ca_file is None else str(access.ca_file),
            socket_timeout=TIMEOUT_S,
            socket_connect_timeout=TIMEOUT_S,
            retry=Retry(NoBackoff(), 0),
            decode_responses=True,
        )
        self._redis.response_callbacks.clear()

    async def call(self, *command: str | int) -> Any:
        (reply,) = await self.pipeline([command])
        return reply

    async def pipeline(self, commands: Sequence[Command], *, is_atomic: bool = False) -> list[Any]:
        """Raises RedisIndeterminate or RedisRejected unless every command succeeds."""
        pipeline = self._redis.pipeline(transaction=is_atomic)
        for command in commands:
            pipeline.execute_command(*command)
        try:
            return list(await pipeline.execute())
        except (RedisError, OSError) as error:
            text = f"{type(error).__name__}: {error}"
            if type(error) is ResponseError and not any(word in text for word in _PASSING_ERRORS):
                raise RedisRejected(text) from error
            raise RedisIndeterminate(text) from error

    async def close(self) -> None:
        await self._redis.aclose()


def entries_of(reply: list[Any]) -> list[tuple[str, int]]:
    """Returns ids and values. Damaged fields yield -1, which nobody sends."""
    return [(entry_id, _value_of(fields or [])) for entry_id, fields in reply]


def stream_entries_of(reply: Any) -> list[tuple[str, int]]:
    """Returns the entries in the reply to an XREAD or XREADGROUP of one stream."""
    return [entry for entries in dict(reply or ()).values() for entry in entries_of(entries)]


def _value_of(fields: list[str]) -> int:
    return int(fields[1]) if len(fields) == 2 and fields[0] == "n" and fields[1].isdigit() else -1
