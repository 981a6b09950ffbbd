"""Holds the node settings and the fixed limits of the AMQP adapter."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

FRAME_BYTES_MIN = 4_096
FRAME_BYTES_MAX = 128 << 10
MESSAGE_BYTES_MAX = 16 << 20
CHANNELS_MAX = 2_047
HEARTBEAT_S = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class AmqpOptions:
    """Configures the AMQP port of one node."""

    node_id: int
    version: str
    cluster_id: Callable[[], str]
    wall_ms: Callable[[], int]
    # This returns unpredictable bytes for generated names. The simulator seeds it.
    random_bytes: Callable[[int], bytes]
    # If this is empty, clients may open any virtual host.
    virtual_hosts: tuple[str, ...] = ()
