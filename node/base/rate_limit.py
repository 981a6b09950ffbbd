"""Builds the refusal of a request that exceeds a rate limit."""

from __future__ import annotations

import math

from node.base.rpc.errors import RequestRefused


def throttled(message: str, wait_s: float, limit: tuple[str, int] | None = None) -> RequestRefused:
    """Returns the refusal that asks a caller to retry after `wait_s`."""
    return RequestRefused(
        "THROTTLED", message, retry_after_ms=math.ceil(wait_s * 1000), limit=limit
    )
