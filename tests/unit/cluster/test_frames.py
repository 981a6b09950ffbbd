"""Connections between nodes: frames stay whole however they are cut, unknown peers are turned
away."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import tracemalloc
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import google_crc32c
import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from cluster.buffers import VIEW_BYTES_MIN
from cluster.frames import FRAME_BYTES_MAX, Frames, connect
from cluster.identity import GOOD, Identity, answer_of
from cluster.interfaces import PeerError
from cluster.multiplexer import SharedStream
from cluster.peer_server import (
    HELLO_TIMEOUT_S,
    PENDING_HANDSHAKES_MAX,
    STRANGER_BYTES_MAX,
    PeerServer,
)
from cluster.v1 import peer_pb2 as pb
from tests.conformance.transport_backends import Listener

IDENTITY = Identity(node_id=1, incarnation="inc-1", boot_id="boot-1", cluster_id="cluster-1")


def header(size: int, crc: int = 0) -> bytes:
    return struct.pack("<III", size, ~size & 0xFFFFFFFF, crc)


def framed(*payloads: bytes) -> bytes:
    return b"".join(
        header(len(payload), google_crc32c.value(payload)) + payload for payload in payloads
    )


@given(st.lists(st.binary(max_size=40)), st.lists(st.integers(0, 60)))
def test_frames_come_whole_however_the_bytes_are_cut(
    payloads: list[bytes], cuts: list[int]
) -> None:
    frames, got = Frames(), list[bytes]()
    frames.sink = got.append
    rest = framed(*payloads)
    for cut in cuts:
        frames.data_received(rest[:cut])
        rest = rest[cut:]
    frames.data_received(rest)
    assert got == payloads


@pytest.mark.parametrize("read_bytes", [30_000, 70_000, 256_000])
def test_a_large_frame_is_a_view_that_later_input_leaves_intact(read_bytes):
    payloads = [b"a" * VIEW_BYTES_MIN, b"small", b"b" * 100_000, b"c" * 300_000]
    got = []
    frames = Frames()
    frames.sink = got.append
    data = framed(*payloads)
    for at in range(0, len(data), read_bytes):
        frames.data_received(data[at : at + read_bytes])
    assert got == payloads
    assert list(map(type, got)) == [memoryview, bytes, memoryview, memoryview]


def test_a_connection_that_always_has_more_lets_others_have_their_turn() -> None:
    """Only uvloop, which nodes run on, would go on reading."""
    frame_bytes, count = 60_000, 500

    async def most_in_one_turn() -> int:
        turn = come = 0
        in_turn = Counter[int]()

        def take(frame: bytes) -> None:
            nonlocal come
            come += 1
            in_turn[turn] += len(frame)

        def receiving() -> Frames:
            frames = Frames()
            frames.sink = take
            return frames

        loop = asyncio.get_running_loop()
        server = await loop.create_server(receiving, "127.0.0.1", 0)
        sending = await connect(["127.0.0.1"], server.sockets[0].getsockname()[1], timeout_s=5)
        for _ in range(count):
            sending.send(bytes(frame_bytes))
        while come < count:
            await asyncio.sleep(0)
            turn += 1
        sending.abort()
        server.close()
        return max(in_turn.values())

    assert uvloop.run(most_in_one_turn()) < 2 << 20


Services = Callable[[SharedStream], Coroutine[Any, Any, None]]
Calls = Callable[[int, str, bytes], Awaitable[bytes]]
Scenario = Callable[[int], Awaitable[None]]


async def with_server(
    scenario: Scenario, services: Services | None = None, calls: Calls | None = None
) -> None:
    """`scenario` is told the port."""
    failures: list[str] = []
    listener = Listener()
    listener.calls = calls
    server = PeerServer(
        listener,
        IDENTITY,
        on_failure=lambda name, error: failures.append(f"{name}: {error!r}"),
        services=services,
    )
    port = await server.listen("127.0.0.1:0")
    try:
        async with asyncio.timeout(60):
            await scenario(port)
    finally:
        await server.close()
    assert not failures


async def connected(port: int, hello: bytes | None = None) -> Frames:
    frames = await connect(["127.0.0.1"], port, timeout_s=5)
    if hello is not None:
        frames.send(hello)
    return frames


async def told(frames: Frames) -> str:
    try:
        answer_of(await frames.receive())
    except PeerError as error:
        return error.code
    except ConnectionError:
        return "ENDED"
    return "ACCEPTED"


STREAM = IDENTITY.hello(1, pb.PURPOSE_STREAM)
SERVICE = IDENTITY.hello(1, pb.PURPOSE_SERVICE)


async def test_what_is_no_hello_is_refused_and_the_connection_ended() -> None:
    async def scenario(port: int) -> None:
        later = pb.Hello(protocol=2, node_id=2, incarnation="i", boot_id="b")
        nobody = pb.Hello(protocol=1, purpose=pb.PURPOSE_STREAM, cluster_id="cluster-1")
        for frame in (b"\xff" * 20, later.SerializeToString(), nobody.SerializeToString(), b""):
            frames = await connected(port, frame)
            assert await told(frames) == "CORRUPT"
            assert await told(frames) == "ENDED"

    await with_server(scenario)


async def test_a_refusal_arrives_though_its_reader_is_still_writing() -> None:
    async def scenario(port: int) -> None:
        other = Identity(node_id=2, incarnation="i", boot_id="b", cluster_id="cluster-2")
        frames = await connected(port, other.hello(1, pb.PURPOSE_STREAM))
        for _ in range(2_000):
            frames.send(bytes(32 << 10))
        assert await told(frames) == "WRONG_CLUSTER"
        frames.abort()

    await with_server(scenario)


async def test_a_frame_that_is_too_long_ends_the_connection_before_it_is_read() -> None:
    async def scenario(port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(header(FRAME_BYTES_MAX + 1))
        assert await reader.read() == b""
        writer.close()

    await with_server(scenario)


@pytest.mark.longer
async def test_unknown_peers_are_bounded_and_keep_no_member_out() -> None:
    async def scenario(port: int) -> None:
        held = [await connected(port) for _ in range(PENDING_HANDSHAKES_MAX)]
        held[0].send(STREAM)
        assert await told(held[0]) == "ACCEPTED", "all of them were taken in"
        for _ in range(2 * PENDING_HANDSHAKES_MAX):
            held.append(await connected(port))
        assert await told(await connected(port, STREAM)) == "ACCEPTED"
        for frames in held[1:PENDING_HANDSHAKES_MAX]:
            assert await told(frames) == "ENDED", "the oldest go"
        held[-1].send(STREAM)
        assert await told(held[-1]) == "ACCEPTED"

    await with_server(scenario)


async def test_who_says_no_hello_stays_an_unknown_peer() -> None:
    """Else any number of connections would be open while they are told so."""

    async def scenario(port: int) -> None:
        oldest = await connected(port)
        held = []
        for _ in range(PENDING_HANDSHAKES_MAX):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(framed(b"\xff"))
            assert await reader.read(), "a refusal"
            held.append(writer)  # open on this side
        async with asyncio.timeout(HELLO_TIMEOUT_S / 2):
            assert await told(oldest) == "ENDED"
        for writer in held:
            writer.close()

    await with_server(scenario)


@pytest.mark.longer
async def test_unknown_peers_take_little_memory_however_much_they_send() -> None:
    """Before the hello and behind it, in a frame that never ends and in many that nobody reads."""
    longest = STRANGER_BYTES_MAX
    wandering = Identity(node_id=9, incarnation="i", boot_id="b").hello(0, pb.PURPOSE_CALL)
    question = pb.CallRequest(method="founding.hello", body=bytes(longest - 100))
    ways = (
        header(FRAME_BYTES_MAX),
        header(longest),
        framed(wandering) + header(FRAME_BYTES_MAX),
        framed(wandering, *[question.SerializeToString()] * 8),
    )
    zeros = bytes(1 << 20)

    async def pour(port: int, begin: bytes) -> None:
        """Over a bare socket, which keeps no copy here."""
        loop = asyncio.get_running_loop()
        with socket.socket() as unknown, contextlib.suppress(ConnectionError, TimeoutError):
            unknown.setblocking(False)
            async with asyncio.timeout(1):
                await loop.sock_connect(unknown, ("127.0.0.1", port))
                await loop.sock_sendall(unknown, begin)
                for _ in range(16):
                    await loop.sock_sendall(unknown, zeros)
                await loop.sock_recv(unknown, 1)

    async def scenario(port: int) -> None:
        tracemalloc.start()
        try:
            await asyncio.gather(*[pour(port, ways[n % len(ways)]) for n in range(80)])
            _, most = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert most < 16 << 20, f"{most >> 20} MiB for 80 unknown peers"

    async def never(_node_id: int, _method: str, _request: bytes) -> bytes:
        await asyncio.get_running_loop().create_future()
        raise AssertionError("unreachable")

    await with_server(scenario, calls=never)


async def test_an_unknown_peer_that_does_not_wait_for_answers_is_ended() -> None:
    """Each empty frame is a call to answer, and costs the unknown peer next to nothing."""
    wandering = Identity(node_id=9, incarnation="i", boot_id="b").hello(0, pb.PURPOSE_CALL)
    question = pb.CallRequest(method="founding.hello").SerializeToString()
    asked = 0

    async def scenario(port: int) -> None:
        frames = await connected(port, wandering)
        for _ in range(3):
            frames.send(question)
            assert await told(frames) == "ACCEPTED"
        for _ in range(1_000):
            frames.send(question)
        while await told(frames) != "ENDED":
            pass
        assert asked <= 4

    async def heard(_node_id: int, _method: str, _request: bytes) -> bytes:
        nonlocal asked
        asked += 1
        return b""

    await with_server(scenario, calls=heard)


async def test_a_member_may_send_much_right_behind_its_hello() -> None:
    async def scenario(port: int) -> None:
        call = pb.CallRequest(method="x", body=bytes(1 << 20)).SerializeToString()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(framed(IDENTITY.hello(1, pb.PURPOSE_CALL), call))
        answer = framed(GOOD + b"heard")
        assert await reader.readexactly(len(answer)) == answer
        writer.close()

    async def heard(_node_id: int, _method: str, request: bytes) -> bytes:
        assert len(request) == 1 << 20
        return b"heard"

    await with_server(scenario, calls=heard)


async def test_what_stands_still_for_a_peer_ends_with_its_stream() -> None:
    async def idle(stream: SharedStream) -> None:
        await stream.receive()

    async def scenario(port: int) -> None:
        stream = await connected(port, STREAM)
        assert await told(stream) == "ACCEPTED"
        service = await connected(port, SERVICE)
        assert await told(service) == "ACCEPTED"
        stream.abort()
        assert await told(service) == "ENDED"

    await with_server(scenario, idle)
