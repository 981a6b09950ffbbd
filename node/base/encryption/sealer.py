"""Encrypts and authenticates values with AES-256-GCM.

    marker, 8 bytes | salt, 12 bytes | counter u32 | ciphertext | tag, 16 bytes

The salt selects a subkey, and the counter makes the nonce. A sealer draws a random salt when it is
created, and stores no state. A nonce therefore cannot repeat after a crash, or on a disk that was
restored from a snapshot. It draws another salt long before a subkey reaches the limits of GCM.

The marker is derived from the key, so that no value from before the key existed begins with it.
"""

from __future__ import annotations

import io
import itertools
import secrets
from collections.abc import Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.base.encryption.keys import Key

_MARKER_BYTES = 8
_SALT_BYTES = 12
_PREFIX_BYTES = _MARKER_BYTES + _SALT_BYTES
_HEADER_BYTES = _PREFIX_BYTES + 4
_NONCE_AT = _HEADER_BYTES - 12
OVERHEAD_BYTES = _HEADER_BYTES + 16

# Each value also counts as `_VALUE_COST_BYTES`, so a subkey seals at most 2^28 values.
SUBKEY_BYTES_MAX = 64 << 30
_VALUE_COST_BYTES = 256
_CIPHERS_MAX = 1_024
_JOINED_BYTES_MAX = 32 << 10
_COPIED_BYTES_MAX = 4 << 10  # A copy of less is faster than a memoryview.


class BrokenSeal(Exception):
    """A value is damaged, or was sealed with another key or for another context."""


class Sealer:
    """Seals and opens values under one key. Threads may share it, but forked processes may not."""

    def __init__(self, key: Key) -> None:
        self._key = key
        self.marker = key.derive("marker").secret[:_MARKER_BYTES]
        self._ciphers: dict[bytes, AESGCM] = {}  # by the marker and salt
        self._renew()

    def seal(self, value: bytes | memoryview, context: bytes) -> bytes:
        """Returns the encrypted value, which opens only with the same `context`."""
        self._remaining_bytes -= len(value) + _VALUE_COST_BYTES
        if self._remaining_bytes < 0:
            self._renew()
        prefix, counter, cipher = self._subkey
        header = prefix + next(counter).to_bytes(4)
        if len(value) < _JOINED_BYTES_MAX:
            return header + cipher.encrypt(header[_NONCE_AT:], value, context)
        # BytesIO hands its buffer over without a copy. Joining made 1 MiB four times as slow.
        sealed = io.BytesIO(bytes(len(value) + OVERHEAD_BYTES))
        sealed.write(header)
        with sealed.getbuffer() as buffer:
            cipher.encrypt_into(header[_NONCE_AT:], value, context, buffer[_HEADER_BYTES:])
        return sealed.getvalue()

    def open(self, sealed: bytes, context: bytes) -> bytes:
        """Raises BrokenSeal."""
        prefix = sealed[:_PREFIX_BYTES]
        cipher = self._ciphers.get(prefix) or self._cipher(prefix)
        whole = sealed if len(sealed) < _COPIED_BYTES_MAX else memoryview(sealed)
        try:
            return cipher.decrypt(sealed[_NONCE_AT:_HEADER_BYTES], whole[_HEADER_BYTES:], context)
        except InvalidTag, ValueError:  # The latter means that the nonce is cut off.
            raise BrokenSeal("it fails authentication") from None

    def _renew(self) -> None:
        prefix = self.marker + secrets.token_bytes(_SALT_BYTES)
        # One assignment, so that no thread combines a subkey with the counter of another.
        self._subkey: tuple[bytes, Iterator[int], AESGCM]
        self._subkey = prefix, itertools.count(), self._cipher(prefix)
        self._remaining_bytes = SUBKEY_BYTES_MAX

    def _cipher(self, prefix: bytes) -> AESGCM:
        if len(self._ciphers) >= _CIPHERS_MAX:
            self._ciphers.clear()
        cipher = self._ciphers[prefix] = AESGCM(self._key.derive("subkey", prefix).secret)
        return cipher
