"""Creates and rotates a file of operator's keys."""

from __future__ import annotations

from pathlib import Path

from node.base.durable_files import write_durably
from node.base.encryption.key_source import decoded
from node.base.encryption.keys import Key


def create_key_file(file: Path) -> Key:
    """Writes a new key to a file that must not exist. Raises OSError."""
    key = Key.generate()
    write_durably(file, _entry(key), replace=False)
    return key


def rotate_key_file(file: Path) -> Key:
    """Atomically puts a new key before the others. Raises OSError or WrongKey."""
    key = Key.generate()
    target = file.resolve()
    content = _entry(key) + decoded(target.read_bytes(), str(file)).encode()
    # The node may run as another user, and must still read the file.
    write_durably(target, content, like=target.stat())
    return key


def _entry(key: Key) -> bytes:
    return f"# key {key.id}\n{key.text}\n".encode()
