"""Fuzzes the decoders of what nodes send each other inside frames."""

from __future__ import annotations

from contextlib import suppress

from cluster import wire
from cluster.identity import Identity, answer_of, decode_hello
from cluster.interfaces import (
    CatchUpChunk,
    CatchUpRequest,
    CheckpointMeta,
    Envelope,
    Leads,
    NodeBeat,
    PeerError,
)
from cluster.raft import messages as raft
from cluster.raft.configuration import Configuration
from cluster.v1 import peer_pb2 as pb
from tests.fuzz.target import FuzzTarget

_CLUSTER = "cluster-1"
_ENTRIES = [
    raft.Entry.create(index=8, term=3, kind=raft.EntryKind.NOOP, data=b""),
    raft.Entry.create(index=9, term=3, kind=raft.EntryKind.COMMAND, data=b"a record"),
]


def _identity(node_id: int) -> Identity:
    return Identity(node_id=node_id, incarnation="first", boot_id="boot", cluster_id=_CLUSTER)


def check_hello(data: bytes) -> bool:
    """The input is read as a hello, and as the answer to one."""
    with suppress(PeerError):
        assert answer_of(data) == data[1:]
    with suppress(PeerError):
        answer_of(b"\1" + data)
        raise AssertionError("a refusal was taken for an answer")
    try:
        hello = decode_hello(data)
    except ValueError:
        return False
    try:
        peer = _identity(1).admit(hello)
    except PeerError:
        return False
    assert (hello.cluster_id, hello.to_node_id or 1) == (_CLUSTER, 1)
    assert peer.node_id == hello.node_id != 0
    return True


def _hello_seeds() -> list[bytes]:
    return [_identity(2).hello(1, pb.PURPOSE_STREAM), _identity(3).hello(0, pb.PURPOSE_CALL)]


def check_envelopes(data: bytes) -> bool:
    """Whatever is decoded must survive another round trip, with each group's order intact."""
    try:
        envelopes = wire.decode_stream_request(data)
    except ValueError:
        return False
    for envelope in envelopes:
        (again,) = wire.decode_stream_request(b"".join(wire.encode_envelope(envelope)))
        assert again.beat == envelope.beat
        assert _by_group(again) == _by_group(envelope)
    return True


def _by_group(envelope: Envelope) -> list[tuple[int, raft.Message]]:
    return sorted(envelope.messages, key=lambda pair: pair[0])


def _envelopes_seeds() -> list[bytes]:
    messages = (
        raft.PreVote(1, 2, 3, 4, 5),
        raft.PreVoteReply(1, 2, 3, True),
        raft.RequestVote(1, 2, 3, 4, 5, False),
        raft.RequestVoteReply(1, 2, 3, True),
        raft.AppendEntries(1, 2, 3, 7, 2, 6, _ENTRIES),
        raft.AppendEntriesReply(1, 2, 3, True, 8, 0, 0),
        raft.Heartbeat(1, 2, 3, 8, 5, True),
        raft.HeartbeatReply(1, 2, 3, 5, True, 8),
        raft.InstallSnapshot(1, 2, 3, 40, 2),
        raft.InstallSnapshotReply(1, 2, 3, True, 40),
        raft.TimeoutNow(1, 2, 3),
    )
    envelopes = [Envelope(None, [(9, message)]) for message in messages]
    envelopes.append(Envelope(NodeBeat(12345, Leads(((1, 2), (3, 4)), 5)), [*enumerate(messages)]))
    return [b"".join(wire.encode_envelope(envelope)) for envelope in envelopes]


def check_catch_up(data: bytes) -> bool:
    """The input is read as a catch-up request and as a chunk of the answer."""
    with suppress(ValueError):
        request = wire.decode_catch_up_request(data)
        assert wire.decode_catch_up_request(wire.encode_catch_up_request(request)) == request
    try:
        chunk = wire.decode_chunk(data)
    except ValueError:
        return False
    assert wire.decode_chunk(wire.encode_chunk(chunk)) == chunk
    return True


def _catch_up_seeds() -> list[bytes]:
    configuration = Configuration((1, 2, 4), (1, 2, 3), (5,))
    chunks = (
        CatchUpChunk(meta=CheckpointMeta(40, 2, configuration, 3)),
        CatchUpChunk(entries=_ENTRIES, rows=[(b"key", b"value")]),
        CatchUpChunk(segments=[(b"core", b"state")]),
        CatchUpChunk(done=True),
    )
    return [*map(wire.encode_chunk, chunks)]


HELLO = FuzzTarget(check_hello, _hello_seeds, is_protobuf=True)
ENVELOPES = FuzzTarget(check_envelopes, _envelopes_seeds, is_protobuf=True)
CATCH_UP = FuzzTarget(
    check_catch_up,
    _catch_up_seeds,
    words=[wire.encode_catch_up_request(CatchUpRequest(1, 1, 2, 30, 35))],
    is_protobuf=True,
)
