"""Defines what all send queues of a node share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from cluster.interfaces import Engine
from node.base.counters import NodeCounters
from node.base.work.steps import Steps
from node.log.produce.budget import Gate
from node.log.produce.flow_control import FlowControl
from node.log.produce.links import Links
from node.log.produce.overflow import AppendGate
from node.log.produce.parked import ParkedAppends
from node.store.metadata.partition_router import PartitionRouter
from node.store.storage.disk_watch import DiskRoom

# Runs the steps, at once or over several iterations of the event loop. They must not raise.
Pace = Callable[[Steps[None]], None]


@dataclass(frozen=True, slots=True)
class SendContext:
    """Holds the services of a node that all its send queues use, and the limit of each queue."""

    router: PartitionRouter
    links: Links
    engine: Engine
    disk: DiskRoom
    counters: NodeCounters
    queue_bytes_max: int
    gate: AppendGate
    has_room: AppendGate  # It returns False where `gate` would refuse, and dead-letters nothing.
    parked: ParkedAppends
    pace: Pace
    flow: FlowControl
    memory_gate: Gate = field(default_factory=Gate)  # closed while the node is at its memory limit
