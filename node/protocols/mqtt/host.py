"""Describes a connection to the parts that execute its packets."""

from __future__ import annotations

from typing import Protocol

from node.api.admin.connections.calls import ClientActivity
from node.api.mqtt.model import Receiver
from node.protocols.connection.intake import Intake
from node.protocols.connection.login import Login
from node.protocols.connection.server import ProtocolServer
from node.protocols.mqtt.packets import Subscribe
from node.protocols.mqtt.reasons import MqttError


class Host(Receiver, Protocol):
    """`MqttConnection` implements this."""

    server: ProtocolServer
    intake: Intake
    login: Login
    activity: ClientActivity

    @property
    def account(self) -> str: ...

    @property
    def is_taking(self) -> bool: ...

    @property
    def is_writable(self) -> bool: ...

    def new_login(self) -> Login: ...

    def on_logged_in(self) -> None: ...

    def on_connected(self, connack: bytes) -> None: ...

    def send(self, packet: bytes) -> None: ...

    def take_subscribes(self) -> list[Subscribe]: ...

    def count_error(self, error: MqttError) -> None: ...

    def advance_soon(self) -> None: ...

    def end_input(self) -> None: ...

    def fail(self, failure: Exception) -> None: ...
