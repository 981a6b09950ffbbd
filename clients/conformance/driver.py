"""Starts an adapter and exchanges commands with it."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from base64 import b64encode
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

LANGUAGES = ("python", "go", "java", "typescript")
ROOT = Path(__file__).resolve().parents[2]
LINE_BYTES_MAX = 256 << 20
_PYTHON = os.environ.get("ADAPTER_PYTHON", sys.executable)

Json = dict[str, Any]


class AdapterFailed(Exception):
    """The adapter is not built, or it ended without replying."""


class LibraryError(Exception):
    """An error that a library reported. `fields` is the protocol's ERROR."""

    def __init__(self, fields: Json) -> None:
        super().__init__(json.dumps(fields))
        self.fields = fields


class Adapter:
    """A running adapter. `log` has the lines of its standard error."""

    def __init__(self, language: str, process: asyncio.subprocess.Process) -> None:
        self.language = language
        self.process = process
        self.log: list[str] = []
        self.events: defaultdict[str, asyncio.Queue[Json]] = defaultdict(asyncio.Queue)
        self._numbers = count(1)
        self._pending: dict[int, asyncio.Future[Json]] = {}
        self._has_ended = False

    def send(self, op: str, **arguments: object) -> asyncio.Future[Json]:
        """Writes a command at once and returns the future of its reply."""
        if self._has_ended:
            raise self._failure()
        assert self.process.stdin is not None
        number = next(self._numbers)
        line = json.dumps({"id": number, "op": op, **arguments}, default=_encode)
        self.process.stdin.write(line.encode() + b"\n")
        reply = self._pending[number] = asyncio.get_running_loop().create_future()
        return reply

    async def call(self, op: str, **arguments: object) -> Json:
        """Returns the result of a command. Raises LibraryError and AdapterFailed."""
        reply = await self.send(op, **arguments)
        if "error" in reply:
            raise LibraryError(reply["error"])
        result: Json = reply["ok"]
        return result

    async def open(self, kind: str, **arguments: object) -> RemoteObject:
        """Opens a client, producer, reader, consumer or transaction."""
        name = f"{kind}-{next(self._numbers)}"
        opened = await self.call(f"{kind}.open", **{kind: name}, **arguments)
        return RemoteObject(self, kind, name, opened)

    async def read_replies(self) -> None:
        """Dispatches replies and events until the adapter's output ends."""
        assert self.process.stdout is not None
        try:
            async for line in self.process.stdout:
                message = json.loads(line)
                if "event" in message:
                    self.events[message["consumer"]].put_nowait(message)
                elif not (reply := self._pending.pop(message["id"])).done():
                    reply.set_result(message)
        finally:
            self._has_ended = True
            for reply in self._pending.values():
                if not reply.done():
                    reply.set_exception(self._failure())
                    reply.exception()  # Its caller may have stopped waiting.

    async def read_log(self) -> None:
        """Collects standard error until it ends."""
        assert self.process.stderr is not None
        async for line in self.process.stderr:
            self.log.append(line.decode(errors="replace").rstrip())

    def _failure(self) -> AdapterFailed:
        return AdapterFailed("\n".join([f"the {self.language} adapter ended", *self.log[-20:]]))


class RemoteObject:
    """An object that the suite has opened in an adapter. `opened` is its opening result."""

    def __init__(self, adapter: Adapter, kind: str, name: str, opened: Json) -> None:
        self.adapter = adapter
        self.opened = opened
        self.events = adapter.events[name]
        self._kind = kind
        self._name = name

    async def call(self, op: str, **arguments: object) -> Json:
        """Runs a command on this object. An `op` without a dot is one of the object's own."""
        op = op if "." in op else f"{self._kind}.{op}"
        return await self.adapter.call(op, **{self._kind: self._name}, **arguments)

    async def open(self, kind: str, **arguments: object) -> RemoteObject:
        """Opens a producer, reader, consumer or transaction through this client."""
        return await self.adapter.open(kind, **{self._kind: self._name}, **arguments)


def adapter_command(language: str) -> list[str]:
    """Returns the command that starts an adapter. Raises AdapterFailed if it is not built."""
    if language in ("python", "python_h2"):
        return [_PYTHON, "-m", f"clients.conformance.{language}_adapter"]
    path = ROOT / "clients" / language / "build/adapter"
    if not path.exists():
        raise AdapterFailed(f"{path} is missing; run `make -C clients/{language} adapter`")
    return [str(path)]


@asynccontextmanager
async def running_adapter(
    language: str, *, environment: Mapping[str, str] | None = None, prefix: Sequence[str] = ()
) -> AsyncIterator[Adapter]:
    """Runs an adapter, through the command `prefix` if given, and kills it after the block."""
    process = await asyncio.create_subprocess_exec(
        *prefix,
        *adapter_command(language),
        cwd=ROOT,
        env={**os.environ, **(environment or {})},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        limit=LINE_BYTES_MAX,
    )
    adapter = Adapter(language, process)
    reading = asyncio.gather(adapter.read_replies(), adapter.read_log())
    try:
        yield adapter
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        await reading


def _encode(value: object) -> object:
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if isinstance(value, Message):
        return MessageToDict(value)
    if isinstance(value, Path):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not a value of the adapter protocol")
