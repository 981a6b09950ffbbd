"""Both channels treat HTTP errors, resets, GOAWAY and cancellation alike.

tests/install also runs this file with other releases of grpcio, and without the server.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest
from grpc import StatusCode
from h2.errors import ErrorCodes

from quorumq.channel import CallFailed, Kind, Method
from quorumq.grpc_channel import GrpcChannel
from quorumq.h2_channel import Http2Channel
from tests.conformance.http2_peer import GRPC_HEADERS, Peer

TIMEOUT_S = 30
UNARY = Method("/test/Unary", Kind.UNARY, bytes, bytes, bytes, bytes)
STREAM = Method("/test/Stream", Kind.BIDI_STREAM, bytes, bytes, bytes, bytes)
HIGHEST_STREAM_ID = 2**31 - 1

HTTP_STATUSES = {
    "400": StatusCode.INTERNAL,
    "401": StatusCode.UNAUTHENTICATED,
    "403": StatusCode.PERMISSION_DENIED,
    "404": StatusCode.UNIMPLEMENTED,
    **dict.fromkeys(["429", "502", "503", "504"], StatusCode.UNAVAILABLE),
    **dict.fromkeys(["302", "413", "500"], StatusCode.UNKNOWN),
}
RESET_CODES = {
    **dict.fromkeys([*ErrorCodes, 99], StatusCode.INTERNAL),
    ErrorCodes.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    ErrorCodes.CANCEL: StatusCode.CANCELLED,
    ErrorCodes.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
    ErrorCodes.INADEQUATE_SECURITY: StatusCode.PERMISSION_DENIED,
}

both_channels = pytest.mark.parametrize("kind", [GrpcChannel, Http2Channel])


@asynccontextmanager
async def connected(kind):
    async with asyncio.timeout(TIMEOUT_S), Peer() as peer:
        channel = kind(peer.endpoint)
        try:
            yield channel, peer
        finally:
            await channel.close()


async def start_unary(channel, peer):
    """Returns the task of a call, and the peer's end of it."""
    call = asyncio.create_task(channel.unary(UNARY, b"request", timeout_s=TIMEOUT_S))
    return call, await peer.next_stream()


async def call_after_goaway(channel):
    """gRPC can fail the abandoned calls before it stops giving new ones to their connection."""
    while True:
        await channel.ready(TIMEOUT_S)
        try:
            return await channel.unary(UNARY, b"request", timeout_s=TIMEOUT_S)
        except CallFailed as failure:
            if type(channel) is not GrpcChannel or failure.code is not StatusCode.UNAVAILABLE:
                raise


async def start_stream(channel, peer):
    stream = channel.bidi_stream(STREAM)
    await stream.write(b"request")
    return stream, await peer.next_stream()


async def code_of(awaitable):
    with pytest.raises(CallFailed) as caught:
        await awaitable
    return caught.value.code


@both_channels
@pytest.mark.parametrize("page", [b"", b"<html>Try later</html>"], ids=["empty", "page"])
async def test_an_http_status_decides_the_code(kind, page):
    async with connected(kind) as (channel, peer):
        for status, expected in HTTP_STATUSES.items():
            call, served_call = await start_unary(channel, peer)
            stream, served_stream = await start_stream(channel, peer)
            for served in (served_call, served_stream):
                served.send_headers({":status": status, "content-type": "text/html"}, end=not page)
                if page:
                    served.send_data(page, end=True)
            assert await code_of(call) is expected, status
            assert await code_of(anext(stream)) is expected, status


@both_channels
async def test_a_grpc_status_overrides_the_http_status(kind):
    async with connected(kind) as (channel, peer):
        call, served = await start_unary(channel, peer)
        served.send_headers({**GRPC_HEADERS, ":status": "503", "grpc-status": "5"}, end=True)
        assert await code_of(call) is StatusCode.NOT_FOUND


@both_channels
@pytest.mark.parametrize("last_frame", ["headers", "data", "trailers"])
async def test_a_response_without_a_status_is_unknown(kind, last_frame):
    async with connected(kind) as (channel, peer):
        call, served = await start_unary(channel, peer)
        served.send_headers(GRPC_HEADERS, end=last_frame == "headers")
        if last_frame == "data":
            served.send_data(b"", end=True)
        elif last_frame == "trailers":
            served.send_headers({"server": "proxy"}, end=True)
        assert await code_of(call) is StatusCode.UNKNOWN


@both_channels
async def test_the_error_code_of_a_reset_decides_the_code(kind):
    async with connected(kind) as (channel, peer):
        for error_code, expected in RESET_CODES.items():
            call, served = await start_unary(channel, peer)
            served.reset(error_code)
            assert await code_of(call) is expected, error_code


@both_channels
async def test_accepted_calls_finish_after_goaway_and_new_calls_reconnect(kind):
    async with connected(kind) as (channel, peer):
        stream, served_stream = await start_stream(channel, peer)
        accepted, served = await start_unary(channel, peer)
        too_late, _ = await start_unary(channel, peer)
        served.connection.go_away(HIGHEST_STREAM_ID)
        served.connection.go_away(served.id)
        assert await code_of(too_late) is StatusCode.UNAVAILABLE

        later = asyncio.create_task(call_after_goaway(channel))
        served_later = await peer.next_stream()
        assert served_later.connection is not served.connection
        served_later.respond(b"later")
        assert await later == b"later"

        served.respond(b"accepted")
        assert await accepted == b"accepted"
        await stream.write(b"another request")
        await stream.done_writing()
        served_stream.respond(b"first", b"second")
        assert [response async for response in stream] == [b"first", b"second"]
        if kind is Http2Channel:  # gRPC keeps the socket until its calls are garbage collected.
            await served.connection.closed.wait()


@both_channels
async def test_closing_a_channel_ends_the_calls_that_outlived_goaway(kind):
    async with connected(kind) as (channel, peer):
        accepted, served = await start_unary(channel, peer)
        too_late, _ = await start_unary(channel, peer)
        served.connection.go_away(served.id)
        assert await code_of(too_late) is StatusCode.UNAVAILABLE
        await channel.ready(TIMEOUT_S)
        await channel.close()
        assert await code_of(accepted) is StatusCode.CANCELLED


@both_channels
@pytest.mark.parametrize("responses", [[], [b"first", b"second"]], ids=["none", "two"])
async def test_a_failed_write_keeps_the_responses_and_the_status(kind, responses):
    async def write_beyond_the_window(stream):
        while True:
            await stream.write(bytes(1_000_000))

    async with connected(kind) as (channel, peer):
        stream = channel.bidi_stream(STREAM)
        writing = asyncio.create_task(write_beyond_the_window(stream))
        served = await peer.next_stream()
        served.respond(*responses, status="8")
        served.reset(ErrorCodes.NO_ERROR)
        with pytest.raises(CallFailed):
            await writing
        assert [await anext(stream) for _ in responses] == responses
        assert await code_of(anext(stream)) is StatusCode.RESOURCE_EXHAUSTED


async def test_a_reader_that_is_cancelled_as_its_call_fails_stays_cancelled():
    async with connected(GrpcChannel) as (channel, peer):
        peer.stop_listening()
        stream = channel.bidi_stream(STREAM)
        reader = asyncio.create_task(anext(stream))
        stream._call.add_done_callback(lambda _: reader.cancel())
        await asyncio.wait([reader])
        assert reader.cancelled()
