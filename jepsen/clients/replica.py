"""Reads the records that one node stores itself.

A node relays a Read if its replica is missing, failed or behind, so it could return another node's
copy. It counts each relay, so an unchanged counter proves that the read was served locally.
"""

from __future__ import annotations

import re

from jepsen.access import PLAINTEXT, ClientAccess
from jepsen.clients.stubs import Stubs, records_of
from jepsen.metrics import http_get
from quorumq.errors import Unavailable
from quorumq.v1 import messaging_pb2 as pb

_TIMEOUT_S = 60.0
_FORWARDED = re.compile(r"^quorumq_forwarded_requests_total (\S+)$", re.MULTILINE)


async def read_local_replica(
    endpoint: str,
    metrics_endpoint: str,
    topic: str,
    partition: int,
    end_offset: int,
    *,
    access: ClientAccess = PLAINTEXT,
) -> list[tuple[int, bytes]]:
    """Returns the offsets and values below `end_offset`.

    Raises QuorumqError unless the node provably served them from its own replica.
    """
    wanted = pb.ReadPartition(partition=partition, until_offset=end_offset)
    request = pb.ReadRequest(topic=topic, partitions=[wanted])
    forwarded = await _forwarded_requests(metrics_endpoint, access)
    stubs = Stubs(endpoint, access=access)
    try:
        deliveries = stubs.read(request, timeout_s=_TIMEOUT_S)
        records = [record async for delivery in deliveries for record in records_of(delivery)]
    finally:
        await stubs.close()
    if await _forwarded_requests(metrics_endpoint, access) != forwarded:
        raise Unavailable(f"{endpoint} may have relayed the read to another node")
    return records


async def _forwarded_requests(metrics_endpoint: str, access: ClientAccess) -> float:
    _, text = await http_get(metrics_endpoint, "/metrics", access, timeout_s=_TIMEOUT_S)
    if not (found := _FORWARDED.search(text)):
        raise Unavailable(f"{metrics_endpoint} did not report its forwarded requests")
    return float(found[1])
