"""Converts the start positions of commit b8c6abc, which its clients send and its catalog stored."""

from __future__ import annotations

from typing import Any

from node.v1 import legacy_pb2 as legacy
from quorumq.v1 import messaging_pb2 as pb


def start_position(
    message: legacy.LegacyStartPosition | legacy.LegacyReadPartition | legacy.LegacyOffsetQuery,
) -> pb.StartPosition | None:
    """Returns the position that a legacy message names, if any."""
    field = message.WhichOneof("at")
    if field is None:
        return None
    value: Any = {} if field in ("earliest", "latest") else getattr(message, field)
    return pb.StartPosition(**{str(field): value})
