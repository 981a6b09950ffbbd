"""Serves the requests that precede a login: ApiVersions, SaslHandshake and SaslAuthenticate."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from kafka.protocol.metadata import ApiVersionsRequest, ApiVersionsResponse
from kafka.protocol.sasl import (
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
    SaslHandshakeRequest,
    SaslHandshakeResponse,
)

from node.api.auth.failed_logins import FailedAtLimit
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.login import SASL_MECHANISMS, Login
from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.routes import CloseConnection, KafkaCall, KafkaModule, KafkaRoute

# With the wait for its turn, an attempt stays within the 30 s that clients allow for a login.
REFUSAL_DELAY_S = 24.0
_FEATURE_LEVELS = {
    "group.version": 1,
    "share.version": 2,  # This level adds dead letters.
    "transaction.version": 2,  # This level makes clients follow KIP-890.
}
# Clients ignore a list of features whose epoch is older than one that they have seen.
_FEATURES_EPOCH = 2


class Negotiation(KafkaModule):
    """Declares the APIs that a client may use before it has authenticated."""

    def __init__(self, server: ProtocolServer, served: Mapping[int, KafkaRoute]) -> None:
        super().__init__(server)
        self._served = served

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(ApiVersionsRequest, 0, 4, self._api_versions, precedes_login=True)
        yield KafkaRoute(SaslHandshakeRequest, 0, 1, _served_by_login, precedes_login=True)
        yield KafkaRoute(SaslAuthenticateRequest, 0, 2, _served_by_login, precedes_login=True)

    async def _api_versions(self, _call: KafkaCall, request: Any) -> Any:
        # `request` is None for an unsupported version. Newer clients always begin with one, so
        # metrics do not count that as an error.
        response = ApiVersionsResponse(
            error_code=KafkaCode.UNSUPPORTED_VERSION if request is None else KafkaCode.NONE,
            api_keys=[
                ApiVersionsResponse.ApiVersion(
                    api_key=key, min_version=route.min_version, max_version=route.max_version
                )
                for key, route in sorted(self._served.items())
            ],
        )
        response.supported_features = [
            response.SupportedFeatureKey(name=name, min_version=level, max_version=level)
            for name, level in _FEATURE_LEVELS.items()
        ]
        response.finalized_features = [
            response.FinalizedFeatureKey(
                name=name, min_version_level=level, max_version_level=level
            )
            for name, level in _FEATURE_LEVELS.items()
        ]
        response.finalized_features_epoch = _FEATURES_EPOCH
        return response


async def _served_by_login(_call: KafkaCall, _request: Any) -> None:
    raise AssertionError("each connection passes SASL requests to its own SaslRequests")


class SaslRequests:
    """Holds the state of one connection's SASL exchange."""

    def __init__(self, login: Login) -> None:
        self.mechanism = ""
        self.has_failed = False
        # After version 0 of SaslHandshake, the messages of the mechanism have no Kafka header.
        self.is_bare = False
        self._login = login
        self._closing = asyncio.Event()

    async def step(self, message: bytes) -> bytes:
        """Answers a message of the mechanism. Raises RequestRefused.

        A failure at the limit of login attempts is delayed. Otherwise clients that still have a
        replaced password would use up every attempt. Such a password cannot be recognized if the
        salt has changed too, as it does with Kafka's tools.
        """
        try:
            return await self._login.step(self.mechanism, message)
        except FailedAtLimit:
            await wait_at_most(REFUSAL_DELAY_S, self._closing.wait())
            raise

    def stop_delaying(self) -> None:
        self._closing.set()

    async def handshake(self, call: KafkaCall, request: Any) -> Any:
        code = KafkaCode.NONE
        if self._login.is_complete or self.mechanism:
            code = call.fail(KafkaCode.ILLEGAL_SASL_STATE)
        elif request.mechanism not in SASL_MECHANISMS:
            code = call.fail(KafkaCode.UNSUPPORTED_SASL_MECHANISM)
        else:
            self.mechanism = request.mechanism
            self.is_bare = call.version == 0
        self.has_failed = bool(code)
        return SaslHandshakeResponse(error_code=code, mechanisms=list(SASL_MECHANISMS))

    async def authenticate(self, call: KafkaCall, request: Any) -> Any:
        code = KafkaCode.ILLEGAL_SASL_STATE
        message = "no SASL exchange is in progress"
        if self.mechanism and not self._login.is_complete:
            try:
                answer = await self.step(request.auth_bytes)
                return SaslAuthenticateResponse(error_message=None, auth_bytes=answer)
            except RequestRefused as refused:
                # Clients give up after an error code, but try again after a closed connection.
                if refused.error.retriable:
                    call.fail(refused)
                    raise CloseConnection(refused.error.message) from None
                code = KafkaCode.SASL_AUTHENTICATION_FAILED
                message = refused.error.message
        self.has_failed = True
        return SaslAuthenticateResponse(error_code=call.fail(code), error_message=message)
