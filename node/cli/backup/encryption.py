"""Encrypts all backups in a store with one random key, which the operator's key wraps.

Encrypted files lie in a folder of their own, so that earlier releases neither read nor prune them.
They share the locks with those releases.
"""

from __future__ import annotations

import base64
import json
import random
import time
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from node.base.encryption.keys import Key, Keyring
from node.base.encryption.sealer import OVERHEAD_BYTES, BrokenSeal, Sealer
from node.base.startup import WrongKey
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.locks import LOCKS, StoreLock
from node.cli.backup.manifest import BLOBS, MANIFESTS, RECORDS, BackupStore
from node.store.objects.folder import TEMPORARY
from node.store.objects.store import StoredFile

ENCRYPTED = "encrypted/"
# Every backup depends on the wrapped key, so it is stored twice.
KEY_FILES = (f"{ENCRYPTED}key-1.json", f"{ENCRYPTED}key-2.json")
_FORMAT = 1
_LOCK_ATTEMPTS = 8


class EncryptedStore:
    """Implements BackupStore. `get` raises BackupDamaged if a file fails authentication.

    The name of a chunk or blob has the checksum of its content, with which anyone could confirm a
    guess. It is therefore encrypted too, deterministically, so that backups still share files.
    """

    def __init__(self, store: BackupStore, key: Key) -> None:
        self.location = store.location
        self._store = store
        self._sealer = Sealer(key.derive("backup files"))
        # AES-SIV is deterministic, and takes a key of twice the usual length.
        halves = (key.derive("backup names", half).secret for half in (b"1", b"2"))
        self._names = AESSIV(b"".join(halves))

    def put(self, name: str, data: bytes) -> None:
        content = data if _is_clear(name) else self._sealer.seal(data, name.encode())
        self._store.put(self._stored_name(name), content)

    def get(self, name: str) -> bytes | None:
        stored_name = self._stored_name(name)
        content = self._store.get(stored_name)
        if content is None or _is_clear(name):
            return content
        try:
            return self._sealer.open(content, name.encode())
        except BrokenSeal:
            raise BackupDamaged(f"{stored_name} has a wrong checksum") from None

    def files(self, folder: str) -> dict[str, StoredFile]:
        """Omits foreign files. The folder must not be one within BLOBS."""
        if _is_clear(folder):
            return self._store.files(folder)
        return {
            name: file._replace(size=max(0, file.size - OVERHEAD_BYTES))
            for stored_name, file in self._store.files(ENCRYPTED + folder).items()
            if (name := self._clear_name(stored_name)) is not None
        }

    def delete(self, name: str) -> None:
        self._store.delete(self._stored_name(name))

    def _stored_name(self, name: str) -> str:
        """Returns a file's name in the underlying store. A manifest's name stays readable."""
        if _is_clear(name):
            return name
        if name.startswith(MANIFESTS):
            return ENCRYPTED + name
        if name.startswith(BLOBS):
            # A blob's subfolder comes from its checksum, so it is chosen anew from the ciphertext.
            ciphertext = self._names.encrypt(name.removeprefix(BLOBS).encode(), None)
            return f"{ENCRYPTED}{BLOBS}{ciphertext[:1].hex()}/{_as_text(ciphertext)}"
        folder, _, base_name = name.rpartition("/")  # A chunk stays in its partition's folder.
        ciphertext = self._names.encrypt(base_name.encode(), None)
        return f"{ENCRYPTED}{folder}/{_as_text(ciphertext)}"

    def _clear_name(self, stored_name: str) -> str | None:
        """Reverses `_stored_name`. Returns None for a file that this store has not written."""
        name = stored_name.removeprefix(ENCRYPTED)
        if name.startswith(MANIFESTS):
            return name
        folder, _, base_name = name.rpartition("/")
        with suppress(InvalidTag, ValueError):
            ciphertext = base64.urlsafe_b64decode(base_name + "==")  # `_as_text` drops the padding.
            decrypted = self._names.decrypt(ciphertext, None).decode()
            name = BLOBS + decrypted if name.startswith(BLOBS) else f"{folder}/{decrypted}"
            if self._stored_name(name) == stored_name:  # Otherwise it is a misplaced copy.
                return name
        return None


