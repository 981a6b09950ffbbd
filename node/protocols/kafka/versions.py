"""Answers ApiVersions from the routes that a node serves."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kafka.protocol.metadata import ApiVersionsRequest, ApiVersionsResponse
from kafka.protocol.sasl import SaslAuthenticateRequest, SaslHandshakeRequest

from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.routes import KafkaModule, KafkaRoute

_TRANSACTION_FEATURES = {"transaction.version": 2}  # This level makes clients follow KIP-890.
_GROUP_FEATURES = {"group.version": 1, "share.version": 2}  # Level 2 adds dead letters.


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
        # A newer client always begins with a version that is refused, so that is not counted.
        response = ApiVersionsResponse(
            error_code=KafkaCode.UNSUPPORTED_VERSION if request is None else KafkaCode.NONE,
            api_keys=[
                ApiVersionsResponse.ApiVersion(
                    api_key=key, min_version=route.min_version, max_version=route.max_version
                )
                for key, route in sorted(self._served.items())
            ],
        )
        # The versions above do not depend on this, so that all nodes report the same ones.
        if self._api.transactions.is_available:
            has_groups = self._api.group_configs.is_available
            levels = (_GROUP_FEATURES if has_groups else {}) | _TRANSACTION_FEATURES
            response.supported_features = [
                response.SupportedFeatureKey(name=name, min_version=level, max_version=level)
                for name, level in levels.items()
            ]
            response.finalized_features = [
                response.FinalizedFeatureKey(
                    name=name, min_version_level=level, max_version_level=level
                )
                for name, level in levels.items()
            ]
            response.finalized_features_epoch = 1 + has_groups  # Clients ignore older epochs.
        return response


async def _served_by_login(_call: KafkaCall, _request: Any) -> None:
    raise AssertionError("each connection passes SASL requests to its own SaslRequests")
