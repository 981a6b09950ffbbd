"""A Channel in pure Python, without threads.

It serves forked processes, in which grpc.aio cannot run (see forking.py), and streams of many small
messages (see light_stream.py).
"""

from __future__ import annotations

import asyncio
import math
from functools import partial

from grpc import StatusCode

from quorumq.channel import CallFailed, Method, RequestStream, ResponseStream
from quorumq.channel_security import ChannelSecurity, Presented
from quorumq.cluster_pin import ClusterPin
from quorumq.connection import report
from quorumq.h2_connection import Http2Call, Http2Connection
from quorumq.methods import GET_METADATA
from quorumq.tasks import Tasks
from quorumq.tls_diagnosis import diagnose, tls_failure
from quorumq.v1.admin_pb2 import GetMetadataRequest

HANDSHAKE_TIMEOUT_S = 10.0
_TIMEOUT_MS_MAX = 99_999_999  # the grpc-timeout header has at most eight digits


class Http2Channel:
    """Keeps one connection to one `host:port`, opened on first use and after a failure or GOAWAY.

    It checks the cluster id as GrpcChannel does. It does not use HTTP proxies."""

    def __init__(self, endpoint: str, security: ChannelSecurity | None = None) -> None:
        self._endpoint = endpoint
        self._security = security or ChannelSecurity()
        self._material = self._security.material()  # of the current connection
        self._pin = ClusterPin()
        self._connection = Http2Connection(endpoint)
        self._draining: list[Http2Connection] = []  # earlier ones, whose calls may still run
        self._opening: asyncio.Task[None] | None = None
        self._tasks = Tasks(report)
        self._closed = False

    @property
    def endpoint(self) -> str:
        return self._endpoint

    def use_pin(self, pin: ClusterPin) -> None:
        self._pin = pin

    async def ready(self, timeout_s: float) -> None:
        connection = self._current()
        opening = self._opening
        if opening is not None and not opening.done():
            await asyncio.wait([opening], timeout=timeout_s)  # it outlives this caller's timeout
            if not opening.done():
                raise CallFailed(StatusCode.UNAVAILABLE, f"no connection to {self._endpoint}")
        if (failure := connection.failure) is not None:
            raise CallFailed(failure.code, failure.details, failure.trailers)

    async def unary[Q, R](self, method: Method[Q, R], request: Q, *, timeout_s: float) -> R:
        timeout_ms = math.ceil(min(max(timeout_s * 1000, 1), _TIMEOUT_MS_MAX))
        call = self._pinned_call(method)
        call.headers.append(("grpc-timeout", f"{timeout_ms}m"))
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                return await _only_response(call, request)
        except TimeoutError:
            pass
        except CallFailed as failure:
            # The node resets the stream at the deadline, possibly before the timer fires here.
            if failure.trailers or asyncio.get_running_loop().time() < deadline:
                raise
        raise CallFailed(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")

    def server_stream[Q, R](self, method: Method[Q, R], request: Q) -> ResponseStream[R]:
        call = self._pinned_call(method)
        call.enqueue(request, is_last=True)
        return call

    def bidi_stream[Q, R](self, method: Method[Q, R]) -> RequestStream[Q, R]:
        call = self._pinned_call(method)
        self._connection.schedule(call)
        return call

    async def close(self) -> None:
        self._closed = True
        for connection in (*self._draining, self._connection):
            connection.fail("the channel is closed", StatusCode.CANCELLED)
        await self._tasks.close()

    def _current(self) -> Http2Connection:
        opening = self._opening
        needs_new = opening is None or (opening.done() and not self._connection.accepts_calls)
        if needs_new and not self._closed:
            earlier = (*self._draining, self._connection)
            self._draining = [one for one in earlier if one.is_established and one.failure is None]
            self._connection = Http2Connection(self._endpoint)
            self._material = self._security.material()
            name = f"connection to {self._endpoint}"
            self._opening = self._tasks.start(self._open(self._connection), name=name)
        return self._connection

    async def _open(self, connection: Http2Connection) -> None:
        if exposure := self._security.exposure(self._endpoint):
            connection.failure = tls_failure(exposure)
            connection.fail(exposure)
            return
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await self._connect(connection)
                await connection.handshake_ended.wait()
                if self._pin.cluster_id:
                    await self._verify(connection)
        except CallFailed as failure:
            if failure.is_refusal:
                connection.failure = failure  # keeps the reason, such as WRONG_CLUSTER
            connection.fail(failure.details)
        # At exit, resolving a name raises RuntimeError, because that needs a new thread.
        except (OSError, RuntimeError, OverflowError, UnicodeError) as error:
            connection.fail(
                str(error) or ("reset" if isinstance(error, ConnectionError) else "timed out")
            )
        if connection.failure is not None and not connection.is_established:
            cause = connection.failure.details.removeprefix(f"no connection to {self._endpoint}")
            if problem := await diagnose(self._endpoint, self._security, cause):
                connection.failure = tls_failure(problem)

    async def _connect(self, connection: Http2Connection) -> None:
        host, _, port = self._endpoint.rpartition(":")
        loop = asyncio.get_running_loop()
        context = None if self._material is None else self._material.context
        name = None if context is None else self._security.server_name(self._endpoint)
        await loop.create_connection(
            lambda: connection, host.strip("[]"), int(port), ssl=context, server_hostname=name
        )

    async def _verify(self, connection: Http2Connection) -> None:
        # Without the cluster id header, nodes of every version answer with their own id.
        response = await _only_response(self._call(connection, GET_METADATA), GetMetadataRequest())
        self._pin.check(self._endpoint, response.cluster_id)
        if not response.cluster_id:
            connection.fail("it has not joined a cluster yet")

    def _pinned_call[Q, R](self, method: Method[Q, R]) -> Http2Call[Q, R]:
        call = self._call(self._current(), method)
        call.headers += self._pin.metadata or ()
        return call

    def _call[Q, R](self, connection: Http2Connection, method: Method[Q, R]) -> Http2Call[Q, R]:
        sent = self._security.present(self._material, self._endpoint)
        headers = [
            (":method", "POST"),
            (":scheme", "http" if self._material is None else "https"),
            (":path", method.path),
            (":authority", self._endpoint),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
            ("user-agent", "quorumq-python-h2"),
            *sent.metadata,
        ]
        call = Http2Call(connection, method, headers)
        call.on_accepted = self._security.accepted
        call.on_failure = partial(self._call_failed, connection, sent)
        return call

    def _call_failed(
        self, connection: Http2Connection, sent: Presented, failure: CallFailed, was_accepted: bool
    ) -> CallFailed:
        is_rejected = failure.code is StatusCode.UNAUTHENTICATED
        if is_rejected and self._security.has_new_certificate(sent.material):
            asyncio.get_running_loop().call_soon(connection.fail, "the client certificate changed")
        return self._security.explain(failure, sent, was_accepted=was_accepted)


async def _only_response[Q, R](call: Http2Call[Q, R], request: Q) -> R:
    call.enqueue(request, is_last=True)
    responses = [response async for response in call]
    if len(responses) != 1:
        raise CallFailed(StatusCode.INTERNAL, f"{len(responses)} responses to a unary call")
    return responses[0]
