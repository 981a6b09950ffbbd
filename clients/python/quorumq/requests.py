"""Requests that are answered: a record in one topic, and its reply in another one that all who ask
share. Both are records like any other, so a request outlives whoever answers it.

A request says in its headers where the reply goes (`reply-to`) and which one it is
(`correlation-id`). The client reads the replies of all, and takes its own. A reply with the header
`reply-error` reports a failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from quorumq.arguments import (
    check_name,
)
from quorumq.checking import YEAR_MS
from quorumq.connection import Connection, report
from quorumq.consumed import ConsumedRecord, cut_reason
from quorumq.errors import (
    Closed,
    Corrupt,
    DeliveryTimeout,
    FeatureNotEnabled,
    HandlerFailed,
    InvalidRequest,
    OutcomeUnknown,
    PermissionDenied,
    QuorumqError,
    RecordTooLarge,
    RequestTimeout,
    TopicNotFound,
    TopicReplaced,
)
from quorumq.offsets import Start
from quorumq.reader import Reader
from quorumq.records import Headers, Record, RecordMetadata, RecordOptions, header_pairs
from quorumq.tasks import Tasks
from quorumq.values import Value

REPLY_TO, CORRELATION_ID = "reply-to", "correlation-id"
REPLY_ERROR = "reply-error"


def asks_for_reply(record: ConsumedRecord | Record) -> bool:
    """Returns whether the record has the headers of a request."""
    headers = record.header_map
    return isinstance(headers.get(REPLY_TO), str) and headers.get(CORRELATION_ID) is not None


class Requests:
    """Of one client. `send`: see `Client.send`. `reader` makes one for a topic."""

    def __init__(
        self,
        connection: Connection,
        *,
        send: Callable[..., Awaitable[RecordMetadata]],
        reader: Callable[[str, Start], Reader],
    ) -> None:
        self._connection = connection
        self._send = send
        self._new_reader = reader
        self._readers: dict[str, Reader] = {}  # by topic
        self._waiting: dict[str, tuple[str, asyncio.Future[Record]]] = {}  # by correlation id
        self._tasks = Tasks(report)

    async def ask(
        self,
        topic: str,
        value: Value,
        *,
        reply_topic: str,
        key: bytes | None,
        headers: Headers,
        timeout_s: float,
    ) -> Record:
        """See `Client.request`."""
        check_name("reply_topic", reply_topic)
        if reply_topic == topic:
            raise ValueError(f"replies need a topic of their own: {topic} has the requests")
        follows, limit = False, f"{timeout_s * 1000:.0f} ms"
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                await self._follow(reply_topic)
            follows = True
            reply = await self._ask(topic, value, reply_topic, key, headers, deadline)
        except DeliveryTimeout as error:
            raise DeliveryTimeout(
                f"the request was not acknowledged within {limit}: {error.message}",
                reason=RequestTimeout.reason,
                outcome_known=error.outcome_known,
            ) from None
        except TimeoutError:
            if not follows:
                raise RequestTimeout(
                    f"the request was not sent: not all partitions of {reply_topic}, where its"
                    f" reply would come, had a leader within {limit}",
                    outcome_known=True,
                ) from None
            raise RequestTimeout(
                f"no reply came in {reply_topic} within {limit}. The request is stored"
                f" in {topic}, and a consumer may have received it"
            ) from None
        if (failure := reply.header_map.get(REPLY_ERROR)) is not None:
            raise HandlerFailed(str(failure))
        return reply

    async def _ask(
        self,
        topic: str,
        value: Value,
        reply_topic: str,
        key: bytes | None,
        headers: Headers,
        deadline: float,
    ) -> Record:
        correlation_id = self._connection.new_id()
        reply: asyncio.Future[Record] = asyncio.get_running_loop().create_future()
        self._waiting[correlation_id] = reply_topic, reply
        try:
            told = (
                *header_pairs(headers),
                (REPLY_TO, reply_topic),
                (CORRELATION_ID, correlation_id),
            )
            left_ms = (deadline - asyncio.get_running_loop().time()) * 1000
            left_ms = min(max(left_ms, 1), YEAR_MS)
            send = partial(self._send, topic, value, key=key, headers=told, timeout_ms=left_ms)
            try:
                await send(options=RecordOptions(ttl_ms=left_ms))
            except FeatureNotEnabled:  # The topic's feature level has no expiry.
                await send()
            async with asyncio.timeout_at(deadline):
                return await reply
        finally:
            del self._waiting[correlation_id]

    async def reply(
        self, request: ConsumedRecord | Record, value: Value, headers: Headers
    ) -> RecordMetadata:
        """See `Client.reply`."""
        told = request.header_map
        reply_topic, correlation_id = str(told.get(REPLY_TO)), told.get(CORRELATION_ID)
        if not asks_for_reply(request):
            where = f"{request.topic}, partition {request.partition}, offset {request.offset}"
            raise InvalidRequest(
                f"the record at {where} asks for no reply: it lacks the header {REPLY_TO} or"
                f" {CORRELATION_ID}"
            )
        headers = (*header_pairs(headers), (CORRELATION_ID, correlation_id))
        try:
            return await self._send(reply_topic, value, headers=headers)
        except PermissionDenied as error:
            raise PermissionDenied(
                f"replying to the request at {request.topic} {request.partition}:{request.offset}"
                f" needs `produce` on its reply topic {reply_topic}: {error.message}",
                outcome_known=error.outcome_known,
            ) from None

    async def reply_error(
        self, request: ConsumedRecord | Record, error: Exception
    ) -> RecordMetadata:
        """See `Client.reply_error`."""
        description = cut_reason(f"{type(error).__name__}: {error}")
        return await self.reply(request, None, [(REPLY_ERROR, description)])

    async def close(self) -> None:
        """Whoever waits for a reply is told."""
        await self._tasks.close()
        for _, reply in self._waiting.values():
            if not reply.done():
                reply.set_exception(Closed("the client was closed before the reply came"))
                reply.exception()  # who still sends the request has another error first

    async def _follow(self, topic: str) -> None:
        """Returns when every reply from now on is read."""
        reader = self._readers.get(topic)
        if reader is None:
            reader = self._readers[topic] = self._new_reader(topic, "latest")
            self._tasks.start(self._take(topic, reader), name=f"replies in {topic}")
        try:
            await reader.start()
        except PermissionDenied as error:
            raise PermissionDenied(
                f"the request was not sent, because reading its reply needs `consume` on the reply"
                f" topic {topic}: {error.message}"
            ) from None

    async def _take(self, topic: str, reader: Reader) -> None:
        may_reopen = True
        while True:
            try:
                async for record in reader:
                    may_reopen = True
                    correlation_id = str(record.header_map.get(CORRELATION_ID))
                    _, reply = self._waiting.get(correlation_id, ("", None))
                    if reply is not None and not reply.done():  # else a repeat, or for others
                        reply.set_result(record)
            except Corrupt, RecordTooLarge:
                continue  # it is skipped
            except QuorumqError as error:
                if error.retriable or isinstance(error, OutcomeUnknown):  # the reader goes on
                    continue
                is_awaited = any(awaited == topic for awaited, _ in self._waiting.values())
                if may_reopen and is_awaited and isinstance(error, TopicReplaced | TopicNotFound):
                    # A new topic of this name may already hold the replies.
                    may_reopen, former = False, reader
                    reader = self._readers[topic] = self._new_reader(topic, "earliest")
                    await former.close()
                    continue
                del self._readers[topic]  # whoever asks next tries anew
                for reply_topic, reply in self._waiting.values():
                    if reply_topic == topic and not reply.done():
                        reply.set_exception(error)
                await reader.close()
                return
