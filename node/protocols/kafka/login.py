"""Establishes who is at the other end of a connection, by SASL or by a client certificate."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from kafka.protocol.sasl import SaslAuthenticateResponse, SaslHandshakeResponse

from node.api.callers import CallerApi
from node.api.context import RequestContext
from node.auth import scram
from node.auth.credentials import BearerToken, Credentials, Origin
from node.auth.options import AuthMode
from node.auth.scram_exchange import ScramExchange
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.routes import CloseConnection
from node.protocols.plain_login import plain_credentials
from node.rpc.errors import RequestRefused

MECHANISMS = ("PLAIN", scram.SHA_256, scram.SHA_512, "OAUTHBEARER")

_OPERATION = "KafkaConnect"
_BEARER = re.compile(rb"[ny],[^,]*,\x01(?:[^\x01]*\x01)*?auth=(?i:bearer) +([!-~]+)\x01.*", re.S)


class KafkaLogin:
    """Holds the identity of one connection. It is fixed by the first request that needs one."""

    def __init__(
        self, callers: CallerApi, origin: Callable[[], Origin], on_revoked: Callable[[], None]
    ) -> None:
        self.context = RequestContext(origin=origin)
        self.is_complete = False
        self.has_failed = False
        # After version 0 of SaslHandshake, the messages of the mechanism have no Kafka header.
        self.expects_bare_message = False
        self._callers = callers
        self._on_revoked = on_revoked
        self._mechanism = ""
        self._exchange: ScramExchange | None = None
        self._ticket = ExitStack()
        self._has_ended = False

    @property
    def is_trusted(self) -> bool:
        """Returns whether the client has authenticated, or will not have to use SASL."""
        if self.is_complete or self._callers.auth_mode is not AuthMode.REQUIRED:
            return True
        return self.context.origin().certificate is not None

    def new_context(self) -> RequestContext:
        known = self.context
        return RequestContext(known.principal, origin=known.origin, authorizer=known.authorizer)

    def end(self) -> None:
        self._has_ended = True
        self._ticket.close()

    async def complete_without_sasl(self) -> None:
        """Raises CloseConnection, because Kafka has no error for a missing login."""
        if self._mechanism:
            raise CloseConnection("the SASL exchange is not complete")
        try:
            await self._complete(None)
        except RequestRefused as refused:
            raise CloseConnection(refused.error.message) from None

    async def handshake(self, call: KafkaCall, request: Any) -> Any:
        code = KafkaCode.NONE
        if self.is_complete or self._mechanism:
            code = call.fail(KafkaCode.ILLEGAL_SASL_STATE)
        elif request.mechanism not in MECHANISMS:
            code = call.fail(KafkaCode.UNSUPPORTED_SASL_MECHANISM)
        else:
            self._mechanism, self.expects_bare_message = request.mechanism, call.version == 0
        self.has_failed = bool(code)
        return SaslHandshakeResponse(error_code=code, mechanisms=list(MECHANISMS))

    async def authenticate(self, call: KafkaCall, request: Any) -> Any:
        code, message = KafkaCode.ILLEGAL_SASL_STATE, "no SASL exchange is in progress"
        if self._mechanism and not self.is_complete:
            try:
                answer = await self.step(request.auth_bytes)
                return SaslAuthenticateResponse(error_message=None, auth_bytes=answer)
            except RequestRefused as refused:
                # Clients give up after an error code, but try again after a closed connection.
                if refused.error.retriable:
                    call.fail(refused)
                    raise CloseConnection(refused.error.message) from None
                code, message = KafkaCode.SASL_AUTHENTICATION_FAILED, refused.error.message
        self.has_failed = True
        return SaslAuthenticateResponse(error_code=call.fail(code), error_message=message)

    async def step(self, message: bytes) -> bytes:
        """Answers one message of the chosen mechanism. Raises RequestRefused."""
        answer = b""
        credentials: Credentials
        if self._mechanism == "PLAIN":
            credentials = plain_credentials(message)
        elif self._mechanism == "OAUTHBEARER":
            credentials = _bearer(message)
        elif self._exchange is None:
            self._exchange = ScramExchange(self._mechanism, message)
            return await self._callers.challenge(_OPERATION, self._exchange, self.context)
        else:
            credentials, answer = self._exchange.finish(message)
            if not credentials.verifier and self._callers.auth_mode is AuthMode.DISABLED:
                raise RequestRefused("UNAUTHENTICATED", "authentication is disabled; omit SASL")
        await self._complete(credentials)
        return answer

    async def _complete(self, credentials: Credentials | None) -> None:
        context = RequestContext(origin=self.context.origin, credentials=lambda: credentials)
        ticket = self._ticket.enter_context(await self._callers.connect(_OPERATION, context))
        ticket.on_revoked = self._on_revoked
        self.context = context
        self.is_complete, self.expects_bare_message = True, False
        if self._has_ended:
            self.end()


def _bearer(message: bytes) -> Credentials:
    """Parses the first message of RFC 7628."""
    found = _BEARER.fullmatch(message)
    if found is None:
        raise RequestRefused("UNAUTHENTICATED", "the OAUTHBEARER message is malformed")
    return BearerToken(found[1].decode())
