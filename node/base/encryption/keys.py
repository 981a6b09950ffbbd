"""Defines secret keys, and the ring of operator's keys that wraps the keys of stored data."""

from __future__ import annotations

import base64
import hmac
import re
import secrets
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from node.base.startup import WrongKey

KEY_BYTES = 32
_HEXADECIMAL = re.compile(r"[0-9A-Fa-f]{64}")
_BASE64 = re.compile(r"[0-9A-Za-z+/]{43}=")


@dataclass(frozen=True, slots=True)
class Key:
    """Holds 256 random bits. Each use takes its own key from `derive`."""

    secret: bytes = field(repr=False)

    @classmethod
    def generate(cls) -> Key:
        return cls(secrets.token_bytes(KEY_BYTES))

    @classmethod
    def parse(cls, text: str) -> Key:
        """Raises ValueError, whose message does not quote the text."""
        if _HEXADECIMAL.fullmatch(text):
            return cls(bytes.fromhex(text))
        if _BASE64.fullmatch(text):
            return cls(base64.b64decode(text))
        raise ValueError(f"is not a key of {KEY_BYTES} bytes in base64 or hexadecimal")

    @property
    def text(self) -> str:
        """The secret as a line of a key file."""
        return base64.b64encode(self.secret).decode()

    @property
    def id(self) -> str:
        """A fingerprint that may be shown and stored."""
        return self.derive("id").secret[:8].hex()

    def derive(self, purpose: str, salt: bytes = b"") -> Key:
        """Returns an independent key that is the same for the same arguments."""
        return Key(hmac.digest(self.secret, b"quorumq %b\0%b" % (purpose.encode(), salt), "sha256"))


@dataclass(frozen=True, slots=True)
class Keyring:
    """Holds the operator's keys. The first wraps, and any of them unwraps. `origin` names their
    source in messages."""

    keys: tuple[Key, ...]
    origin: str = "the configuration"

    @property
    def current(self) -> Key:
        return self.keys[0]

    def wrap(self, key: Key) -> str:
        """Encrypts `key` with the current key, and returns `CURRENT_KEY_ID:CIPHERTEXT` in hex."""
        wrapped = aes_key_wrap(self.current.derive("wrap").secret, key.secret)
        return f"{self.current.id}:{wrapped.hex()}"

    def unwrap(self, wrapped: str, what: str) -> Key:
        """Reverses `wrap`. Raises WrongKey, or ValueError if `wrapped` is damaged.

        `what` names the encrypted data in the error message.
        """
        needed = wrapping_key_id(wrapped)
        key = next((key for key in self.keys if key.id == needed), None)
        if key is None:
            held = ", ".join(key.id for key in self.keys)
            raise WrongKey(
                f"{what} is encrypted with key {needed}, but {self.origin} has only {held}."
                " Nothing was changed: add that key"
            )
        ciphertext = bytes.fromhex(wrapped.removeprefix(f"{needed}:"))
        try:
            return Key(aes_key_unwrap(key.derive("wrap").secret, ciphertext))
        except InvalidUnwrap:
            raise ValueError("the wrapped key is damaged") from None


def wrapping_key_id(wrapped: str) -> str:
    """Returns the id of the key that unwraps a result of `Keyring.wrap`. Raises ValueError."""
    if not re.fullmatch(r"[0-9a-f]{16}:[0-9a-f]{80}", wrapped):
        raise ValueError("the wrapped key is damaged")
    return wrapped[:16]
