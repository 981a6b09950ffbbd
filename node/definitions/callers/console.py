"""Exports, previews and applies definitions for the console.

Every call to the broker is made as the request's caller, so each is authorized and audited. Any
user can send a file, and the node parses it in its own process. The parser therefore limits its
size (parse/limits.py), and only two requests run at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple, cast

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.base.rpc.call import HOLD_S
from node.base.rpc.errors import RequestRefused
from node.definitions.callers import console_reports as reports
from node.definitions.plan.planner import Accepted
from node.definitions.plan.state import ClusterState
from node.definitions.source import DefinitionsSource
from node.protocols.http import json_input
from node.protocols.http.exchange import Exchange, JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq.call import refusal_of
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq import Client, QuorumqError

_REQUEST_S_MAX = 300
_REQUESTS_MAX = 2
_NAME_LENGTH_MAX = 100
_REPORT_BYTES = 1 << 20  # A report can be this large, so it is converted to JSON in a thread.
_REPEAT = "a part may have been applied, and repeating the import completes it"
_USE_THE_CLI = "use `quorumq definitions`, which also completes a partly applied file"


class _Upload(NamedTuple):
    data: bytes
    name: str  # Errors call the file by this name.
    prunes: bool
    # The file is applied if its preview still has this digest. Without one, it is only previewed.
    confirmed_digest: str


class ConsoleDefinitions:
    """Serves /console/definitions. The work ends with its request."""

    def __init__(self, api: BrokerApi) -> None:
        self._api = api
        self._running = asyncio.Semaphore(_REQUESTS_MAX)
        self._busy_users: set[str] = set()
        # A thread outlives a cancelled request, so a larger pool would let parsers accumulate.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="definitions")

    async def export_file(self, exchange: Exchange) -> JsonReply:
        async with self._turn(exchange.context) as client:
            state = ClusterState(())
            await state.load(client, with_access=True)
            report = await self._in_thread(partial(reports.exported, state))
        return JsonReply(lambda: report, _REPORT_BYTES)

    async def import_file(self, exchange: Exchange) -> JsonReply:
        upload = await exchange.convert(exchange.body_bytes, partial(_upload_of, exchange.body))
        async with self._turn(exchange.context) as client:
            report = await self._import(client, upload)
        return JsonReply(lambda: report, _REPORT_BYTES)

    @asynccontextmanager
    async def _turn(self, context: RequestContext) -> AsyncIterator[Client]:
        """A user with restricted rights gets one turn at a time, and so cannot occupy them all."""
        user = context.principal.restricted_name
        if user in self._busy_users:
            text = "your previous export or import is still running"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)
        if user:
            self._busy_users.add(user)
        try:
            async with asyncio.timeout(_REQUEST_S_MAX), self._running:
                yield cast("Client", LocalClient(self._api, context, retry_s=HOLD_S))
        except TimeoutError:
            text = f"this takes more than {_REQUEST_S_MAX} s; {_USE_THE_CLI}"
            raise RequestRefused("OUTCOME_UNKNOWN", text) from None
        except QuorumqError as error:
            raise refusal_of(error) from None
        finally:
            self._busy_users.discard(user)

    async def _import(self, client: Client, upload: _Upload) -> JsonObject:
        parse = partial(
            DefinitionsSource.parse,
            upload.data,
            upload.name,
            prunes=upload.prunes,
            is_uploaded=True,
        )
        try:
            source = await self._in_thread(parse)
        except InvalidDefinitions as error:
            return reports.report(problems=str(error).splitlines())
        trial = await source.compare(client)
        preview = await self._in_thread(partial(reports.described, trial))
        if not upload.confirmed_digest or trial.problems:
            return preview
        if not reports.covers(upload.confirmed_digest, preview["digest"], trial):
            return preview | {"is_outdated": True}
        accepted = Accepted.AS_SHOWN if ":" in upload.confirmed_digest else Accepted.ANY_NUMBER
        try:
            outcome = await source.apply(client, trial, accepted=accepted)
        except QuorumqError as error:
            return reports.report(problems=[f"{error.message}; {_REPEAT}"]) | {"is_applied": True}
        return await self._in_thread(partial(reports.described, outcome)) | {"is_applied": True}

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


def _upload_of(body: JsonObject) -> _Upload:
    json_input.as_object(body, "", ("text", "name", "prune", "confirmed_digest"))
    return _Upload(
        data=json_input.as_text(body.get("text"), "text").encode(),
        name=json_input.as_text(body.get("name", "the file"), "name")[:_NAME_LENGTH_MAX],
        prunes=json_input.as_boolean(body.get("prune", False), "prune"),
        confirmed_digest=json_input.as_text(body.get("confirmed_digest", ""), "confirmed_digest"),
    )
