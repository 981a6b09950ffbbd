"""Creates access keys, and verifies the AWS Signature Version 4 that one of them has made.

An access key is a token whose secret is stored, because a signature cannot be verified with a hash.
"""

from __future__ import annotations

import hmac
import re
import secrets

from cachetools import FIFOCache

from node.api.auth.credentials import SignedRequest
from node.base.rpc.errors import RequestRefused
from node.store.metadata.security.model import StoredToken

_KEY_ID = re.compile(r"QMQK[0-9A-F]{16}")
# The fixed prefix lets secret scanners recognize a leaked secret.
_SECRET = re.compile(r"qmqk_[\w-]{43}")
_SIGNING_KEYS_MAX = 10_000


class WrongSignature(RequestRefused):
    """The access key exists, but the request was not signed with its secret."""

    def __init__(self) -> None:
        super().__init__(
            "UNAUTHENTICATED",
            "the signature does not match the request; check the secret access key, and that no"
            " proxy changes the Host header",
        )


def new_access_key() -> tuple[str, str]:
    """Returns the id and the secret of a new access key. Both are safe to use in a URL."""
    return f"QMQK{secrets.token_hex(8).upper()}", f"qmqk_{secrets.token_urlsafe(32)}"


def is_access_key_id(text: str) -> bool:
    return _KEY_ID.fullmatch(text) is not None


def without_access_keys(text: str) -> str:
    """Masks secret access keys, which users sometimes paste where an id belongs."""
    return _SECRET.sub("qmqk_***", text)


class SigningKeys:
    """Verifies signatures, and caches the key that is derived for each day and region."""

    def __init__(self) -> None:
        self._derived = FIFOCache[tuple[int, str], bytes](_SIGNING_KEYS_MAX)  # by row and scope

    def matches(self, key: StoredToken, request: SignedRequest) -> bool:
        if not key.signing_secret:
            return False
        cache_key = key.number, request.scope
        derived = self._derived.get(cache_key) or _derive(key.signing_secret, request.scope)
        expected = hmac.digest(derived, request.signed_text, "sha256").hex().encode()
        if not hmac.compare_digest(expected, request.signature):
            return False
        # Only verified requests fill the cache, so a caller without a key cannot flush it.
        self._derived[cache_key] = derived
        return True


def _derive(secret: str, scope: str) -> bytes:
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key
