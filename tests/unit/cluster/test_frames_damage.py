"""No flipped bit of what nodes say to each other gets past the receiver (rule R14): each message is
taken from a real connection and handed to the real framing with every single bit of it flipped."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from cluster.frames import DamagedFrame, Frames, connect
from cluster.identity import GOOD, Identity, refusal
from cluster.interfaces import (
    CatchUpChunk,
    CatchUpRequest,
    CheckpointMeta,
    Envelope,
    Leads,
    NodeBeat,
    PeerError,
)
from cluster.peer_server import PeerServer
from cluster.raft.configuration import Configuration
from cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from cluster.v1 import peer_pb2 as pb
from cluster.wire import encode_catch_up_request, encode_chunk, encode_envelope
from tests.conformance.transport_backends import Listener

IDENTITY = Identity(node_id=1, incarnation="inc-1", boot_id="boot-1", cluster_id="cluster-1")
ENTRY = Entry.create(index=8, term=3, kind=EntryKind.COMMAND, data=b"a record")
RAFT: tuple[Message, ...] = (
    PreVote(1, 2, 3, 4, 5),
    PreVoteReply(1, 2, 3, True),
    RequestVote(1, 2, 3, 4, 5, False),
    RequestVoteReply(1, 2, 3, True),
    AppendEntries(1, 2, 3, 7, 2, 6, [ENTRY]),
    AppendEntriesReply(1, 2, 3, True, 8, 0, 0),
    Heartbeat(1, 2, 3, 8, 5, True),
    HeartbeatReply(1, 2, 3, 5, True, 8),
    InstallSnapshot(1, 2, 3, 40, 2),
    InstallSnapshotReply(1, 2, 3, True, 40),
    TimeoutNow(1, 2, 3),
)
META = CheckpointMeta(index=40, term=2, configuration=Configuration.of([1, 2]), live_index=3)
MESSAGES: dict[str, bytes] = {
    "hello": IDENTITY.hello(2, pb.PURPOSE_STREAM),
    "sign of life": b"",
    "answer": GOOD + b"an answer",
    "refusal": refusal(PeerError("BUSY", "later")),
    "call": pb.CallRequest(method="status", body=b"a question").SerializeToString(),
    "beat": b"".join(encode_envelope(Envelope(NodeBeat(12345, Leads(((1, 2), (3, 4)), 5)), []))),
    **{type(m).__name__: b"".join(encode_envelope(Envelope(None, [(9, m)]))) for m in RAFT},
    "request to a service": (9).to_bytes(8, "little") + b"\1a request",
    "CatchUpRequest": encode_catch_up_request(CatchUpRequest(1, 1, 2, 30, 35)),
    "CatchUpResponse, meta": GOOD + encode_chunk(CatchUpChunk(meta=META)),
    "CatchUpResponse, entries": GOOD + encode_chunk(CatchUpChunk(entries=[ENTRY])),
    "CatchUpResponse, segments": GOOD + encode_chunk(CatchUpChunk(segments=[(b"core", b"state")])),
    "CatchUpResponse, done": GOOD + encode_chunk(CatchUpChunk(done=True)),
}


async def on_the_wire(message: bytes) -> bytes:
    """The bytes in which a connection carries it."""
    arrived: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        arrived.set_result(await reader.read())
        writer.close()

    server = await asyncio.start_server(read, "127.0.0.1", 0)
    frames = await connect(["127.0.0.1"], server.sockets[0].getsockname()[1], timeout_s=5)
    frames.send(message)
    frames.close()
    encoded = await arrived
    server.close()
    return encoded


class Reading:
    """Frames that read bytes, and what came of it."""

    def __init__(self, encoded: bytes) -> None:
        self.got: list[bytes] = []
        self.damaged = 0
        frames = Frames(on_damage=self._count)
        frames.sink = self.got.append
        frames.data_received(encoded)
        self.why_lost = frames.why_lost

    def _count(self) -> None:
        self.damaged += 1


@pytest.mark.longer
@pytest.mark.parametrize("name", MESSAGES)
async def test_r14_every_flipped_bit_of_a_message_is_refused_and_counted(name: str) -> None:
    encoded = await on_the_wire(MESSAGES[name])
    whole = Reading(encoded)
    assert (whole.got, whole.damaged, whole.why_lost) == ([MESSAGES[name]], 0, None)
    for bit in range(8 * len(encoded)):
        bent = bytearray(encoded)
        bent[bit // 8] ^= 1 << bit % 8
        reading = Reading(bytes(bent))
        assert reading.got == [], f"bit {bit} was taken for {reading.got}"
        assert reading.damaged == 1, f"bit {bit}"
        assert isinstance(reading.why_lost, DamagedFrame), f"bit {bit}"


async def test_r14_a_damaged_acknowledgement_ends_the_stream_and_is_not_heard() -> None:
    listener, damaged, failures = Listener(), list[None](), list[str]()
    server = PeerServer(
        listener,
        IDENTITY,
        on_failure=lambda name, error: failures.append(f"{name}: {error!r}"),
        on_damage=lambda: damaged.append(None),
    )
    port = await server.listen("127.0.0.1:0")
    hello = await on_the_wire(IDENTITY.hello(1, pb.PURPOSE_STREAM))
    reply = bytearray(await on_the_wire(MESSAGES["AppendEntriesReply"]))
    reply[Random(1).randrange(len(reply))] ^= 0x10
    async with asyncio.timeout(10):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(hello)
        accepted = await on_the_wire(GOOD)
        assert await reader.readexactly(len(accepted)) == accepted
        writer.write(reply)
        with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
            await reader.readexactly(1)
    assert (len(damaged), listener.received, failures) == (1, [], [])
    writer.close()
    await server.close()
