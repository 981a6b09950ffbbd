"""Seals the values of an encrypted database, each bound to its key."""

from __future__ import annotations

import cramjam

from cluster.interfaces import CorruptRow
from node.base.encryption.keys import Key
from node.base.encryption.sealer import BrokenSeal, Sealer
from node.store.storage.keys import COMMIT_NUMBER

DATA_KEY_ID = b"\xff" * 8 + b"k"  # This row names the key that seals the others.

# RocksDB compresses the values below 4 KiB, which it cannot do once they are sealed. Alone, a
# smaller value gains too little.
_COMPRESSED_BYTES_MIN = 256
_COMPRESSED_BYTES_END = 4 << 10
_NEVER_SEALED = (COMMIT_NUMBER, DATA_KEY_ID)


class ValueCipher:
    """While `has_clear_text` is set, it accepts the values from before the key existed."""

    def __init__(self, key: Key, *, has_clear_text: bool = False) -> None:
        self.has_clear_text = has_clear_text
        # The marker of its sealer shows whether a value is compressed. A flag inside the value
        # would cost a copy of it.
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
        """Raises CorruptRow."""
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
