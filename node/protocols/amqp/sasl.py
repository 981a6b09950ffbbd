"""Passes the credentials of connection.start-ok to the login, and translates its errors."""

from __future__ import annotations

from node.api.auth.credentials import Credentials, Password
from node.api.auth.options import AuthMode
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.errors import AmqpError, ReplyCode, access_refused, not_allowed
from node.protocols.amqp.tables import MalformedTable, decode_table
from node.protocols.connection.login import (
    Login,
    bearer_credentials,
    credentials_of,
    plain_credentials,
)

# Client libraries send this when the application has given no credentials.
GUEST = Password("guest", "guest")
_LOGIN_VALUES_MAX = 100


def mechanisms(login: Login) -> list[str]:
    offered = ["PLAIN", "AMQPLAIN"]
    if login.has_certificate:
        offered.append("EXTERNAL")
    if login.auth_mode is not AuthMode.REQUIRED:
        offered.append("ANONYMOUS")
    return [*offered, "OAUTHBEARER"]


async def log_in(login: Login, mechanism: str, response: bytes) -> None:
    """Raises AmqpError."""
    if mechanism not in mechanisms(login):
        text = f"unknown authentication mechanism '{mechanism}'"
        raise AmqpError(ReplyCode.COMMAND_INVALID, text)
    try:
        credentials = _credentials(mechanism, response)
        is_guest = credentials == GUEST and login.auth_mode is AuthMode.PERMISSIVE
        await login.complete(None if is_guest else credentials)
    except RequestRefused as refused:
        raise _login_error(mechanism, refused) from None
    if is_guest:
        login.user = GUEST.user  # The user_id property of a message must match this name.


def _credentials(mechanism: str, response: bytes) -> Credentials | None:
    if mechanism == "PLAIN":
        return plain_credentials(response)
    if mechanism == "OAUTHBEARER":
        return bearer_credentials(response)
    if mechanism != "AMQPLAIN":
        return None
    try:
        fields = decode_table(response, _LOGIN_VALUES_MAX)
    except MalformedTable:
        fields = {}
    user, password = fields.get("LOGIN"), fields.get("PASSWORD")
    if not (isinstance(user, str) and isinstance(password, str)):
        raise RequestRefused("UNAUTHENTICATED", "the AMQPLAIN message is malformed")
    return credentials_of(user, password)


def _login_error(mechanism: str, refused: RequestRefused) -> AmqpError:
    error = refused.error
    if error.limit.name == "connections_max":
        return not_allowed(f"connection refused: {error.message}")
    # Clients give up after ACCESS_REFUSED, but try again after a forced close.
    if error.retriable:
        return AmqpError(ReplyCode.CONNECTION_FORCED, error.message)
    text = f"Login was refused using authentication mechanism {mechanism}: {error.message}"
    return access_refused(text)
