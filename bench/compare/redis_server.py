"""Installs a pinned release of Redis from conda-forge, and runs its server on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bench.compare.install import PEERS, REDIS_PROTOCOL, broker_folder, install
from bench.compare.processes import PeerProcess, spawned

REDIS_VERSION = PEERS[REDIS_PROTOCOL].version


def install_redis(cache: Path) -> Path:
    """Returns the folder that holds redis-server and redis-cli. The first use needs micromamba."""
    install(REDIS_PROTOCOL, cache)
    return broker_folder(REDIS_PROTOCOL, cache) / "bin"


@asynccontextmanager
async def redis_server(
    cache: Path, folder: Path, port: int, *options: str
) -> AsyncIterator[PeerProcess]:
    """Runs a server that keeps its data and its log in `folder`, and takes no snapshots."""
    command = [str(install_redis(cache) / "redis-server"), "--bind", "127.0.0.1"]
    command += ["--port", str(port), "--dir", str(folder), "--save", "", *options]
    with spawned(command, folder / "redis.log", {"LANG": "C"}) as server:
        await server.logged("Ready to accept connections")
        yield server
