"""Encrypts the lines of a log one by one, so that it can be appended to, rotated and cut.

They use the operator's key directly, because a log outlives the data directory and its key.
"""

from __future__ import annotations

import base64
import json
from functools import lru_cache

from node.base.encryption.keys import Key, Keyring
from node.base.encryption.sealer import BrokenSeal, Sealer
from node.base.startup import WrongKey

_START = '{"key_id": '


def seal_line(line: str, keyring: Keyring) -> str:
    """Returns a JSON object on one line."""
    sealed = _sealer(keyring.current).seal(line.encode(), b"")
    return json.dumps({"key_id": keyring.current.id, "sealed": base64.b64encode(sealed).decode()})


def open_line(line: str, keyring: Keyring) -> str | None:
    """Returns None if the line is not encrypted. Raises WrongKey, or ValueError if damaged."""
    if not line.startswith(_START):
        return None
    try:
        fields = json.loads(line)
        for key in keyring.keys:
            if key.id == fields["key_id"]:
                return _sealer(key).open(base64.b64decode(fields["sealed"]), b"").decode()
    except BrokenSeal, KeyError, TypeError, ValueError:
        raise ValueError("it is damaged") from None
    raise WrongKey(f"it needs key {fields['key_id']}, which {keyring.origin} lacks")


@lru_cache(maxsize=16)
def _sealer(key: Key) -> Sealer:
    return Sealer(key.derive("lines"))
