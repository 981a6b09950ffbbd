"""Keeps a message's additional routing keys in a header, so that its dead letter follows them.

Some consumers see that header, so AMQP's BCC keys are encrypted with the cluster's secret id.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from node.base.encryption.keys import Key
from node.base.encryption.sealer import BrokenSeal, Sealer
from node.base.records.headers import EXTRA_KEYS_HEADER
from quorumq.v1.records_pb2 import HEADER_TYPE_BYTES, Record

KEYS_MAX = 1_000  # of one message

# Neither byte occurs in UTF-8, so no text header can pass for keys.
_KEY_END = b"\xff"
_BLIND_FOLLOW = b"\xfe"
_KEY_CHARACTERS_MAX = 1_000


class ExtraKeys(NamedTuple):
    """Holds the keys of CC, and those of BCC as `seal_keys` returns them."""

    shown: Sequence[str] = ()
    blind: bytes = b""

    def opened(self, cluster_id: str) -> list[str]:
        """Returns all keys, except blind ones that are forged or from another cluster."""
        try:
            blind = _sealer(cluster_id).open(self.blind, b"") if self.blind else b""
        except BrokenSeal:
            blind = b""
        return [*self.shown, *_decoded(blind)]


def seal_keys(cluster_id: str, keys: Sequence[str]) -> bytes:
    return _sealer(cluster_id).seal(_encoded(keys), b"") if keys else b""


@lru_cache(maxsize=1)
def _sealer(cluster_id: str) -> Sealer:
    return Sealer(Key(hashlib.sha256(b"blind routing keys " + cluster_id.encode()).digest()))


def add_extra_keys(record: Record, keys: ExtraKeys) -> None:
    if keys.shown or keys.blind:
        value = _encoded(keys.shown) + _BLIND_FOLLOW + keys.blind
        record.headers.add(name=EXTRA_KEYS_HEADER, value=value, type=HEADER_TYPE_BYTES)


def extra_keys_of(record: Record) -> ExtraKeys | None:
    """Accepts any value, since a producer may use the header's name too."""
    for header in reversed(record.headers):
        if header.name == EXTRA_KEYS_HEADER:
            shown, _, blind = header.value.partition(_BLIND_FOLLOW)
            return ExtraKeys(_decoded(shown), blind)
    return None


def _encoded(keys: Sequence[str]) -> bytes:
    return b"".join(key.encode() + _KEY_END for key in keys)


def _decoded(value: bytes) -> list[str]:
    keys = [key.decode(errors="ignore") for key in value.split(_KEY_END, KEYS_MAX)[:-1]]
    return [key for key in keys if len(key) <= _KEY_CHARACTERS_MAX]
