"""Creates and recognizes API tokens, and keeps the root token up to date with its file."""

from __future__ import annotations

import hashlib
import logging
import re
import secrets
from pathlib import Path

from quorumq.secret_files import read_secret

logger = logging.getLogger(__name__)

ROOT_TOKEN_LENGTH_MIN = 32
# The fixed prefix lets secret scanners recognize a leaked token.
_API_TOKEN = re.compile(r"qmq_([0-9a-f]{16})_[\w-]{43}")
_JWT = re.compile(r"eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+")


def new_token() -> tuple[str, str]:
    """Returns the id and the secret of a new API token."""
    token_id = secrets.token_hex(8)
    return token_id, f"qmq_{token_id}_{secrets.token_urlsafe(32)}"


def token_id_of(secret: str) -> str:
    """Returns the id within an API token, or an empty string for any other text."""
    found = _API_TOKEN.fullmatch(secret)
    return found[1] if found else ""


def is_jwt(secret: str) -> bool:
    return _JWT.fullmatch(secret) is not None


def without_tokens(text: str) -> str:
    """Masks API tokens, which users sometimes paste where an id belongs."""
    return _API_TOKEN.sub(r"qmq_\1_***", text)


def digest_of(secret: str) -> bytes:
    """Hashes a token. A slow hash is unnecessary, because a token cannot be guessed."""
    return hashlib.sha256(secret.encode(errors="replace")).digest()


class RootToken:
    """Holds the digest of the token in a file. `digest` is empty while there is no usable one."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._problem = ""
        self.digest = b""
        self.reload()

    def reload(self) -> None:
        if self._path is None:
            return
        try:
            self.digest = digest_of(_read_root_token(self._path))
            self._problem = ""
        except ValueError as error:
            if str(error) != self._problem:
                logger.warning("root cannot log in: %s", error)
            self.digest = b""
            self._problem = str(error)


def _read_root_token(path: Path) -> str:
    """Raises ValueError."""
    setting = "auth_root_token_file"
    secret = read_secret(setting, path)
    if not re.fullmatch(r"[!-~]*", secret):
        raise ValueError(f"{setting} {path} must hold ASCII characters without spaces")
    if len(secret) < ROOT_TOKEN_LENGTH_MIN:
        raise ValueError(f"{setting} {path} has fewer than {ROOT_TOKEN_LENGTH_MIN} characters")
    return secret
