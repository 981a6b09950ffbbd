"""Establishes who is at the other end of a connection, by SASL or by a client certificate."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack

from node.api.callers import CallerApi
from node.api.context import RequestContext
from node.auth.credentials import BearerToken, Origin, Password
from node.auth.options import AuthMode
from node.auth.permissions import ANONYMOUS
from node.auth.tokens import token_id_of
from node.protocols.amqp.errors import AmqpError, ReplyCode, access_refused, not_allowed
from node.protocols.amqp.tables import MalformedTable, decode_table
from node.protocols.plain_login import credentials_of, plain_credentials
from node.rpc.errors import RequestRefused

_OPERATION = "AmqpConnect"
# Client libraries send this when the application has given no credentials.
_GUEST = Password("guest", "guest")
_JWT = re.compile(r"eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+")

_Presented = BearerToken | Password | None


class AmqpLogin:
    """Holds the identity of one connection, which counts against its quota until `end`."""

    def __init__(
        self, callers: CallerApi, origin: Callable[[], Origin], on_revoked: Callable[[str], None]
    ) -> None:
        self.context = RequestContext(origin=origin)
        self.user = ""
        self._callers = callers
        self._on_revoked = on_revoked
        self._has_password = False
        self._ticket = ExitStack()

    def mechanisms(self) -> list[str]:
        offered = ["PLAIN", "AMQPLAIN"]
        if self.context.origin().certificate is not None:
            offered.append("EXTERNAL")
        if self._callers.auth_mode is not AuthMode.REQUIRED:
            offered.append("ANONYMOUS")
        return offered

    async def log_in(self, mechanism: str, response: bytes) -> None:
        """Raises AmqpError."""
        if mechanism not in self.mechanisms():
            text = f"unknown authentication mechanism '{mechanism}'"
            raise AmqpError(ReplyCode.COMMAND_INVALID, text)
        try:
            presented = _presented(mechanism, response)
            if isinstance(presented, Password) and _is_token(presented.password):
                presented = BearerToken(presented.password)
            is_guest = presented == _GUEST and self._callers.auth_mode is AuthMode.PERMISSIVE
            context = self._context_for(None if is_guest else presented)
            ticket = self._ticket.enter_context(await self._callers.connect(_OPERATION, context))
        except RequestRefused as refused:
            raise _login_error(mechanism, refused) from None
        ticket.on_revoked = lambda: self._on_revoked(
            ticket.revocation.error.message if ticket.revocation else ""
        )
        self.context, self.user = context, context.principal.name
        if isinstance(presented, Password):
            self._has_password, self.user = True, presented.user

    async def update_secret(self, secret: bytes) -> None:
        """Replaces the token or password of the connection and of its calls. Raises AmqpError."""
        if self.context.principal is ANONYMOUS:
            return
        text = secret.decode(errors="replace")
        presented = Password(self.user, text) if self._has_password else BearerToken(text)
        try:
            await self._callers.renew(_OPERATION, self.context, self._context_for(presented))
        except RequestRefused as refused:
            raise not_allowed(f"New secret was refused: {refused.error.message}") from None

    def end(self) -> None:
        self._ticket.close()

    def _context_for(self, presented: _Presented) -> RequestContext:
        return RequestContext(origin=self.context.origin, credentials=lambda: presented)


def _is_token(password: str) -> bool:
    """Recognizes an API token or a JWT, with which the user name does not matter."""
    return bool(token_id_of(password) or _JWT.fullmatch(password))


def _presented(mechanism: str, response: bytes) -> _Presented:
    if mechanism == "PLAIN":
        return plain_credentials(response)
    if mechanism != "AMQPLAIN":
        return None
    try:
        fields = decode_table(response)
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