def unlock(store: BackupStore, keyring: Keyring | None, *, creates: bool = False) -> BackupStore:
    """Returns the store as the commands use it, once it is known to fit the keys.

    With `creates`, an empty store becomes an encrypted one, and the store's key is wrapped with the
    current key. Raises WrongKey, BackupFailed or StoreFailed.
    """
    if keyring is None:
        if store.files(ENCRYPTED):
            raise WrongKey(
                f"the backups in {store.location} are encrypted; give their key with"
                " --encryption-key-file or --encryption-key-command"
            )
        return store
    if (key := _read_key(store, keyring)) is None:
        _require_empty(store)
        if not creates:
            raise BackupFailed("BACKUP_NOT_FOUND", f"{store.location} has no backups")
        key = _first_key(store, keyring)
    if creates:
        _write_key(store, keyring, key)
    return EncryptedStore(store, key)


def _require_empty(store: BackupStore) -> None:
    """A store that is read with a key must be authentic, so clear backups are never accepted."""
    if any(store.files(folder) for folder in (MANIFESTS, BLOBS, RECORDS)):
        raise BackupFailed(
            "USAGE",
            f"the backups in {store.location} are not encrypted. Use them without a key, and keep"
            " encrypted backups in another folder or under another prefix",
        )


def _first_key(store: BackupStore, keyring: Keyring) -> Key:
    """Creates the store's key, or returns the one that a concurrent command has created.

    Stores cannot write conditionally, so only a lock keeps a second command from replacing the key.
    This takes the lock of pruning, because it excludes all other commands.
    """
    attempts = 0
    while True:
        lock = StoreLock(store, "prune")
        try:
            lock.acquire()
            if (key := _read_key(store, keyring)) is None:
                _require_empty(store)
                lock.check()
                key = Key.generate()
                _write_key(store, keyring, key)
            return key
        except BackupFailed as error:
            attempts += 1
            if error.reason != "STORE_LOCKED" or attempts == _LOCK_ATTEMPTS:
                raise
        finally:
            store.delete(lock.name)
        time.sleep(random.uniform(0, 0.1 * attempts))
        if (key := _read_key(store, keyring)) is not None:
            return key


def _read_key(store: BackupStore, keyring: Keyring) -> Key | None:
    """Returns the store's key, or None if the store has no encrypted files.

    One usable key file is enough. The error of a file is raised only if no single key results.
    """
    # Files whose key is lost must never get a new one, under which they would look like orphans.
    has_key_file = any(store.get(name) is not None for name in KEY_FILES)
    if not has_key_file and not store.files(ENCRYPTED):
        return None
    refusal: Exception | None = None
    keys = set[Key]()
    for name in KEY_FILES:
        try:
            document = json.loads(store.get(name) or b"")
            number = document["format"]
            if number == _FORMAT:
                keys.add(keyring.unwrap(document["key"], f"the store {store.location}"))
                continue
            text = f"{store.location} has encryption format {number!r}, which needs a newer quorumq"
            refusal = BackupFailed("FEATURE_NOT_ENABLED", text)
        except WrongKey as error:  # The other copy differs after an interrupted rotation.
            refusal = error
        except ValueError, KeyError, TypeError:
            continue  # This copy is missing or damaged.
    if len(keys) == 1:
        return keys.pop()
    problem = (
        "hold different keys" if keys else "are missing or damaged, and every backup needs one"
    )
    raise refusal or BackupDamaged(f"{' and '.join(KEY_FILES)} in {store.location} {problem}")


def _write_key(store: BackupStore, keyring: Keyring, key: Key) -> None:
    content = json.dumps({"format": _FORMAT, "key": keyring.wrap(key)}).encode()
    for name in KEY_FILES:
        if store.get(name) != content:
            store.put(name, content)


def _is_clear(name: str) -> bool:
    """Returns whether the file is stored unencrypted and under its own name."""
    return name.startswith((LOCKS, TEMPORARY))


def _as_text(data: bytes) -> str:
    """Base64 keeps the longest name within the 255 bytes that file systems allow."""
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
