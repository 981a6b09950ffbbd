"""Carries what the broker needs to know about the caller of a request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from node.auth.permissions import ANONYMOUS, Principal

DEFAULT_NAMESPACE = "default"


@dataclass(slots=True)
class RequestContext:
    """Accompanies every API call. Services see it as a `node.rpc.call.Call`."""

    principal: Principal = ANONYMOUS
    # Topic and producer names without a namespace are resolved in this one.
    namespace: str = DEFAULT_NAMESPACE
    # The event loop's time at which the caller stops waiting. Without it, HOLD_S applies.
    deadline: float | None = None
    # This is a function because few requests need the address, and looking it up has a cost.
    client_host: Callable[[], str] = str

    def time_remaining(self) -> float | None:
        """Returns the seconds until the deadline, or None if there is none."""
        if self.deadline is None:
            return None
        return max(0.0, self.deadline - asyncio.get_running_loop().time())

    def qualify(self, name: str) -> str:
        """Returns a name with its namespace. An empty name stays empty."""
        return f"{self.namespace}/{name}" if name and "/" not in name else name
