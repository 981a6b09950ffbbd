"""Creates and checks SCRAM verifiers (RFC 5802) in the text form of RFC 5803.

Hashing a password takes milliseconds of CPU time, so it must run in a thread. Passwords are encoded
as UTF-8 without SASLprep, as Kafka clients encode them.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass, field

SHA_256 = "SCRAM-SHA-256"
SHA_512 = "SCRAM-SHA-512"
# SCRAM clients repeat this work on every connection, and Kafka allows no more than this.
ITERATIONS = 16_384
_SALT_BYTES = 16
DIGESTS = {SHA_256: "sha256", SHA_512: "sha512"}


@dataclass(frozen=True, slots=True)
class SaltedPassword:
    """Holds a password that a client has hashed itself."""

    iterations: int
    salt: bytes
    value: bytes = field(repr=False)


def make_verifier(
    password: str, mechanism: str, *, salt: bytes | None = None, iterations: int = ITERATIONS
) -> str:
    """Returns `mechanism$iterations:salt$StoredKey:ServerKey`, by default with a random salt."""
    salt = secrets.token_bytes(_SALT_BYTES) if salt is None else salt
    salted = hashlib.pbkdf2_hmac(DIGESTS[mechanism], password.encode(), salt, iterations)
    return verifier_of(SaltedPassword(iterations, salt, salted), mechanism)


def verifier_of(password: SaltedPassword, mechanism: str) -> str:
    digest = DIGESTS[mechanism]
    salted = password.value
    stored_key = hashlib.new(digest, hmac.digest(salted, b"Client Key", digest)).digest()
    server_key = hmac.digest(salted, b"Server Key", digest)
    encoded = [b64encode(part).decode() for part in (password.salt, stored_key, server_key)]
    return f"{mechanism}${password.iterations}:{encoded[0]}${encoded[1]}:{encoded[2]}"


def iterations_of(verifier: str) -> int:
    return int(verifier.split("$")[1].partition(":")[0])


def _salt_of(verifier: str) -> bytes:
    return b64decode(verifier.split("$")[1].partition(":")[2])


def verifiers(password: str, earlier: Sequence[str] = ()) -> tuple[str, str]:
    """Returns verifiers for SCRAM-SHA-256 and SCRAM-SHA-512.

    They keep the salt and iterations of the user's `earlier` verifiers, which are ordered newest
    first. With any others, the proof of an earlier password could not be told from a guess.
    """
    return _next_verifier(password, SHA_256, earlier), _next_verifier(password, SHA_512, earlier)


def _next_verifier(password: str, mechanism: str, earlier: Sequence[str]) -> str:
    last = next((one for one in earlier if one.startswith(mechanism)), None)
    if last is None or len(_salt_of(last)) < _SALT_BYTES:  # A Kafka client can set a short one.
        return make_verifier(password, mechanism)
    return _verifier_like(last, password)


def _verifier_like(verifier: str, password: str) -> str:
    mechanism = verifier.partition("$")[0]
    salt = _salt_of(verifier)
    return make_verifier(password, mechanism, salt=salt, iterations=iterations_of(verifier))


def decoy_verifier(user: str, mechanism: str, secret: str) -> str:
    """Returns a verifier that no password fits, with a salt that is always the same for `user`."""
    salt = hmac.digest(secret.encode(), f"{mechanism} {user}".encode(), "sha256")[:_SALT_BYTES]
    key = b64encode(secrets.token_bytes(hashlib.new(DIGESTS[mechanism]).digest_size)).decode()
    return f"{mechanism}${ITERATIONS}:{b64encode(salt).decode()}${key}:{key}"


def matches(password: str, verifier: str, /) -> bool:
    """Returns whether the password fits. An empty verifier fits none, but takes as long."""
    if not verifier:
        make_verifier(password, SHA_256)
        return False
    return hmac.compare_digest(_verifier_like(verifier, password), verifier)
