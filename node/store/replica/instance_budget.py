"""Divides a node's memory for the instances that are kept in case they are used again.

A leader *reserves* memory for an instance together with the state of its services. Each shared
group gets an equal share of the rest, for the machines that only apply commands. Instances that
have a consumer or unsaved changes stay loaded in any case.
"""

from __future__ import annotations

from dataclasses import dataclass

_SHARES = 16  # the most shared groups that a node can have


@dataclass(slots=True)
class InstanceBudget:
    """All sizes are estimates."""

    bytes_max: int
    reserved_bytes: int = 0

    @property
    def share_bytes(self) -> int:
        return (self.bytes_max - self.reserved_bytes) // _SHARES

    def reserve(self, size: int) -> int:
        """Returns the size, or 0 if it does not fit.

        Nothing is evicted for it. If more instances take turns than fit, the least recently used
        one is the next to be needed.
        """
        if self.reserved_bytes + size > self.bytes_max:
            return 0
        self.reserved_bytes += size
        return size

    def release(self, size: int) -> None:
        self.reserved_bytes -= size
