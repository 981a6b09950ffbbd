"""Encrypts (*seals*) the values of a database. A value is authenticated together with its row's
key, so it cannot be moved to another row."""

from __future__ import annotations

import cramjam

from cluster.interfaces import CorruptRow
from node.base.encryption.keys import Key
from node.base.encryption.sealer import BrokenSeal, Sealer
from node.store.storage.keys import COMMIT_NUMBER

DATA_KEY_ID = b"\xff" * 8 + b"k"  # This row names the key that seals the others.

# RocksDB cannot compress sealed values, so those in this range are compressed first. A smaller
# value gains too little, and a larger one goes to a blob file, which is never compressed.
_COMPRESSED_BYTES_MIN = 256
_COMPRESSED_BYTES_END = 4 << 10
_NEVER_SEALED = (COMMIT_NUMBER, DATA_KEY_ID)


class ValueCipher:
    """Seals and opens values. While `has_clear_text` is set, `open` also accepts the unencrypted
    values from before encryption was turned on."""

    def __init__(self, key: Key, *, has_clear_text: bool = False) -> None:
        self.has_clear_text = has_clear_text
        # A sealed value begins with its sealer's marker, so two sealers tell compressed values from
        # plain ones. Adding a flag to the value would cost a copy of it.
        self._plain = Sealer(key.derive("values"))
        self._compressed = Sealer(key.derive("compressed values"))
        self._markers = self._plain.marker, self._compressed.marker

    def seal(self, key: bytes, value: bytes) -> bytes:
        if _COMPRESSED_BYTES_MIN <= len(value) < _COMPRESSED_BYTES_END:
            compressed = cramjam.lz4.compress_block(value)
            if len(compressed) < len(value) * 7 // 8:
                return self._compressed.seal(bytes(compressed), key)
        return self._plain.seal(value, key)

    def open(self, key: bytes, stored: bytes) -> bytes:
        """Returns the clear value. Raises CorruptRow if it fails authentication."""
        try:
            if stored.startswith(self._plain.marker):
                return self._plain.open(stored, key)
            if stored.startswith(self._compressed.marker):
                return bytes(cramjam.lz4.decompress_block(self._compressed.open(stored, key)))
        except BrokenSeal:
            pass
        else:
            if self.has_clear_text or key in _NEVER_SEALED:
                return stored
        raise CorruptRow(f"the value of {key.hex()} fails authentication")

    def needs_sealing(self, key: bytes, stored: bytes) -> bool:
        return not stored.startswith(self._markers) and key not in _NEVER_SEALED
