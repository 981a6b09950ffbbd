"""Converts envelopes to the packets that cross the simulated network.

Every distinct message is encoded and decoded by cluster/wire.py. Most traffic consists of the same
heartbeats and acknowledgements, so the result is reused for envelopes that hold only those.
"""

from __future__ import annotations

from collections.abc import Hashable
from operator import attrgetter

from cluster.interfaces import Envelope
from cluster.raft.messages import (
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
)
from cluster.wire import decode_stream_request, encode_envelopes

# The encoded size, and either the bytes or the envelope that they decode to.
Packet = tuple[int, bytes | Envelope]

_CACHED_MAX = 20_000
_FIELDS = {
    kind: attrgetter(*kind.__match_args__)
    for kind in (AppendEntriesReply, Heartbeat, HeartbeatReply, PreVote, PreVoteReply)
}
_cached: dict[Hashable, tuple[int, list[tuple[int, Message]]]] = {}


def to_packets(envelope: Envelope) -> list[Packet]:
    key = _cache_key(envelope)
    if key is None:
        return [(len(data), data) for data in map(b"".join, encode_envelopes(envelope))]
    if (found := _cached.get(key)) is None:
        if len(_cached) >= _CACHED_MAX:
            _cached.clear()
        (data,) = map(b"".join, encode_envelopes(envelope))
        (decoded,) = decode_stream_request(data)
        assert decoded.beat == envelope.beat
        found = _cached[key] = len(data), decoded.messages
    size, messages = found
    return [(size, Envelope(envelope.beat, messages))]


def to_envelopes(packet: Packet) -> list[Envelope]:
    content = packet[1]
    return decode_stream_request(content) if isinstance(content, bytes) else [content]


def _cache_key(envelope: Envelope) -> Hashable | None:
    """Returns None for an envelope that is unlikely to repeat."""
    key: list[Hashable] = []
    if (beat := envelope.beat) is not None:
        if beat.leads is not None and beat.leads.groups:
            return None
        # The wall clock differs in every beat, but only its width affects the encoded size.
        key += beat.wall_ms.bit_length(), beat.avoids_leadership, beat.asks_leads, beat.disk_full
        key += beat.is_last_resort, beat.leads
    for group_id, message in envelope.messages:
        kind = type(message)
        if (fields := _FIELDS.get(kind)) is None:
            return None
        key += group_id, kind, fields(message)
    return tuple(key)
