"""Fuzzes the parser of the `authorization` header."""

from __future__ import annotations

import base64

from node.api.auth.credentials import BearerToken, Password, parse_authorization
from node.base.rpc.errors import RequestRefused
from tests.fuzz.target import FuzzTarget

_SECRET = "s3cr3t"


def check_authorization(data: bytes) -> bool:
    """The input is a header, and also the decoded value of a Basic header."""
    _check(f"Basic {base64.b64encode(data).decode()}")
    return _check(data.decode(errors="surrogateescape"))


def _check(header: str) -> bool:
    try:
        credentials = parse_authorization(header)
    except RequestRefused as error:
        reason, message = error.reason, str(error)
    else:
        value = header.split(maxsplit=1)[1].strip()
        if isinstance(credentials, BearerToken):
            assert credentials.secret == value != ""
            assert _SECRET not in repr(credentials)
        else:
            assert isinstance(credentials, Password)
            assert ":" not in credentials.user
            assert f"{credentials.user}:{credentials.password}".encode() == base64.b64decode(value)
            assert _SECRET in credentials.user or _SECRET not in repr(credentials)
        return True
    assert reason == "UNAUTHENTICATED"
    assert _SECRET not in message
    return False


def _seeds() -> list[bytes]:
    secret = _SECRET.encode()
    basic = base64.b64encode("zoë:pass:".encode() + secret)
    return [b"Bearer " + secret, b" bearer  a.b.c ", b"Basic " + basic]


AUTHORIZATION = FuzzTarget(check_authorization, _seeds, words=[_SECRET.encode(), b":", b"="])
