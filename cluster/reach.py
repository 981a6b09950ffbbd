"""Logs an error when this node can reach its peers but none of them reaches it.

Its advertised address is then wrong or blocked. The peers look healthy from here, so without this
message only their logs would show the cause.
"""

from __future__ import annotations

import asyncio
import logging

from cluster.controller.catalog import Catalog
from cluster.host import Host

logger = logging.getLogger(__name__)

_INTERVAL_S = 1.0
_REPORT_AFTER_CHECKS = 5  # peers normally connect within a second


async def watch_reach(host: Host, catalog: Catalog, endpoint: str) -> None:
    """Runs until cancelled. `endpoint` is the address that this node advertises."""
    unheard = 0
    while True:
        await asyncio.sleep(_INTERVAL_S)
        here = catalog.machine_of(host.node_id)
        nodes = [node for node in host.peers.nodes if catalog.machine_of(node) != here]
        answering = [node for node in nodes if host.transport.trouble(node) is None]
        if any(map(host.peers.is_alive, nodes)):
            if unheard >= _REPORT_AFTER_CHECKS:
                logger.warning("other nodes reach this one again")
            unheard = 0
        elif answering:
            unheard += 1
        if unheard == _REPORT_AFTER_CHECKS:
            logger.error(
                "this node reaches node %d, but no other node reaches it at %s: it gets nothing"
                " and leads nothing. Check peer_advertise, and whether others may connect to it",
                answering[0],
                endpoint,
            )
            unheard += 1  # log it only once
