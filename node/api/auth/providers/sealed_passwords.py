"""Encrypts the password of a browser's login with the secret in its cookie.

Any node may have to repeat that login at the provider. The nodes keep only a digest of the secret,
so they can read the password only while they serve a request of that browser.
"""

from __future__ import annotations

import hmac
import json
import secrets

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.api.auth.credentials import Password

_NONCE_BYTES = 12


def seal(credentials: Password, secret: str) -> bytes:
    nonce = secrets.token_bytes(_NONCE_BYTES)
    text = json.dumps([credentials.user, credentials.password])
    return nonce + _cipher(secret).encrypt(nonce, text.encode(), None)


def unseal(sealed: bytes, secret: str) -> Password:
    text = _cipher(secret).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None)
    return Password(*json.loads(text))


def _cipher(secret: str) -> AESGCM:
    return AESGCM(hmac.digest(secret.encode(), b"sealed password", "sha256"))
