"""The channel of forked processes passes the scenarios of test_channel.py against a gRPC server."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

import pytest
from hyperframe.frame import DataFrame, PingFrame, SettingsFrame, WindowUpdateFrame

from node.base.rpc.call import Handler
from quorumq import h2_connection, methods
from quorumq.channel import CLUSTER_ID_HEADER, CallFailed, Kind, Method
from quorumq.cluster_pin import WRONG_CLUSTER_TRAILER, ClusterPin
from quorumq.h2_channel import Http2Channel
from quorumq.h2_connection import Http2Call, Http2Connection
from quorumq.v1 import messaging_pb2 as pb
from tests.client_harness.backends import GrpcBackend, Harness, Run, over_grpc
from tests.conformance import test_channel

SLOW = ("test_a_slow_reader", "test_a_thousand_streams")
SCENARIOS = [
    pytest.param(test, id=name, marks=[pytest.mark.longer] if name.startswith(SLOW) else [])
    for name, test in vars(test_channel).items()
    if name.startswith("test_") and list(inspect.signature(test).parameters) == ["run"]
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_conformance(scenario: Callable[[Run], None], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GrpcBackend, "channel", staticmethod(Http2Channel))
    scenario(over_grpc)


def test_the_cluster_id_is_checked_and_sent() -> None:
    received: dict[str, str] = {}

    async def commit(_request: Any, call: Any) -> pb.CommitResponse:
        received.update(call.invocation_metadata())
        return pb.CommitResponse()

    async def scenario(harness: Harness) -> None:
        await harness.backend.serve(9, {methods.COMMIT.path: Handler(methods.COMMIT, commit)})
        foreign, own = (Http2Channel(harness.backend.endpoint(number)) for number in (0, 9))
        await own.ready(30)
        pin = ClusterPin()
        pin.check(own.endpoint, "ours")
        foreign.use_pin(pin)
        own.use_pin(pin)
        with pytest.raises(CallFailed) as caught:
            await foreign.ready(30)
        assert WRONG_CLUSTER_TRAILER in caught.value.trailers
        await own.unary(methods.COMMIT, pb.CommitRequest(), timeout_s=30)
        assert received[CLUSTER_ID_HEADER] == "ours"
        await foreign.close()
        await own.close()

    over_grpc(scenario)


async def test_a_silent_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(h2_connection, "KEEPALIVE_S", 0.01)
    async with await asyncio.get_running_loop().create_server(
        asyncio.Protocol, "127.0.0.1", 0
    ) as server:
        channel = Http2Channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        with pytest.raises(CallFailed, match="no reply to a ping"):
            await channel.unary(methods.COMMIT, pb.CommitRequest(), timeout_s=30)
        await channel.close()


class RecordingTransport(asyncio.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()

    def write(self, data: Any) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        pass


def open_call(window: int = 65_535) -> tuple[Http2Connection, Http2Call[Any, Any], bytearray]:
    connection, transport = Http2Connection("node:1"), RecordingTransport()
    connection.connection_made(transport)
    settings = {SettingsFrame.INITIAL_WINDOW_SIZE: window}
    connection.data_received(SettingsFrame(0, settings).serialize())
    method = Method("/s/m", Kind.BIDI_STREAM, bytes, bytes, bytes, bytes)
    headers = [(":method", "POST"), (":scheme", "http"), (":path", "/s/m"), (":authority", "n")]
    call = Http2Call(connection, method, headers)
    connection.schedule(call)
    transport.written.clear()
    return connection, call, transport.written


async def test_frames_may_be_padded_and_split_anywhere() -> None:
    connection, call, written = open_call()
    frames = (
        DataFrame(1, b"\0\0\0\0\3jo", pad_length=4, flags=["PADDED"]),
        PingFrame(0, b"12345678"),
        DataFrame(3, b"of a stream that has ended"),
        DataFrame(1, b"b", flags=["END_STREAM"]),
    )
    for byte in b"".join(frame.serialize() for frame in frames):
        connection.data_received(bytes([byte]))
    assert written.startswith(PingFrame(0, b"12345678", flags=["ACK"]).serialize())
    assert await anext(call) == b"job"
    with pytest.raises(CallFailed, match="without a status"):
        await anext(call)
    connection.fail("done")


async def test_a_message_waits_for_the_window_of_its_stream() -> None:
    connection, call, written = open_call(window=6)
    call.enqueue(b"job", is_last=False)
    assert written == DataFrame(1, b"\0\0\0\0\3j").serialize()
    written.clear()
    connection.data_received(WindowUpdateFrame(0, 100).serialize())
    assert not written
    connection.data_received(WindowUpdateFrame(1, 2).serialize())
    assert written == DataFrame(1, b"ob").serialize()
    connection.fail("done")


@pytest.mark.parametrize("data", [b"HTTP/1.1 400 Bad Request", b"\0\0\1\0\x08\0\0\0\1\5"])
async def test_a_malformed_frame_fails_the_calls(data: bytes) -> None:
    connection, call, _ = open_call()
    connection.data_received(data)
    with pytest.raises(CallFailed, match="no connection to node:1"):
        await anext(call)
