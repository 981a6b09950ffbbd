"""A Channel over grpc.aio.

gRPC keeps a closed channel's socket open while one of its call objects exists. Errors can outlive
the channel, so their tracebacks must not lead to a call.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import closing
from functools import partial
from typing import Any, Self
from weakref import WeakSet

import grpc
import grpc.aio

from quorumq.channel import (
    MESSAGE_BYTES_MAX,
    CallFailed,
    Channel,
    Method,
    RequestStream,
    ResponseStream,
)
from quorumq.channel_security import ChannelSecurity, Presented
from quorumq.cluster_pin import WRONG_CLUSTER_TRAILER, ClusterPin
from quorumq.connection import report
from quorumq.errors import Metadata
from quorumq.http_proxy import is_loopback, proxy_hint
from quorumq.methods import GET_METADATA
from quorumq.tasks import Tasks
from quorumq.tls_diagnosis import diagnose, tls_failure, wrong_name
from quorumq.tls_files import ClientTls
from quorumq.v1.admin_pb2 import GetMetadataRequest

# gRPC resolves a name again only after an attempt has failed, so a longer timeout would delay
# finding a node whose former address drops packets.
_HANDSHAKE_TIMEOUT_S = 5
# After a failed lookup gRPC's resolver backs off for up to two minutes, and no option changes
# that. A channel that has been failing for this long is therefore replaced.
_REPLACE_AFTER_S = _HANDSHAKE_TIMEOUT_S + 1
_FAILING_WAIT_S = 0.25  # how long a caller waits for an endpoint whose last attempt failed
_DIAGNOSE_EVERY_S = 1.0
_HEALTH_CHECK = "/grpc.health.v1.Health/Check"

_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    # Nodes allow a ping every 10 s, also without calls.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # this is what bounds the wait for a ping's reply
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # A node that comes back is to be noticed soon: gRPC's own backoff grows to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Despite its name, this option is the timeout of one attempt to connect.
    ("grpc.min_reconnect_backoff_ms", _HANDSHAKE_TIMEOUT_S * 1_000),
    ("grpc.dns_min_time_between_resolutions_ms", 500),  # the default is 30 s
    # Channels to one endpoint do not share a connection: closing one must not break another.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),  # the library retries, with the same identity
)


class GrpcChannel:
    """One connection to one `host:port`, made when first used and again when it broke.

    With a pin, every call names its cluster so that a node of another cluster rejects it. `ready`
    also asks each new connection for its cluster id, so that it can pass over a node that has
    joined no cluster, and resolve a name again that has led to another cluster.
    """

    def __init__(self, endpoint: str, security: ChannelSecurity | None = None) -> None:
        self._endpoint = endpoint
        self._security = security or ChannelSecurity()
        self._exposure = self._security.exposure(endpoint)
        self._material = self._security.material()
        self._channel = _open(endpoint, self._security, self._material)
        self._has_old_certificate = False  # a node rejected it, and the files hold another one
        self._tls_problem = ""  # why connecting fails, if TLS is the cause
        self._diagnosis: asyncio.Task[None] | None = None
        self._diagnose_at = 0.0  # loop time
        self._calls: dict[str, tuple[Method[Any, Any], Any]] = {}  # with a multicallable, by path
        self._streams: WeakSet[_Responses[Any]] = WeakSet()
        self._pin = ClusterPin()
        self._verified = False  # the current connection leads to the pinned cluster
        self._verification: asyncio.Task[CallFailed | None] | None = None
        self._failing_since: float | None = None  # loop time
        self._h2_channel: Channel | None = None
        self._tasks = Tasks(report)
        self._closed = False

    @property
    def endpoint(self) -> str:
        return self._endpoint

    def use_pin(self, pin: ClusterPin) -> None:
        self._pin = pin

    def h2_channel(self) -> Channel | None:
        """Returns None if gRPC may be using an HTTP proxy, which the other channel would bypass."""
        if self._h2_channel is None and not self._closed and not proxy_hint(self._endpoint):
            from quorumq.h2_channel import Http2Channel  # Most programs never need the h2 library.

            self._h2_channel = Http2Channel(self._endpoint, self._security)
            self._h2_channel.use_pin(self._pin)
        return self._h2_channel

    async def ready(self, timeout_s: float) -> None:
        if self._verified and self._is_connected():
            return
        if self._exposure:
            raise tls_failure(self._exposure)
        try:
            async with asyncio.timeout(timeout_s):
                await self._connect()
                while self._pin.cluster_id and not self._verified:
                    await self._join_verification()
                    await self._connect()
        except TimeoutError:
            raise self._no_connection() from None

    def _is_connected(self) -> bool:
        return self._channel.get_state() == grpc.ChannelConnectivity.READY

    async def _connect(self) -> None:
        while not self._closed:
            state = self._channel.get_state(try_to_connect=True)
            if state == grpc.ChannelConnectivity.READY and not self._has_old_certificate:
                self._failing_since, self._tls_problem = None, ""
                return
            self._verified = False
            if self._has_old_certificate or self._material != self._security.material():
                self._failing_since, self._tls_problem = None, ""
                await self._replace()
                continue
            if state != grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                wait_s = None if self._failing_since is None else _FAILING_WAIT_S
                async with asyncio.timeout(wait_s):
                    await self._channel.wait_for_state_change(state)
                continue
            now = asyncio.get_running_loop().time()
            if self._failing_since is None:
                self._failing_since = now
            if now - self._failing_since < _REPLACE_AFTER_S:
                # gRPC retries in the background. Meanwhile the caller can use another node.
                await self._join_diagnosis(now)
                raise self._no_connection()
            self._failing_since = now
            await self._replace()
        raise CallFailed(grpc.StatusCode.CANCELLED, "the channel is closed")

    async def _replace(self) -> None:
        """Drops the connection and the resolved addresses."""
        self._material, self._has_old_certificate = self._security.material(), False
        old, self._channel = self._channel, _open(self._endpoint, self._security, self._material)
        self._calls = {}
        self._verified = False
        await old.close()

    async def _join_diagnosis(self, now: float) -> None:
        """Waits only briefly. A slower diagnosis is reported to the next caller."""
        task = self._diagnosis
        if (task is None or task.done()) and now >= self._diagnose_at:
            self._diagnose_at = now + _DIAGNOSE_EVERY_S
            name = f"diagnosis of {self._endpoint}"
            self._diagnosis = self._tasks.start(self._diagnose(), name=name)
            await asyncio.wait([self._diagnosis], timeout=_FAILING_WAIT_S)

    async def _diagnose(self) -> None:
        """gRPC reveals why it cannot connect only in the status of a call."""
        channel, problem = self._channel, ""
        try:
            check: Any = channel.unary_unary(_HEALTH_CHECK)
            await check(b"", timeout=_HANDSHAKE_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.UNAVAILABLE:
                problem = await diagnose(self._endpoint, self._security, error.details() or "")
        except grpc.aio.UsageError:
            return  # The channel was closed meanwhile.
        if channel is self._channel:
            self._tls_problem = problem

    async def _join_verification(self) -> None:
        """Concurrent callers share one request, which outlives their timeouts."""
        task = self._verification
        if task is None or task.done():
            name = f"cluster id of {self._endpoint}"
            task = self._verification = self._tasks.start(self._verify(), name=name)
        await asyncio.wait([task])
        if not task.cancelled() and (failure := task.result()) is not None:
            raise CallFailed(failure.code, failure.details, failure.trailers)

    async def _verify(self) -> CallFailed | None:
        """Asks the node for its cluster id. Returns why the node cannot be used, if it cannot."""
        try:
            # Without the header, nodes of every version answer with their own id.
            response = await self._unary(
                GET_METADATA, GetMetadataRequest(), _HANDSHAKE_TIMEOUT_S, ()
            )
            self._pin.check(self._endpoint, response.cluster_id)
        except CallFailed as failure:
            if WRONG_CLUSTER_TRAILER in failure.trailers and not self._closed:
                await self._replace()  # the name may resolve to the right cluster next time
            if failure.is_refusal:
                return CallFailed(failure.code, failure.details, failure.trailers)
            return self._no_connection(f": {failure.details}")
        self._verified = bool(response.cluster_id)
        return None if self._verified else self._no_connection(": it has not joined a cluster yet")

    def _call_failed(self, sent: Presented, failure: CallFailed, was_accepted: bool) -> CallFailed:
        """Returns the failure to raise."""
        # gRPC may reconnect before `ready` is called again, which would then miss the change.
        if failure.code == grpc.StatusCode.UNAVAILABLE or WRONG_CLUSTER_TRAILER in failure.trailers:
            self._verified = False
        is_rejected = failure.code == grpc.StatusCode.UNAUTHENTICATED
        if is_rejected and "does not match SSL server name" in failure.details:  # gRPC's own check
            return tls_failure(wrong_name(self._endpoint, self._security))
        if is_rejected and self._security.has_new_certificate(self._material):
            self._has_old_certificate, self._verified = True, False
        return self._security.explain(failure, sent, was_accepted=was_accepted)

    def _present(self) -> Presented:
        if self._exposure:
            raise tls_failure(self._exposure)
        return self._security.present(self._material, self._endpoint)

    def _no_connection(self, cause: str = "") -> CallFailed:
        if self._tls_problem:
            return tls_failure(self._tls_problem)
        details = f"no connection to {self._endpoint}{cause or proxy_hint(self._endpoint)}"
        return CallFailed(grpc.StatusCode.UNAVAILABLE, details)

    async def unary[Q, R](self, method: Method[Q, R], request: Q, *, timeout_s: float) -> R:
        return await self._unary(method, request, timeout_s, self._pin.metadata or ())

    async def _unary[Q, R](
        self, method: Method[Q, R], request: Q, timeout_s: float, metadata: Metadata
    ) -> R:
        known, call = self._calls.get(method.path, (None, None))
        if known is not method or call is None:  # A stub's method may have other serializers.
            call = self._channel.unary_unary(
                method.path,
                request_serializer=method.encode_request,
                response_deserializer=method.decode_response,
            )
            self._calls[method.path] = method, call
        sent = self._present()
        metadata = (*metadata, *sent.metadata)
        try:
            response: R = await call(request, timeout=timeout_s, metadata=metadata)
            self._security.accepted()
            return response
        except grpc.aio.AioRpcError as error:
            raise self._call_failed(sent, _failure(error), False) from None
        except grpc.aio.UsageError as error:
            raise CallFailed(grpc.StatusCode.CANCELLED, str(error)) from None
        except asyncio.CancelledError as error:
            _drop_calls(error)
            # grpc.aio raises this too when the channel was closed meanwhile: tell the two apart.
            if _task_is_cancelled():
                raise
            raise CallFailed(grpc.StatusCode.CANCELLED, "the channel was closed") from None

    def server_stream[Q, R](self, method: Method[Q, R], request: Q) -> ResponseStream[R]:
        call = self._channel.unary_stream(
            method.path,
            request_serializer=method.encode_request,
            response_deserializer=method.decode_response,
        )
        sent = self._present()
        opened = call(request, metadata=(*(self._pin.metadata or ()), *sent.metadata))
        stream = _Responses[R](opened, self._security.accepted, partial(self._call_failed, sent))
        self._streams.add(stream)
        return stream

    def bidi_stream[Q, R](self, method: Method[Q, R]) -> RequestStream[Q, R]:
        call: Any = self._channel.stream_stream(
            method.path, response_deserializer=method.decode_response
        )
        sent = self._present()
        opened = call(metadata=(*(self._pin.metadata or ()), *sent.metadata))
        on_failure = partial(self._call_failed, sent)
        stream = _Requests[Q, R](opened, self._security.accepted, on_failure, method.encode_request)
        self._streams.add(stream)
        return stream

    async def close(self) -> None:
        self._closed = True
        if self._h2_channel is not None:
            await self._h2_channel.close()
        await self._channel.close()
        await self._tasks.close()
        for stream in self._streams:
            stream.release()


class _Responses[R]:
    def __init__(
        self,
        call: Any,
        on_accepted: Callable[[], None],
        on_failure: Callable[[CallFailed, bool], CallFailed],
    ) -> None:
        self._call = call
        self._was_accepted = False
        self._on_accepted = on_accepted
        self._on_failure = on_failure

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        call = self._open_call()
        try:
            response: R = await (call.read() if self._was_accepted else _read_first(call))
            if response is not grpc.aio.EOF:
                if not self._was_accepted:
                    self._was_accepted = True
                    self._on_accepted()
                return response
            code = await call.code()
            if code == grpc.StatusCode.OK:
                raise StopAsyncIteration
            details, trailers = await call.details(), await call.trailing_metadata()
            failure = CallFailed(code, details or "", _pairs(trailers))
            raise self._on_failure(failure, self._was_accepted)
        except grpc.aio.AioRpcError as error:
            raise self._on_failure(_failure(error), self._was_accepted) from None
        except asyncio.CancelledError as error:
            _drop_calls(error)
            # grpc.aio raises this too when the call itself was cancelled: tell the two apart.
            if call.cancelled() and not _task_is_cancelled():
                raise CallFailed(grpc.StatusCode.CANCELLED, "the stream was cancelled") from None
            raise
        finally:
            del call

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()

    def release(self) -> None:
        """Drops the call, so that gRPC can close the socket."""
        self.cancel()
        self._call = None

    def _open_call(self) -> Any:
        if self._call is None:
            raise CallFailed(grpc.StatusCode.CANCELLED, "the channel was closed")
        return self._call


class _Requests[Q, R](_Responses[R]):
    def __init__(
        self,
        call: Any,
        on_accepted: Callable[[], None],
        on_failure: Callable[[CallFailed, bool], CallFailed],
        encode: Callable[[Q], bytes],
    ) -> None:
        super().__init__(call, on_accepted, on_failure)
        self._encode = encode  # grpc.aio would only log an error of its serializer

    async def write(self, request: Q) -> None:
        call = self._open_call()
        try:
            # If the node ends the call during a write, the error handler in `call.write` replaces
            # the node's status with INTERNAL and drops the unread responses.
            await _without_error_handlers(call.write(self._encode(request)))
        except (grpc.aio.BaseError, grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            _drop_calls(error)
            raise CallFailed(grpc.StatusCode.UNAVAILABLE, "the stream has ended") from None
        except asyncio.CancelledError as error:
            _drop_calls(error)
            call.cancel()
            if not _task_is_cancelled():
                raise CallFailed(grpc.StatusCode.CANCELLED, "the stream was cancelled") from None
            raise
        finally:
            del call

    async def done_writing(self) -> None:
        try:
            if self._call is not None:
                await self._call.done_writing()
        except grpc.aio.AioRpcError as error:
            raise _failure(error) from None


@types.coroutine
def _without_error_handlers(coroutine: Coroutine[Any, Any, None]) -> Generator[Any]:
    """Awaits a coroutine. If a future that it waits for fails, closes it and raises the error."""
    with closing(coroutine):
        for future in coroutine.__await__():  # noqa: UP028  # `yield from` would pass the error in
            yield future


async def _read_first(call: Any) -> Any:
    """Returns the first response of a stream.

    This read waits for a task of grpc.aio, which swallows the reader's cancellation if the call has
    just failed. The reader would then retry, and `Tasks.close` would wait for it forever.
    """
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    try:
        return await call.read()
    finally:
        if task.cancelling() > cancellations:
            raise asyncio.CancelledError


def _open(endpoint: str, security: ChannelSecurity, material: ClientTls | None) -> grpc.aio.Channel:
    use_proxy = ("grpc.enable_http_proxy", int(not is_loopback(endpoint)))
    options: list[tuple[str, int | str]] = [*_OPTIONS, use_proxy]
    if material is None:
        return grpc.aio.insecure_channel(endpoint, options=options)
    if name := security.options.server_name:
        options.append(("grpc.ssl_target_name_override", name))
    credentials = grpc.ssl_channel_credentials(material.ca, material.key, material.certificate)
    return grpc.aio.secure_channel(endpoint, credentials, options=options)


def _task_is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _drop_calls(error: BaseException) -> None:
    """Removes an error's traceback through grpc.aio, and the errors that preceded it there."""
    error.__traceback__ = None
    error.__context__ = None


def _failure(error: grpc.aio.AioRpcError) -> CallFailed:
    _drop_calls(error)
    return CallFailed(error.code(), error.details() or "", _pairs(error.trailing_metadata()))


def _pairs(metadata: Any) -> Metadata:
    return tuple((str(name), value) for name, value in (metadata or ()))
