"""Gives the HTTP adapter the handlers that need the engine for definitions.

Most nodes never get such a request, so the first one imports the engine. It does that in a thread,
because an import would stall the event loop.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from node.api.broker import BrokerApi
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ServerParts
from node.protocols.http.adapter import HttpAdapter
from node.protocols.http.exchange import Exchange, JsonEndpoint, JsonReply
from node.protocols.http.rabbitmq.call import Handler, ManagementCall

if TYPE_CHECKING:
    from node.definitions.callers.console import ConsoleDefinitions

_CONSOLE_PATH = "/console/definitions"
_FILE_BYTES_MAX = 8 << 20


class _Handlers(NamedTuple):
    console: ConsoleDefinitions
    management_import: Handler


class HttpPort(HttpAdapter):
    def __init__(self, node: ServerParts, port: Port) -> None:
        self._handlers: _Handlers | None = None
        self._loading = asyncio.Lock()
        console = (
            JsonEndpoint("GET", _CONSOLE_PATH, "ExportDefinitions", self._export),
            JsonEndpoint("POST", _CONSOLE_PATH, "ImportDefinitions", self._import, _FILE_BYTES_MAX),
        )
        super().__init__(node, port, console, self._management_import)

    async def _export(self, exchange: Exchange) -> JsonReply:
        handlers = await self._loaded()
        return await handlers.console.export_file(exchange)

    async def _import(self, exchange: Exchange) -> JsonReply:
        handlers = await self._loaded()
        return await handlers.console.import_file(exchange)

    async def _management_import(self, call: ManagementCall) -> JsonReply:
        handlers = await self._loaded()
        return await handlers.management_import(call)

    async def _loaded(self) -> _Handlers:
        async with self._loading:
            if self._handlers is None:
                self._handlers = await asyncio.to_thread(_load_handlers, self.node.api)
            return self._handlers


def _load_handlers(api: BrokerApi) -> _Handlers:
    from node.definitions.callers import console, management_api

    return _Handlers(console.ConsoleDefinitions(api), management_api.load)
