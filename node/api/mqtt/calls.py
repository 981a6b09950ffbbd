"""Defines the call with which an MQTT client connects."""

from __future__ import annotations

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.context import RequestContext
from node.api.mqtt.access import MqttAccess
from node.api.mqtt.client import MqttClient
from node.api.mqtt.model import ConnectRequest, Receiver
from node.api.mqtt.parts import MqttParts


class MqttApi:
    def __init__(self, parts: MqttParts, admission: Admission, usage: NamespaceUsage) -> None:
        self.counts = parts.system.counts
        self._parts = parts
        self._admission = admission
        self._usage = usage

    async def connect(
        self, request: ConnectRequest, receiver: Receiver, context: RequestContext
    ) -> MqttClient:
        """Returns when no other connection has the client id. The context is that of a login."""
        with AS_REFUSALS:
            access = MqttAccess(
                self._admission, self._usage, self._parts.router, context, request.client_id
            )
            request = await access.check_connect(request)
            client = MqttClient(self._parts, access, request, receiver)
            await client.open(request)
            return client
