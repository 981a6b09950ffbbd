"""Lists the live client connections of a node, across protocols."""

from __future__ import annotations

from itertools import count
from typing import Protocol


class LiveConnection(Protocol):
    """Describes a connection to an operator."""

    protocol: str
    peer: tuple[str, int]  # host and port
    since_ms: int

    @property
    def user(self) -> str:
        """Returns the name under which the client has logged in, or an empty string before."""

    def close(self, why: str) -> None:
        """Disconnects the client, and sends it the reason if the protocol can."""


class ConnectionRegistry:
    """Holds each connection while its socket is open. It does no work per message."""

    def __init__(self) -> None:
        self._connections: dict[int, LiveConnection] = {}
        self._ids = count(1)

    def add(self, connection: LiveConnection) -> int:
        """Returns the connection's id, which this registry never assigns again."""
        connection_id = next(self._ids)
        self._connections[connection_id] = connection
        return connection_id

    def remove(self, connection_id: int) -> None:
        del self._connections[connection_id]

    def snapshot(self) -> dict[int, LiveConnection]:
        """Returns the connections by id, oldest first."""
        return dict(self._connections)
