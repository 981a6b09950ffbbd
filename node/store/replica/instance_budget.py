"""Limits the memory of idle instances, which stay loaded in case they are used again.

A leader *reserves* memory for an instance together with the state of its services. The node's
shared groups divide the rest equally, for the instances that only apply commands. Those with a
consumer or unsaved changes stay loaded in any case.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class InstanceBudget:
    """The budget of one node, in estimated bytes. `count_groups` counts its shared groups."""

    bytes_max: int
    count_groups: Callable[[], int]
    reserved_bytes: int = 0

    @property
    def share_bytes(self) -> int:
        """The unreserved memory that one shared group may use."""
        return (self.bytes_max - self.reserved_bytes) // max(1, self.count_groups())

    def reserve(self, size: int) -> int:
        """Reserves `size` bytes and returns that number, or 0 if they do not fit.

        It evicts no other instance. If more instances are used in rotation than fit, the least
        recently used one is the next to be needed.
        """
        if self.reserved_bytes + size > self.bytes_max:
            return 0
        self.reserved_bytes += size
        return size

    def release(self, size: int) -> None:
        self.reserved_bytes -= size
