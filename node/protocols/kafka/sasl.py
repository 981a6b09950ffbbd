"""Answers Kafka's SASL requests with the login of their connection."""

from __future__ import annotations

from typing import Any

from kafka.protocol.sasl import SaslAuthenticateResponse, SaslHandshakeResponse

from node.base.rpc.errors import RequestRefused
from node.protocols.connection.login import SASL_MECHANISMS, Login
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.routes import CloseConnection


class SaslRequests:
    """Holds the state of one connection's SASL exchange."""

    def __init__(self, login: Login) -> None:
        self.mechanism = ""
        self.has_failed = False
        # After version 0 of SaslHandshake, the messages of the mechanism have no Kafka header.
        self.is_bare = False
        self._login = login

    async def handshake(self, call: KafkaCall, request: Any) -> Any:
        code = KafkaCode.NONE
        if self._login.is_complete or self.mechanism:
            code = call.fail(KafkaCode.ILLEGAL_SASL_STATE)
        elif request.mechanism not in SASL_MECHANISMS:
            code = call.fail(KafkaCode.UNSUPPORTED_SASL_MECHANISM)
        else:
            self.mechanism, self.is_bare = request.mechanism, call.version == 0
        self.has_failed = bool(code)
        return SaslHandshakeResponse(error_code=code, mechanisms=list(SASL_MECHANISMS))

    async def authenticate(self, call: KafkaCall, request: Any) -> Any:
        code, message = KafkaCode.ILLEGAL_SASL_STATE, "no SASL exchange is in progress"
        if self.mechanism and not self._login.is_complete:
            try:
                answer = await self._login.step(self.mechanism, request.auth_bytes)
                return SaslAuthenticateResponse(error_message=None, auth_bytes=answer)
            except RequestRefused as refused:
                # Clients give up after an error code, but try again after a closed connection.
                if refused.error.retriable:
                    call.fail(refused)
                    raise CloseConnection(refused.error.message) from None
                code, message = KafkaCode.SASL_AUTHENTICATION_FAILED, refused.error.message
        self.has_failed = True
        return SaslAuthenticateResponse(error_code=call.fail(code), error_message=message)
