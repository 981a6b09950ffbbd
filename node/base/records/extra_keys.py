"""Keeps a message's additional routing keys in a header, so that its dead letter follows them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from node.base.records.headers import EXTRA_KEYS_HEADER
from quorumq.v1.records_pb2 import HEADER_TYPE_BYTES, Record

KEYS_MAX = 1_000  # of one message

# Neither byte occurs in UTF-8.
_KEY_END = b"\xff"
_BLIND_FOLLOW = b"\xfe"
_KEY_CHARACTERS_MAX = 1_000


class ExtraKeys(NamedTuple):
    """Holds the keys of AMQP's headers CC and BCC. A death history omits the `blind` ones."""

    shown: Sequence[str] = ()
    blind: Sequence[str] = ()


def add_extra_keys(record: Record, keys: ExtraKeys) -> None:
    if keys.shown or keys.blind:
        parts = [b"".join(key.encode() + _KEY_END for key in some) for some in keys]
        record.headers.add(
            name=EXTRA_KEYS_HEADER, value=_BLIND_FOLLOW.join(parts), type=HEADER_TYPE_BYTES
        )


def extra_keys_of(record: Record) -> ExtraKeys:
    """Accepts any value, since a producer may use the header's name too."""
    for header in reversed(record.headers):
        if header.name == EXTRA_KEYS_HEADER:
            shown, _, blind = header.value.partition(_BLIND_FOLLOW)
            return ExtraKeys(_decoded(shown), _decoded(blind))
    return ExtraKeys()


def _decoded(value: bytes) -> list[str]:
    keys = [key.decode(errors="ignore") for key in value.split(_KEY_END, KEYS_MAX)[:-1]]
    return [key for key in keys if len(key) <= _KEY_CHARACTERS_MAX]
