"""What the nodes that run say of themselves."""

from __future__ import annotations

import asyncio
import ssl
from urllib.error import URLError
from urllib.request import urlopen

from bench.cluster import MeasuredCluster

_TIMEOUT_S = 30.0  # a node with thousands of partitions has much to say


async def metrics(cluster: MeasuredCluster, names: list[str]) -> dict[str, dict[str, float]]:
    """Metrics without labels, by node: `node-1`, ..."""
    found = {}
    for node_id, endpoint in cluster.metrics.items():
        try:
            page = await asyncio.to_thread(_page, endpoint, cluster.access.ca_file)
        except URLError:
            continue  # it was killed
        found[f"node-{node_id}"] = {name: _value(page, name) for name in names}
    return found


def _value(page: str, name: str) -> float:
    (value,) = [line.split()[1] for line in page.splitlines() if line.startswith(f"{name} ")]
    return float(value)


def _page(endpoint: str, ca_file: str) -> str:
    url = f"{'https' if ca_file else 'http'}://{endpoint}/metrics"
    context = ssl.create_default_context(cafile=ca_file) if ca_file else None
    with urlopen(url, timeout=_TIMEOUT_S, context=context) as answer:
        text: str = answer.read().decode()
    return text
