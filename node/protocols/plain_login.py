"""Turns the user name and password of a login into credentials."""

from __future__ import annotations

from node.auth.credentials import BearerToken, Password
from node.rpc.errors import RequestRefused

# With this name, which no user can have, the password is a token.
TOKEN_USER = ":token"


def credentials_of(user: str, password: str) -> BearerToken | Password:
    return BearerToken(password) if user == TOKEN_USER else Password(user, password)


def plain_credentials(message: bytes) -> BearerToken | Password:
    """Parses the message of SASL PLAIN (RFC 4616). Raises RequestRefused."""
    try:
        acts_as, user, password = message.decode().split("\0")
    except ValueError:
        raise RequestRefused("UNAUTHENTICATED", "the PLAIN message is malformed") from None
    if acts_as not in ("", user):
        raise RequestRefused("UNAUTHENTICATED", "a user cannot act as another one")
    return credentials_of(user, password)
