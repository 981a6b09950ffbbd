"""Creates and checks SCRAM verifiers (RFC 5802) in the text form of RFC 5803.

Hashing a password takes milliseconds of CPU time, so it must run in a thread. Passwords are encoded
as UTF-8 without SASLprep, as Kafka clients encode them.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from base64 import b64decode, b64encode
from dataclasses import dataclass, field

SHA_256, SHA_512 = "SCRAM-SHA-256", "SCRAM-SHA-512"
# SCRAM clients repeat this work on every connection, and Kafka allows no more than this.
ITERATIONS = 16_384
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
    salt = secrets.token_bytes(16) if salt is None else salt
    salted = hashlib.pbkdf2_hmac(DIGESTS[mechanism], password.encode(), salt, iterations)
    return verifier_of(SaltedPassword(iterations, salt, salted), mechanism)


def verifier_of(password: SaltedPassword, mechanism: str) -> str:
    digest, salted = DIGESTS[mechanism], password.value
    stored_key = hashlib.new(digest, hmac.digest(salted, b"Client Key", digest)).digest()
    server_key = hmac.digest(salted, b"Server Key", digest)
    encoded = [b64encode(part).decode() for part in (password.salt, stored_key, server_key)]
    return f"{mechanism}${password.iterations}:{encoded[0]}${encoded[1]}:{encoded[2]}"


def iterations_of(verifier: str) -> int:
    return int(verifier.split("$")[1].partition(":")[0])


def verifiers(password: str) -> tuple[str, str]:
    """Returns new verifiers for SCRAM-SHA-256 and SCRAM-SHA-512."""
    return make_verifier(password, SHA_256), make_verifier(password, SHA_512)


def decoy_verifier(user: str, mechanism: str, secret: str) -> str:
    """Returns a verifier that no password fits, with a salt that is always the same for `user`."""
    salt = hmac.digest(secret.encode(), f"{mechanism} {user}".encode(), "sha256")[:16]
    key = b64encode(secrets.token_bytes(hashlib.new(DIGESTS[mechanism]).digest_size)).decode()
    return f"{mechanism}${ITERATIONS}:{b64encode(salt).decode()}${key}:{key}"


def matches(password: str, verifier: str, /) -> bool:
    """Returns whether the password fits. An empty verifier fits none, but takes as long."""
    if not verifier:
        make_verifier(password, SHA_256)
        return False
    mechanism, parameters, _ = verifier.split("$")
    iterations, salt = parameters.split(":")
    expected = make_verifier(password, mechanism, salt=b64decode(salt), iterations=int(iterations))
    return hmac.compare_digest(expected, verifier)
