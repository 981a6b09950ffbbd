"""Connects to a Redis source, and sends it pipelines of commands that only read."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ssl import SSLContext
from typing import Any
from urllib.parse import urlsplit

from redis.asyncio import Connection
from redis.exceptions import AuthenticationError, RedisError, ResponseError

from node.api.mirrors.sources import MirrorRun, SourceError
from node.base.rpc.errors import bad_request

Command = Sequence[bytes | str | int]

_CONNECTIONS = 4
_CONNECT_TIMEOUT_S = 5.0
_REPLY_TIMEOUT_S = 30.0
_PORT = 6379
_VERSION_MIN = 7
_DATABASE = re.compile(r"/?([0-9]{0,9})")
# Fields of INFO of which at least one changes with every write. Saving resets the first.
_COUNTERS = (
    *("rdb_changes_since_last_save", "rdb_saves", "rdb_last_save_time"),
    *("expired_keys", "evicted_keys", "run_id", "master_replid"),
)


def address_of(source: str) -> tuple[str, int, int]:
    """Returns the host, the port and the database. Raises RequestRefused."""
    with suppress(ValueError):
        parts = urlsplit(source)
        database = _DATABASE.fullmatch(parts.path)
        if parts.hostname and database and not (parts.query or parts.fragment) and parts.port != 0:
            return parts.hostname, parts.port or _PORT, int(database[1] or 0)
    raise bad_request("config.source", "must have the form redis://HOST[:PORT][/DATABASE]")


class _Connection(Connection):
    """Takes a ready TLS context, because the library reads a client's key only from a file."""

    tls: SSLContext | None = None

    def _connection_arguments(self) -> Mapping[str, object]:
        return {"host": self.host, "port": self.port, "ssl": self.tls}


class Link:
    """A pool of connections to the source. After a failure every call raises SourceError: it never
    reconnects, because the server may then have other data."""

    def __init__(self, run: MirrorRun) -> None:
        host, port, database = address_of(run.config.source)
        tls = run.ssl_context()
        self._password = run.secrets.password or run.secrets.token
        self._failure = ""
        self._connections = [
            _Connection(
                host=host,
                port=port,
                db=database,
                username=run.config.user or None,
                password=self._password or None,
                protocol=2,
                driver_info=None,
                socket_timeout=None,
                socket_connect_timeout=_CONNECT_TIMEOUT_S,
            )
            for _ in range(_CONNECTIONS)
        ]
        # The connections are used in rotation, so that the server closes none for being idle.
        self._free = asyncio.Queue[_Connection]()
        for connection in self._connections:
            connection.tls = tls
            self._free.put_nowait(connection)

    async def aclose(self) -> None:
        for connection in self._connections:
            with suppress(RedisError, OSError):
                await connection.disconnect(nowait=True)

    async def ask(self, *commands: Command) -> list[Any]:
        """Returns the replies, among which an error is a ResponseError."""
        connection = await self._free.get()
        try:
            if not self._failure:
                async with asyncio.timeout(_REPLY_TIMEOUT_S):
                    await connection.send_packed_command(connection.pack_commands(commands))
                    return [await _reply(connection) for _ in commands]
        except TimeoutError:
            self._failure = f"Redis has not answered for {_REPLY_TIMEOUT_S:.0f} s"
        except AuthenticationError as error:
            self._failure = f"Redis has refused the login: {self.describe(error)}"
        except (RedisError, OSError) as error:
            self._failure = f"Redis is unavailable: {self.describe(error)}"
        finally:
            self._free.put_nowait(connection)
        raise SourceError(self._failure)

    async def call(self, *command: bytes | str | int) -> Any:
        """Runs a command without which the mirror cannot continue."""
        (reply,) = await self.ask(command)
        if isinstance(reply, ResponseError):
            raise SourceError(f"Redis has refused {command[0]!s}: {self.describe(reply)}")
        return reply

    def describe(self, error: Exception) -> str:
        """Returns the error's text without the password or any arguments that the server quotes."""
        text = str(error).partition(", with args beginning with")[0]
        return (text.replace(self._password, "***") if self._password else text)[:300]

    async def change_mark(self) -> tuple[str, ...] | None:
        """Checks that the server can be copied. Returns a value that changes with its data, or None
        if it has no such counters."""
        lines = (await self.call("INFO")).decode(errors="replace").splitlines()
        info = dict(line.partition(":")[::2] for line in lines)
        if info.get("cluster_enabled") == "1":
            raise SourceError("Redis Cluster is not supported, only a single primary or a replica")
        if info.get("redis_mode") == "sentinel":
            raise SourceError("this is a Sentinel; use the address of the primary")
        version = info.get("redis_version", "")
        major = version.partition(".")[0]
        if major.isdecimal() and int(major) < _VERSION_MIN:
            text = f"Redis {version[:20]} does not count the entries of a stream"
            raise SourceError(f"{text}; upgrade it to {_VERSION_MIN}.0 or later")
        if info.get("master_link_status") == "down":
            raise SourceError("this replica of Redis has lost its primary, and may be outdated")
        return tuple(info.get(name, "") for name in _COUNTERS) if _COUNTERS[0] in info else None


async def _reply(connection: Connection) -> Any:
    try:
        return await connection.read_response()
    except ResponseError as error:
        return error.with_traceback(None)
