"""Defines what the queue sessions of a node share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from node.delivery.liveness.heartbeats import NodeHeartbeats
from node.delivery.queue.pauses import QueuePauses
from node.delivery.queue.session.node_link import LinkStream
from node.delivery.queue.session.settlements import SettlementForwarder
from node.delivery.queue.session.supply_feed import DemandPools
from node.store.metadata.partition_router import PartitionRouter


class SessionServices(NamedTuple):
    """Holds what all queue sessions of a node share."""

    router: PartitionRouter
    settling: SettlementForwarder
    open_link: Callable[[int], LinkStream]  # takes a node id
    draining: asyncio.Event  # It is set when the node begins to stop.
    heartbeats: NodeHeartbeats
    pools: DemandPools
    pauses: QueuePauses
