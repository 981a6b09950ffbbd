"""Stores the settings and limits of the virtual hosts of a plan."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from node.api.virtual_host_rules import changed_host
from node.base.work.pace import paced
from node.definitions.plan.planner import Item, Planner
from node.definitions.plan.virtual_hosts import VirtualHostKind, list_hosts, lowers_queue_limit
from node.definitions.rabbitmq.plan import ImportPlan
from node.v1.virtual_hosts_pb2 import VirtualHost
from quorumq.admin import ServiceCalls


@dataclass(eq=False, repr=False)
class HostImporter:
    _calls: ServiceCalls
    _plan: ImportPlan
    _planner: Planner

    def __post_init__(self) -> None:
        self._kind = VirtualHostKind(self._calls)
        self._current: dict[Hashable, VirtualHost] = {}
        self._postponed: list[tuple[Item, VirtualHost]] = []

    async def store_before_queues(self) -> None:
        if not self._plan.virtual_hosts:
            return
        self._current = self._kind.by_key(await list_hosts(self._calls))
        due = []
        for item, host in await self._wanted():
            if lowers_queue_limit(self._current.get(host.namespace), host):
                self._postponed.append((item, host))
            else:
                due.append((item, host))
        await self._planner.converge(self._kind, self._current, due)

    async def store_after_queues(self) -> None:
        await self._planner.converge(self._kind, self._current, self._postponed)

    async def _wanted(self) -> list[tuple[Item, VirtualHost]]:
        """Leaves out a host of which the file has only the name, if it exists by being in use."""
        used = self._plan.used_virtual_hosts()
        wanted = []
        async for vhost, change in paced(self._plan.virtual_hosts.items()):
            namespace = change.host.namespace
            current = self._current.get(namespace)
            host = changed_host(current, change)
            is_bare = "description" not in change.fields and host == VirtualHost(
                namespace=namespace
            )
            needs_no_row = is_bare and current is None
            if needs_no_row and (vhost in used or await list_hosts(self._calls, namespace)):
                continue
            wanted.append((Item("virtual host", "", vhost), host))
        return wanted
