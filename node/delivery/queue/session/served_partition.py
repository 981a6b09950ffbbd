"""Defines what a queue consumer's session knows about each of its partitions."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.api import Leadership
from node.v1 import consume_pb2 as own


@dataclass(slots=True, eq=False)
class ServedPartition:
    """Tracks the session's attachment to the leader of one partition."""

    partition: int
    group_id: int
    lease_id: int = 0  # the highest that has arrived
    leadership: Leadership | None = None  # where it is attached
    was_attached: bool = False
    is_answered: bool = False  # That leader has responded.
    replaced: Leadership | None = None  # the latest one that it kept although another node led
    is_error_reported: bool = False
    silent_retries: int = 0
    presence: own.PresenceResult | None = None  # the last answer
