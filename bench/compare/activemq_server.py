"""Installs a pinned release of ActiveMQ Classic from Maven Central, and runs it on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.compare.install import ACTIVEMQ_PROTOCOL, build_activemq_programs, install
from bench.compare.processes import PeerProcess, spawned

# This is the heap that the distribution's start script sets.
_JAVA = ("java", "-Xms64M", "-Xmx1G")


@dataclass(frozen=True)
class ActivemqServer:
    peer: PeerProcess
    openwire_url: str
    stomp_endpoint: str


def install_activemq(cache: Path) -> str:
    """Returns the class path of the broker and its client. The first use needs Maven."""
    install(ACTIVEMQ_PROTOCOL, cache)
    return build_activemq_programs(cache)


@asynccontextmanager
async def activemq_server(
    cache: Path, folder: Path, ports: Sequence[int], java: Sequence[str] = _JAVA
) -> AsyncIterator[ActivemqServer]:
    """Runs a broker with KahaDB and a scheduler. `ports` are those for OpenWire and STOMP."""
    openwire, stomp = map(str, ports)
    command = [*java, "-cp", install_activemq(cache), "EmbeddedBroker", openwire, stomp]
    with spawned(command, folder / "activemq.log", {"LANG": "C.UTF-8"}) as peer:
        await peer.logged("The broker is ready.")
        yield ActivemqServer(peer, f"tcp://127.0.0.1:{openwire}", f"127.0.0.1:{stomp}")
