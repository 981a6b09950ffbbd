"""Creates and rotates a file of operator's keys."""

from __future__ import annotations

import os
from pathlib import Path

from node.base.encryption.key_source import decoded
from node.base.encryption.keys import Key


def create_key_file(file: Path) -> Key:
    """Writes a new key to a file that must not exist. Raises OSError."""
    key = Key.generate()
    _write(file, _entry(key))
    _sync(file.parent)
    return key


def rotate_key_file(file: Path) -> Key:
    """Atomically puts a new key before the others. Raises OSError."""
    key = Key.generate()
    target = file.resolve()
    temporary = target.with_name(f"{target.name}.{key.id}.new")
    try:
        _write(temporary, _entry(key) + decoded(target.read_bytes()).encode())
        former = target.stat()  # The node may run as another user, and must still read the file.
        os.chown(temporary, former.st_uid, former.st_gid)
        temporary.chmod(former.st_mode)
        temporary.rename(target)
    finally:
        temporary.unlink(missing_ok=True)
    _sync(target.parent)
    return key


def _entry(key: Key) -> bytes:
    return f"# key {key.id}\n{key.text}\n".encode()


def _write(file: Path, content: bytes) -> None:
    with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as output:
        output.write(content)
    _sync(file)


def _sync(path: Path) -> None:
    """A node may at once wrap its data key with the new key, which must therefore be durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
