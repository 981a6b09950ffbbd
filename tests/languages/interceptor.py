"""A gRPC proxy in front of a real node, for faults that a node cannot be made to show on demand."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import grpc.aio
from google.protobuf.any_pb2 import Any
from google.rpc.status_pb2 import Status

from quorumq.v1.errors_pb2 import Error

_UNLIMITED = (("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1))


class Abort(Exception):
    """A hook raises this to end the call, with an Error in the status details if given."""

    def __init__(self, code: grpc.StatusCode, error: Error | None = None) -> None:
        self.code = code
        self.message = error.message if error else "injected"
        self.trailers = ()
        if error is not None:
            detail = Any()
            detail.Pack(error)
            status = Status(code=code.value[0], message=self.message, details=[detail])
            self.trailers = (("grpc-status-details-bin", status.SerializeToString()),)


class Interceptor(grpc.GenericRpcHandler):
    """Forwards every call. The hooks are functions of a serialized message, by method name.

    A request hook returns None to forward the request, or a response to send in its place.
    A response hook returns the response to send, or None to drop it.
    """

    def __init__(self, endpoint: str, target: str) -> None:
        self.endpoint = endpoint
        self.on_request = {}
        self.on_response = {}
        self.unanswered: set[str] = set()  # methods whose calls hang
        self.metadata: list[tuple[str, dict]] = []  # the method and metadata of each call
        self._channel = grpc.aio.insecure_channel(target, _UNLIMITED)
        self._server = grpc.aio.server(handlers=[self], options=_UNLIMITED)
        self._server.add_insecure_port(endpoint)

    async def __aenter__(self):
        await self._server.start()
        return self

    async def __aexit__(self, *_):
        await self._server.stop(None)
        await self._channel.close()

    def reset(self) -> None:
        self.on_request.clear()
        self.on_response.clear()
        self.unanswered.clear()
        self.metadata.clear()

    def service(self, details):
        async def handle(requests, context):
            await self._forward(details.method, requests, context)

        return grpc.stream_stream_rpc_method_handler(handle)

    async def _forward(self, path: str, requests, context) -> None:
        name = path.rpartition("/")[2]
        metadata = dict(context.invocation_metadata())
        self.metadata.append((name, metadata))
        if name in self.unanswered:
            await asyncio.Future()
        own = [item for item in metadata.items() if item[0].startswith("quorumq-")]
        call = self._channel.stream_stream(path)(metadata=own, timeout=context.time_remaining())
        outbox = asyncio.Queue()
        pumps = [
            asyncio.create_task(self._pass_requests(name, requests, call, outbox)),
            asyncio.create_task(self._pass_responses(name, call, outbox)),
        ]
        try:
            while isinstance(item := await outbox.get(), bytes):
                await context.write(item)
            if item is not None:
                await context.abort(item.code, item.message, item.trailers)
        finally:
            call.cancel()
            for pump in pumps:
                pump.cancel()

    async def _pass_requests(self, name: str, requests, call, outbox) -> None:
        try:
            async for request in requests:
                hook = self.on_request.get(name)
                if hook and (response := hook(request)) is not None:
                    outbox.put_nowait(response)
                    if name != "ProduceStream":
                        outbox.put_nowait(None)
                else:
                    await call.write(request)
            await call.done_writing()
        except grpc.aio.BaseError, asyncio.InvalidStateError:
            pass  # The call has ended, and its status comes with the responses.
        except Abort as abort:
            outbox.put_nowait(abort)

    async def _pass_responses(self, name: str, call, outbox) -> None:
        try:
            with suppress(grpc.aio.AioRpcError):
                while (response := await call.read()) is not grpc.aio.EOF:
                    hook = self.on_response.get(name)
                    if (response := hook(response) if hook else response) is not None:
                        outbox.put_nowait(response)
        except Abort as abort:
            outbox.put_nowait(abort)
            return
        if await call.code() is grpc.StatusCode.OK:
            outbox.put_nowait(None)
            return
        abort = Abort(await call.code())
        abort.message, abort.trailers = await call.details(), tuple(await call.trailing_metadata())
        outbox.put_nowait(abort)
