"""Addresses the workers of a node, which share its peer port.

Worker 0 has the node's id and peer endpoint. Worker k has the id `node_id + k * WORKER_ID_STEP` and
the endpoint `host:port/k`. A connection to it starts with a preamble that names k, ahead of TLS, so
that the process which accepts the connection can pass it on without reading anything else.
"""

from __future__ import annotations

import asyncio
from typing import cast

WORKER_ID_STEP = 1_000_000
# As the length of a first frame this would exceed the limit, and it does not start a TLS record.
PREAMBLE_START = b"QQWORK:"
PREAMBLE_BYTES = len(PREAMBLE_START) + 1


def worker_endpoint(endpoint: str, worker: int) -> str:
    """Returns the peer endpoint of a worker of the node at `endpoint`."""
    return f"{endpoint}/{worker}" if worker else endpoint


def split_endpoint(endpoint: str) -> tuple[str, int]:
    """Returns the node's `host:port` and the number of the worker."""
    address, _, worker = endpoint.rpartition("/")
    if address and len(worker) <= 2 and worker.isascii() and worker.isdigit():
        return address, int(worker)
    return endpoint, 0


def certified_id(member_id: int, endpoint: str) -> int:
    """Returns the node id that the certificate of a member must name. 0 stays 0."""
    offset = split_endpoint(endpoint)[1] * WORKER_ID_STEP
    return member_id - offset if 0 < member_id - offset < WORKER_ID_STEP else member_id


class Preamble(asyncio.Protocol):
    """Sends the preamble for `worker`, and then leaves the connection to `protocol`."""

    def __init__(self, protocol: asyncio.Protocol, worker: int) -> None:
        self._protocol = protocol
        self._worker = worker

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).write(PREAMBLE_START + bytes((self._worker,)))
        transport.set_protocol(self._protocol)
        self._protocol.connection_made(transport)
