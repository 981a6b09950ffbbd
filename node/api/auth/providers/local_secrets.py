"""Recognizes the logins that must not be sent to a provider."""

from __future__ import annotations

import hmac
from collections.abc import Iterable

from node.api.auth.credentials import Password
from node.api.auth.permissions import ANONYMOUS, ROOT_NAME
from node.api.auth.providers.provider import NAME_LENGTH_MAX, is_valid_name
from node.api.auth.tokens import RootToken, digest_of, is_jwt, without_tokens
from node.store.metadata.security.model import folded

PASSWORD_LENGTH_MAX = 4_096


class LocalSecrets:
    """Knows the cluster's own users and tokens at one moment.

    Names are compared as a directory compares them. Otherwise the local user `alice` would send its
    password to the provider by typing `Alice`.
    """

    def __init__(
        self, users: Iterable[str], access_keys: Iterable[str], root_token: RootToken
    ) -> None:
        """`access_keys` are the ids and the secrets of the access keys."""
        # The names of users are ASCII, for which `lower` equals `folded`.
        self._names = {ROOT_NAME, ANONYMOUS.name, *map(str.lower, users)}
        self._access_keys = set(access_keys)
        self._root_token = root_token

    def why_withheld(self, credentials: Password) -> str:
        """Returns why no provider may see the credentials, or an empty string."""
        user = credentials.user
        password = credentials.password
        if not is_valid_name(user) or user != user.strip():
            return f"a name has 1 to {NAME_LENGTH_MAX} printable characters, and no outer spaces"
        if len(password) > PASSWORD_LENGTH_MAX or not _is_sendable(password):
            return f"a password has 1 to {PASSWORD_LENGTH_MAX} characters, and no NUL"
        if len(credentials.mqtt_client_id or "") > PASSWORD_LENGTH_MAX:
            return "the client id is too long"
        if self.has_name(user):
            return "the name is reserved, or is that of a local user"
        if self._is_token(user) or self._is_token(password.strip()):
            return "the name or the password is a token"
        return ""

    def has_name(self, user: str) -> bool:
        return folded(user) in self._names

    def _is_token(self, text: str) -> bool:
        if without_tokens(text) != text or is_jwt(text) or text in self._access_keys:
            return True
        return hmac.compare_digest(digest_of(text), self._root_token.digest)


def _is_sendable(password: str) -> bool:
    """A server that is written in C could read a password that begins with NUL as an empty one."""
    try:
        return bool(password) and b"\0" not in password.encode()
    except UnicodeError:  # JSON can carry lone surrogates.
        return False
