"""Resolves host names with at most one lookup per name in progress.

Otherwise a name that resolves slowly could occupy all of the event loop's few resolver threads and
delay the lookups of healthy hosts.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket

from cluster.interfaces import PeerError
from cluster.tasks import TaskGroup


class Lookups:
    def __init__(self, tasks: TaskGroup) -> None:
        self._tasks = tasks
        self._pending: dict[str, asyncio.Task[list[str]]] = {}

    async def addresses(self, host: str) -> list[str]:
        """Returns at least one address, in resolver order. Raises PeerError UNREACHABLE."""
        if _is_address(host):
            return [host]
        task = self._pending.get(host)
        if task is None:
            try:
                task = self._tasks.start(self._resolve(host), name=f"look up {host}")
            except RuntimeError as error:  # the owner is closing
                raise PeerError("UNREACHABLE", str(error)) from None
            self._pending[host] = task
        # If this caller is cancelled, the lookup continues for the others.
        await asyncio.wait([task])
        found = [] if task.cancelled() else task.result()
        if not found:
            raise PeerError("UNREACHABLE", f"{host} has no address")
        return found

    async def _resolve(self, host: str) -> list[str]:
        try:
            loop = asyncio.get_running_loop()
            infos = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            return []
        finally:
            del self._pending[host]
        return list(dict.fromkeys(str(info[4][0]) for info in infos))


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True
