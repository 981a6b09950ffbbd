"""Establishes who is at the other end of a connection: by password, token or certificate."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from node.api.auth import scram
from node.api.auth.credentials import BearerToken, Credentials, Origin, Password
from node.api.auth.options import AuthMode
from node.api.auth.permissions import ANONYMOUS, PROVIDER_METHODS
from node.api.auth.scram_exchange import ScramExchange
from node.api.auth.tokens import is_jwt, token_id_of
from node.api.context import RequestContext
from node.base.background.weak import ignore
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.limit import Refusal
from node.protocols.connection.server import ProtocolServer

SASL_MECHANISMS = ("PLAIN", scram.SHA_256, scram.SHA_512, "OAUTHBEARER")
# With this name, which no user can have, any password is a token. The root token needs it,
# because its format is free.
TOKEN_USER = ":token"
_BEARER = re.compile(rb"\x01auth=(?i:bearer) +([!-~]+)\x01")
_GS2_HEADER = re.compile(rb"[ny],[^,]*,(?=\x01)")


class Login:
    """Holds the identity of one connection, which counts against its user's quota until `end`.

    The coroutines raise RequestRefused, which the audit log records under the name `operation`.
    When the accepted credentials become invalid, `on_ended` is called with the reason, and with
    whether they have merely expired. It must close the connection, whose calls do not fail at an
    expiry.
    """

    def __init__(
        self,
        server: ProtocolServer,
        operation: str,
        context: RequestContext,
        on_ended: Callable[[str, bool], None],
    ) -> None:
        self.context = context
        self.user = ""
        self.is_complete = False
        # An HTTP login service gets these two with the password.
        self.mqtt_client_id: str | None = None
        self.mqtt_vhost = "/"
        self._callers = server.node.api.callers
        self.auth_mode = self._callers.auth_mode
        self._operation = operation
        self._on_ended = on_ended
        self._slots = server.slots
        self._limit = server.limit
        self._turns = server.node.turns
        self._scram: ScramExchange | None = None
        self._held: list[ExitStack] = []  # These release the ticket and the connection slot.
        self._password: Password | None = None
        self._has_ended = False

    @property
    def has_certificate(self) -> bool:
        return self.context.origin().certificate is not None

    @property
    def is_trusted(self) -> bool:
        """Returns whether the client has logged in, or can do so without sending credentials."""
        return self.is_complete or self.auth_mode is not AuthMode.REQUIRED or self.has_certificate

    def new_context(self) -> RequestContext:
        """Returns a copy of `context` that the caller may change."""
        context = self.context
        return RequestContext(
            context.principal,
            context.namespace,
            origin=context.origin,
            authorizer=context.authorizer,
            client=context.client,
        )

    async def complete(self, credentials: Credentials | None) -> None:
        """Logs in. Without credentials, the client is its certificate's user or is anonymous."""
        context = self._context_for(credentials)
        with ExitStack() as held:
            ticket = held.enter_context(await self._callers.connect(self._operation, context))
            user = context.principal.restricted_name
            if not self._slots.fits(user):
                self._limit.note(Refusal.USER_SHARE, context.client_host())
            held.enter_context(self._slots.taken(user))
            self._held.append(held.pop_all())
        ticket.on_revoked = lambda: self._on_ended(
            ticket.revocation.error.message if ticket.revocation else "", ticket.has_expired
        )
        context.client.login = None if self._has_ended else ticket
        self.context = context
        self.user = context.principal.name
        self.is_complete = True
        if isinstance(credentials, Password):
            self._password = credentials
            # Consumers trust this name, so an external account keeps the prefix of its provider.
            if context.principal.method not in PROVIDER_METHODS:
                self.user = credentials.user
        if self._has_ended:  # The connection closed during the login.
            self.end()

    async def step(self, mechanism: str, message: bytes) -> bytes:
        """Answers a message of one of SASL_MECHANISMS. The last one sets `is_complete`."""
        answer = b""
        credentials: Credentials
        if mechanism == "PLAIN":
            credentials = await self._turns.call(partial(plain_credentials, message))
        elif mechanism == "OAUTHBEARER":
            credentials = await self._turns.call(partial(bearer_credentials, message))
        elif self._scram is None:
            self._scram = await self._turns.call(partial(ScramExchange, mechanism, message))
            return await self._callers.challenge(self._scram)
        else:
            proof, answer = await self._turns.call(partial(self._scram.finish, message))
            credentials = proof
            if not proof.verifier and self.auth_mode is AuthMode.DISABLED:
                raise RequestRefused("UNAUTHENTICATED", "authentication is disabled; omit SASL")
        await self.complete(credentials)
        return answer

    async def renew(self, secret: str) -> None:
        """Replaces the token or password of the connection and of its running calls."""
        if self.context.principal is not ANONYMOUS:
            old = self._password
            new = BearerToken(secret) if old is None else replace(old, password=secret)
            await self._callers.renew(self._operation, self.context, self._context_for(new))

    def end(self) -> None:
        self._has_ended = True
        while self._held:
            self._held.pop().close()

    def detach(self) -> None:
        """Forgets the connection, which has been released."""
        self.context = replace(self.context, origin=Origin)
        self._on_ended = ignore

    def _context_for(self, credentials: Credentials | None) -> RequestContext:
        if isinstance(credentials, Password) and self.mqtt_client_id is not None:
            credentials = replace(
                credentials, mqtt_client_id=self.mqtt_client_id, mqtt_vhost=self.mqtt_vhost
            )
        return RequestContext(
            origin=self.context.origin, credentials=lambda: credentials, client=self.context.client
        )


def credentials_of(user: str, password: str) -> BearerToken | Password:
    """Interprets a name and a password. With an API token or a JWT, the name does not matter."""
    if user == TOKEN_USER or token_id_of(password) or is_jwt(password):
        return BearerToken(password)
    return Password(user, password)


def plain_credentials(message: bytes) -> BearerToken | Password:
    """Parses the message of SASL PLAIN (RFC 4616). Raises RequestRefused."""
    try:
        acts_as, user, password = message.decode().split("\0")
    except ValueError:
        raise RequestRefused("UNAUTHENTICATED", "the PLAIN message is malformed") from None
    if acts_as not in ("", user):
        raise RequestRefused("UNAUTHENTICATED", "a user cannot act as another one")
    return credentials_of(user, password)


def bearer_credentials(message: bytes) -> BearerToken:
    """Parses the first message of SASL OAUTHBEARER (RFC 7628). Raises RequestRefused."""
    header = _GS2_HEADER.match(message)
    found = header and _BEARER.search(message, header.end())
    if found is None:
        raise RequestRefused("UNAUTHENTICATED", "the OAUTHBEARER message is malformed")
    return BearerToken(found[1].decode())
