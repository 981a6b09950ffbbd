"""Stores the *data key*, which encrypts a database's values, wrapped by the operator's key.

Without it the data is lost, so a directory has two copies. Each is one line with a checksum, and is
replaced atomically. The line also says whether the database may still hold clear text.
"""

from __future__ import annotations

import contextlib
import zlib
from dataclasses import dataclass
from pathlib import Path

from cluster.interfaces import CorruptRow, Engine, EngineReader
from node.base.durable_files import write_durably
from node.base.encryption.keys import Key, Keyring, wrapping_key_id
from node.base.encryption.sealer import BrokenSeal, Sealer
from node.base.file_access import ensure_readable
from node.base.startup import DataFolderUnusable, StartupError, WrongKey
from node.store.storage.engine_sealed import SealedEngine
from node.store.storage.value_cipher import DATA_KEY_ID

_COPIES = ("data.key", "data.key.copy")
_TEMPORARY = "data.key.new"
KEY_FILES = (*_COPIES, _TEMPORARY)
_CONVERTING = "converting"
_ENCRYPTED = "encrypted"


@dataclass(frozen=True, slots=True)
class WrappedKey:
    """The content of one key file. `text` is the data key, encrypted with the operator's key."""

    text: str
    has_clear_text: bool

    @property
    def key_id(self) -> str:
        return wrapping_key_id(self.text)

    def encode(self) -> bytes:
        line = f"{self.text} {_CONVERTING if self.has_clear_text else _ENCRYPTED}".encode()
        return b"%b %08x\n" % (line, zlib.crc32(line))


@dataclass(frozen=True, slots=True)
class DataKey:
    """Holds the unwrapped key of a database."""

    key: Key
    has_clear_text: bool = False

    def save(self, folder: Path, keyring: Keyring) -> None:
        """Wraps the data key with the keyring's current key, and stores it durably. Raises
        OSError."""
        _store(folder, WrappedKey(keyring.wrap(self.key), self.has_clear_text))

    def seal(self, database: Engine) -> SealedEngine:
        """Records the key's id in a database, and returns the engine that encrypts for it."""
        batch = database.new_batch()
        batch.put(DATA_KEY_ID, self.key.id.encode())
        database.write(batch)
        return SealedEngine(database, self.key, has_clear_text=self.has_clear_text)


def seal_note(text: str, data_key: DataKey | None) -> bytes:
    """Encodes a *note*, a text file about a database. It may name topics, so it is encrypted if the
    database is."""
    content = text.encode(errors="replace")
    return Sealer(data_key.key.derive("notes")).seal(content, b"") if data_key else content


def open_note(folder: Path, name: str, keyring: Keyring | None) -> str:
    """Reads a note in a database's folder. Raises OSError, also if it cannot be decrypted."""
    content = (folder / name).read_bytes()
    try:
        if data_key := load_key(folder, keyring):
            content = Sealer(data_key.key.derive("notes")).open(content, b"")
    except (StartupError, BrokenSeal) as error:
        raise OSError(f"cannot decrypt {folder / name}: {error}") from None
    return content.decode(errors="replace")


def has_key_file(folder: Path) -> bool:
    return any((folder / name).exists() for name in _COPIES)


def wrapped_keys(folder: Path) -> list[WrappedKey]:
    """Returns the intact copies. They differ if a change was interrupted."""
    copies = []
    for name in _COPIES:
        with contextlib.suppress(OSError, ValueError):
            content = (folder / name).read_bytes()
            text, state, _ = content.decode().split()
            wrapped = WrappedKey(text, has_clear_text=state == _CONVERTING)
            if wrapped.encode() == content:  # verifies the checksum
                copies.append(wrapped)
    return copies


def _required_keys(folder: Path) -> list[WrappedKey]:
    """Like `wrapped_keys`, but raises OSError if a refused access may be why there is none."""
    copies = wrapped_keys(folder)
    if not copies:
        for name in _COPIES:
            ensure_readable(folder / name)
    return copies


def load_key(folder: Path, keyring: Keyring | None, *, is_expected: bool = False) -> DataKey | None:
    """Returns None if the directory is not encrypted. Raises WrongKey, DataFolderUnusable or
    OSError."""
    if not (is_expected or has_key_file(folder)):
        return None
    failure: Exception = key_file_lost(folder)
    for wrapped in _required_keys(folder):
        if keyring is None:
            raise WrongKey(
                f"{folder} is encrypted with key {wrapped.key_id}, and no key is configured."
                " Nothing was changed: set encryption_key_file or encryption_key_command"
            )
        try:
            return DataKey(keyring.unwrap(wrapped.text, str(folder)), wrapped.has_clear_text)
        except WrongKey as error:
            failure = error
        except ValueError:
            continue
    raise failure


def copy_key(source: Path, target: Path) -> None:
    """Gives `target` the key files of `source`, or none if that has none. Raises OSError."""
    if copies := _required_keys(source):
        _store(target, copies[0])
    else:
        remove_key(target)


def remove_key(folder: Path) -> None:
    """Raises OSError."""
    for name in KEY_FILES:
        (folder / name).unlink(missing_ok=True)


def recorded_key_id(database: EngineReader) -> bytes | None:
    """Returns None if the database was never encrypted, and b"" if the row is corrupt."""
    try:
        return database.get(DATA_KEY_ID)
    except CorruptRow:
        return b""


def check_key(folder: Path, data_key: DataKey | None, recorded_id: bytes | None) -> None:
    """Raises DataFolderUnusable if the database names another key. With the key files of another
    directory, every value would otherwise look damaged."""
    if not recorded_id:
        return
    if data_key is None:
        raise key_file_lost(folder)
    if recorded_id != data_key.key.id.encode():
        raise key_file_lost(folder, "belong to another database")


def key_file_lost(folder: Path, how: str = "are missing or damaged") -> Exception:
    return DataFolderUnusable(
        f"{folder} is encrypted, and its files {' and '.join(_COPIES)} {how}. No data was changed:"
        " restore one of them, or move the folder away to let the node rejoin empty"
    )


def _store(folder: Path, wrapped: WrappedKey) -> None:
    """Writes only the copies that differ."""
    content = wrapped.encode()
    for name in _COPIES:
        with contextlib.suppress(OSError):
            if (folder / name).read_bytes() == content:
                continue
        write_durably(folder / name, content, via=folder / _TEMPORARY)
