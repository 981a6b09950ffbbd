"""Makes the few queues of a workload get their copies from shared entries, as many queues do."""

from __future__ import annotations

import asyncio
import re

from jepsen.cluster import TestedCluster
from jepsen.metrics import http_get

# The first shared queues are spread over the groups. Those that follow them share one.
FOUNDERS = [f"founder-{number}" for number in range(32)]
_COUNTER = re.compile(r"^quorumq_grouped_copies_total\S* (\S+)$", re.MULTILINE)
_POLL_S = 0.5
_SCRAPE_TIMEOUT_S = 30.0  # No node is down yet, but a busy machine can take seconds.


async def until_copies_are_grouped(cluster: TestedCluster) -> None:
    """Returns at once if a node runs a release that lacks the feature."""
    while True:
        for node in cluster.nodes.values():
            status, text = await http_get(
                node.metrics_endpoint, "/metrics", cluster.access, timeout_s=_SCRAPE_TIMEOUT_S
            )
            counts = [float(count) for count in _COUNTER.findall(text)]
            if any(counts) or (status == 200 and not counts):
                return
        await asyncio.sleep(_POLL_S)
