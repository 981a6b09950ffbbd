"""What nodes tell about themselves over HTTP: whether they are ready, and what they lead."""

from __future__ import annotations

import asyncio
import re

from jepsen.access import ClientAccess

_TIMEOUT_S = 2.0
CONTROLLER = "controller"
_PARTITION = re.compile(
    r'^quorumq_partition_(term|leader)\{partition="(\d+)",topic="([^"]+)"\} (\S+)\n', re.MULTILINE
)
_CONTROLLER = re.compile(r"^quorumq_controller_(term|leader) (\S+)\n", re.MULTILINE)


async def http_get(
    endpoint: str, path: str, access: ClientAccess, *, timeout_s: float = _TIMEOUT_S
) -> tuple[int, str]:
    """Status and body; status 0 when nobody answers in time."""
    host, _, port = endpoint.rpartition(":")
    login = f"Authorization: Bearer {access.metrics_token}\r\n" if access.metrics_token else ""
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, int(port), ssl=access.http_context)
            try:
                writer.write(f"GET {path} HTTP/1.0\r\nHost: {host}\r\n{login}\r\n".encode())
                answer = await reader.read()
            finally:
                writer.transport.abort()  # Closing TLS would wait for a paused node.
    except OSError, TimeoutError:
        return 0, ""
    head, _, body = answer.decode(errors="replace").partition("\r\n\r\n")
    return int(head.split(" ", 2)[1]) if head.startswith("HTTP/") else 0, body


async def gauge(endpoint: str, name: str, access: ClientAccess) -> float | None:
    """Returns a metric without labels, or None if the node does not report it."""
    _, text = await http_get(endpoint, "/metrics", access)
    found = re.search(rf"^{name} (\S+)$", text, re.MULTILINE)
    return float(found[1]) if found else None


async def leaderships(endpoint: str, access: ClientAccess) -> dict[str, tuple[int, bool]]:
    """By `controller` and `TOPIC/PARTITION`: the node's term, and whether it leads. Empty when it
    does not answer."""
    _, text = await http_get(endpoint, "/metrics", access)
    figures: dict[str, dict[str, float]] = {}
    for name, value in _CONTROLLER.findall(text):
        figures.setdefault(CONTROLLER, {})[name] = float(value)
    for name, partition, topic, value in _PARTITION.findall(text):
        figures.setdefault(f"{topic}/{partition}", {})[name] = float(value)
    # A node that is killed while it answers leaves the rest out.
    complete = {group: of for group, of in figures.items() if of.keys() == {"term", "leader"}}
    return {group: (int(of["term"]), bool(of["leader"])) for group, of in complete.items()}
