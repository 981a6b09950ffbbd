"""Lets the generated gRPC stubs make their calls through a client's connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from typing import Any

from quorumq.channel import CallFailed, Channel, Kind, Method, RequestStream, ResponseStream
from quorumq.connection import Connection
from quorumq.errors import RequestTimeout, from_status
from quorumq.handling import call_on_thread
from quorumq.loop_thread import Blocking, iterating, waiting
from quorumq.tasks import Tasks

_TIMEOUT_S = 30.0

_Method = Method[Any, Any]


class _Callables:
    """Has the methods that the constructor of a stub calls on a channel."""

    _unary: Callable[..., Any]
    _server_stream: Callable[..., Any]
    _bidi_stream: Callable[..., Any]

    def unary_unary(self, path: str, **serializers: Any) -> Callable[..., Any]:
        return partial(self._unary, _method(path, Kind.UNARY, serializers))

    def unary_stream(self, path: str, **serializers: Any) -> Callable[..., Any]:
        return partial(self._server_stream, _method(path, Kind.SERVER_STREAM, serializers))

    def stream_stream(self, path: str, **serializers: Any) -> Callable[..., Any]:
        return partial(self._bidi_stream, _method(path, Kind.BIDI_STREAM, serializers))


class StubChannel(_Callables):
    """The channel for the stubs in `quorumq.v1`. It is available as `client.channel`.

    ```python
    from quorumq.v1.admin_pb2 import GetMetadataRequest
    from quorumq.v1.admin_pb2_grpc import AdminServiceStub

    metadata = await AdminServiceStub(client.channel).GetMetadata(GetMetadataRequest(), timeout=5)
    print(metadata.HasField("controller"))
    ```

    ```text
    True
    ```

    Calls have the client's TLS settings and credentials, go to a reachable node, and raise the
    library's errors. Their only option is `timeout`, in seconds. A unary call is repeated for that
    long, by default 30 seconds, as long as it has had no effect. A streaming call returns an async
    iterator, and takes its requests from an iterable or an async iterable.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def _unary(self, method: _Method, request: Any, *, timeout: float | None = None) -> Any:
        limit_s = _TIMEOUT_S if timeout is None else timeout
        return await self._connection.call(method, request, timeout_s=limit_s, attempt_s=limit_s)

    def _server_stream(
        self, method: _Method, request: Any, *, timeout: float | None = None
    ) -> AsyncIterator[Any]:
        return self._responses(lambda channel, _: channel.server_stream(method, request), timeout)

    def _bidi_stream(
        self,
        method: _Method,
        requests: Iterable[Any] | AsyncIterable[Any],
        *,
        timeout: float | None = None,
    ) -> AsyncIterator[Any]:
        def begin(channel: Channel, tasks: Tasks) -> ResponseStream[Any]:
            stream = channel.bidi_stream(method)
            tasks.start(_write_all(stream, requests), name=f"requests of {method.path}")
            return stream

        return self._responses(begin, timeout)

    async def _responses(
        self, begin: Callable[[Channel, Tasks], ResponseStream[Any]], timeout_s: float | None
    ) -> AsyncIterator[Any]:
        deadline = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        # The node that answers this is the one that `pick` returns.
        await self._connection.metadata([], timeout_s=timeout_s or _TIMEOUT_S)
        failures: list[BaseException] = []  # of the program's requests
        tasks = Tasks(lambda _name, error: failures.append(error))
        stream: ResponseStream[Any] | None = None
        try:
            stream = begin(self._connection.pick().channel, tasks)
            while True:
                async with asyncio.timeout_at(deadline):
                    response = await anext(stream, None)
                if response is None:
                    return
                yield response
        except TimeoutError:
            raise RequestTimeout(f"the stream did not end within {timeout_s} s") from None
        except CallFailed as failure:
            await tasks.close()
            error = from_status(failure.code, failure.details, failure.trailers)
            raise (failures[0] if failures else error) from None
        finally:
            if stream is not None:
                stream.cancel()
            await tasks.close()


class BlockingStubChannel(Blocking[StubChannel], _Callables):
    """The blocking form of `StubChannel`, whose streaming calls take and return iterators."""

    _unary = waiting(StubChannel._unary)
    _server_stream = iterating(StubChannel._server_stream)
    _bidi_stream = iterating(StubChannel._bidi_stream)


def _method(path: str, kind: Kind, serializers: dict[str, Any]) -> _Method:
    encode, decode = serializers["request_serializer"], serializers["response_deserializer"]
    # The other two are those of a server, which the in-memory broker takes from its own table.
    return Method(path, kind, encode, bytes, bytes, decode)


async def _write_all(
    stream: RequestStream[Any, Any], requests: Iterable[Any] | AsyncIterable[Any]
) -> None:
    try:
        source = requests if isinstance(requests, AsyncIterable) else _off_the_loop(iter(requests))
        async for request in source:
            await stream.write(request)
        await stream.done_writing()
    except CallFailed:
        pass  # The reader of the responses learns why the stream has ended.
    except Exception:
        stream.cancel()
        raise


async def _off_the_loop(requests: Iterator[Any]) -> AsyncIterator[Any]:
    """A plain iterator may block until its next request is due."""
    while (request := await call_on_thread(partial(next, requests, None))) is not None:
        yield request
