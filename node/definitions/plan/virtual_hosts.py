"""Compares and changes the settings and limits of virtual hosts."""

from __future__ import annotations

from collections.abc import Hashable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial

from node.api.virtual_host_rules import SETTINGS
from node.base.rpc import provisioning_methods as methods
from node.definitions.plan.planner import Change, Kind, put
from node.v1 import virtual_hosts_pb2 as pb
from node.v1.virtual_hosts_pb2 import VirtualHost
from quorumq.admin import ServiceCalls


async def list_hosts(calls: ServiceCalls, namespace: str = "") -> list[VirtualHost]:
    request = pb.ListVirtualHostsRequest(namespace=namespace)
    return await calls._listed(methods.LIST_VIRTUAL_HOSTS, request, lambda page: page.hosts, None)


def lowers_queue_limit(current: VirtualHost | None, wanted: VirtualHost) -> bool:
    """Returns whether the change must wait until the queues exist. An export can have more queues
    than its own limit allows."""
    if not wanted.HasField("queues_max"):
        return False
    if current is None or not current.HasField("queues_max"):
        return True
    return wanted.queues_max < current.queues_max


@dataclass(eq=False)
class VirtualHostKind(Kind[VirtualHost]):
    calls: ServiceCalls

    def key(self, value: VirtualHost) -> Hashable:
        return value.namespace

    async def change(self, current: VirtualHost | None, wanted: VirtualHost) -> Change | None:
        if current is not None and _with_defaults(current) == _with_defaults(wanted):
            return None
        request = pb.PutVirtualHostRequest(host=wanted, fields=SETTINGS)
        store = partial(self.calls._call, methods.PUT_VIRTUAL_HOST, request)
        return put(current, wanted, store, requests=[request])

    def removal(self, value: VirtualHost) -> Change:
        request = pb.DeleteVirtualHostRequest(namespace=value.namespace)
        delete = partial(self.calls._call, methods.DELETE_VIRTUAL_HOST, request)
        return Change("removed", delete, requests=[request])


def _with_defaults(host: VirtualHost) -> VirtualHost:
    complete = deepcopy(host)
    complete.default_queue_type = host.default_queue_type or "classic"
    return complete
