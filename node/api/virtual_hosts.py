"""Defines the calls on the settings that a namespace has as a virtual host of RabbitMQ.

A namespace works without them. Once any has them, though, clients cannot open an unknown one,
where a misspelled name would confirm messages that reach no queue. The catalog itself enforces the
limit on queues.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from operator import attrgetter
from weakref import WeakValueDictionary

from node.api.access.admission import Admission
from node.api.access.rules import ADMIN_CLUSTER, AUTHENTICATED
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.api.virtual_host_rules import changed_host
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.paging import page
from node.base.work.pace import paced
from node.store.metadata.objects.access import CatalogObjects, not_known
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import POLICY_KINDS, VIRTUAL_HOST_KIND
from node.store.metadata.objects.virtual_hosts import host_in_force, host_key, host_of, host_row
from node.store.metadata.security.model import MQTT_TOPIC_PREFIX
from node.store.metadata.topics.model import namespace_of
from node.v1 import virtual_hosts_pb2 as pb
from node.v1.virtual_hosts_pb2 import VirtualHost

_HOSTS_PER_PAGE = 100  # One can have tens of kilobytes of tags.


@dataclass(eq=False, repr=False)
class VirtualHostApi:
    """Changes need `admin` on the cluster. Any right in a namespace shows its settings."""

    _objects: CatalogObjects
    _spread: Callable[[], Awaitable[None]]  # waits for other nodes to see a change of the catalog
    _count_connections: Callable[[str], Awaitable[int]]  # to a virtual host, on all nodes
    _admission: Admission

    def __post_init__(self) -> None:
        self._catalog = self._objects.catalog
        self._openings: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._with_rows: set[str] = set()  # the result of `_namespaces_of_rows`
        self._with_rows_edits = -1  # the catalog's `edits` that it reflects
        self.find = self._admission.query("ListVirtualHosts", self._find, AUTHENTICATED)
        change = self._admission.change
        self.put_virtual_host = change("PutVirtualHost", self._put, ADMIN_CLUSTER)
        self.delete_virtual_host = change("DeleteVirtualHost", self._delete, ADMIN_CLUSTER)
        self._check_user = self._admission.query("OpenVirtualHost", self._need_right, AUTHENTICATED)

    async def list_virtual_hosts(
        self, request: pb.ListVirtualHostsRequest, context: RequestContext
    ) -> pb.ListVirtualHostsResponse:
        found = await self.find(VirtualHost(namespace=request.namespace), context)
        key = attrgetter("namespace")
        size = min(request.page_size, _HOSTS_PER_PAGE)
        hosts, token = page(sorted(found, key=key), key, size=size, token=request.page_token)
        return pb.ListVirtualHostsResponse(hosts=hosts, next_page_token=token)

    def default_queue_type(self, namespace: str) -> str:
        """Returns an empty string if none is set."""
        host = host_in_force(self._catalog, namespace)
        return "" if host is None else host.default_queue_type

    def connections_max(self, namespace: str) -> int | None:
        host = host_in_force(self._catalog, namespace)
        return host.connections_max if host and host.HasField("connections_max") else None

    def defined(self) -> Iterator[str]:
        """Yields the namespaces that have settings. What a mirror has copied counts only after its
        promotion."""
        for row in self._catalog.objects_of(VIRTUAL_HOST_KIND):
            if not self._catalog.mirrors_of(row):
                yield namespace_of(row.name)

    async def exists(self, namespace: str, context: RequestContext) -> bool:
        """Returns whether the namespace is defined or in use, as far as this node knows."""
        if host_row(self._catalog, namespace) is not None:
            return True
        # The rights that a login provider gives are not in the catalog.
        return namespace in self._granted_namespaces(context) or await self._is_in_use(namespace)

    async def refresh(self, context: RequestContext) -> bool:
        """Learns of new namespaces. Returns False if the controller does not answer in time."""
        return await self._objects.refresh(Deadline.of(context))

    def is_certain(self, namespace: str) -> bool:
        """Returns whether the namespace may be opened without asking `may_open`."""
        catalog = self._catalog
        if namespace == DEFAULT_NAMESPACE or not catalog.count_objects(VIRTUAL_HOST_KIND):
            return True
        return host_row(catalog, namespace) is not None or catalog.has_topics_in(namespace)

    async def may_open(self, namespace: str, context: RequestContext) -> bool:
        """Returns whether the namespace is defined or in use, or no virtual host is defined at all.
        Raises RequestRefused if that is not known now."""
        if await self._is_known(namespace, context):
            return True
        is_fresh = await self.refresh(context)  # It may be new.
        if await self._is_known(namespace, context):
            return True
        if not is_fresh:
            raise not_known(f"namespace {namespace}")
        return False

    async def _is_known(self, namespace: str, context: RequestContext) -> bool:
        if self.is_certain(namespace) or not any(self.defined()):
            return True
        return await self.exists(namespace, context)

    @asynccontextmanager
    async def opening(self, namespace: str, context: RequestContext) -> AsyncIterator[None]:
        """Lets the block give a connection this namespace, or raises RequestRefused.

        Each worker admits one at a time, so the limit can be exceeded by one for each other worker.
        """
        if self.connections_max(namespace) is not None:
            await self._check_user(VirtualHost(namespace=namespace), context)
        async with self._openings.setdefault(namespace, asyncio.Lock()):
            limit = self.connections_max(namespace)
            if limit is not None and await self._count_connections(namespace) >= limit:
                raise RequestRefused("QUOTA", f"connection limit ({limit}) is reached")
            yield

    async def _need_right(self, wanted: VirtualHost, context: RequestContext) -> None:
        """Keeps the users of other namespaces from using up this one's connections."""
        if self._visibility(context)(wanted.namespace):
            return
        await self.refresh(context)  # The right may be new.
        if not self._visibility(context)(wanted.namespace):
            raise RequestRefused("PERMISSION_DENIED", "the user has no right in this virtual host")

    async def _find(self, wanted: VirtualHost, context: RequestContext) -> list[VirtualHost]:
        """Returns all stored settings, or those of one namespace if it has any or is in use."""
        is_fresh = await self.refresh(context)
        is_visible = self._visibility(context)
        if not wanted.namespace:
            rows = paced(self._catalog.objects_of(VIRTUAL_HOST_KIND))
            return [host_of(row) async for row in rows if is_visible(namespace_of(row.name))]
        if is_visible(wanted.namespace):
            if (row := host_row(self._catalog, wanted.namespace)) is not None:
                return [host_of(row)]
            if await self._is_in_use(wanted.namespace):
                return [wanted]
        if not is_fresh:  # An outdated catalog cannot prove that the namespace does not exist.
            raise not_known(f"namespace {wanted.namespace}")
        return []

    def _visibility(self, context: RequestContext) -> Callable[[str], bool]:
        """Returns a test of whether the caller may see the settings of a namespace."""
        granted_namespaces = self._granted_namespaces(context)
        sees_all = context.may_list(None) or "*" in granted_namespaces
        return lambda namespace: sees_all or namespace in granted_namespaces

    def _granted_namespaces(self, context: RequestContext) -> set[str]:
        rules = self._admission.authorizer.rules_of(context.principal)
        return {_namespace_in(rule.topic) for rule in rules if not rule.is_deny}

    async def _is_in_use(self, namespace: str) -> bool:
        catalog = self._catalog
        if namespace == DEFAULT_NAMESPACE or catalog.has_topics_in(namespace):
            return True
        # Every STOMP client that sends a host name asks, so the search is not repeated.
        if (edits := catalog.edits) != self._with_rows_edits:
            self._with_rows = {one async for one in paced(self._namespaces_of_rows())}
            self._with_rows_edits = edits
        return namespace in self._with_rows or catalog.count_queues_in(namespace) > 0

    def _namespaces_of_rows(self) -> Iterator[str]:
        """Yields the namespace of each exchange, grant and policy. It copies each table, which may
        change while the caller pauses."""
        catalog = self._catalog
        yield from (row.namespace for row in list(catalog.exchanges.values()))
        yield from (_namespace_in(rule.topic) for rule in list(catalog.acls) if not rule.is_deny)
        for kind in POLICY_KINDS:
            yield from (namespace_of(row.name) for row in catalog.objects_of(kind))

    async def _put(
        self, request: pb.PutVirtualHostRequest, context: RequestContext
    ) -> pb.PutVirtualHostResponse:
        namespace = context.resolve_namespace(request.host.namespace)

        def make(request_id: int) -> PutObject | None:
            row = host_row(self._catalog, namespace)
            host = changed_host(host_of(row) if row else None, request)
            host.namespace = namespace
            if row is not None and host == host_of(row):
                return None
            value = host.SerializeToString()
            return PutObject.over(row, VIRTUAL_HOST_KIND, host_key(namespace), value, request_id)

        await self._objects.write(make, Deadline.of(context))
        await self._spread()
        return pb.PutVirtualHostResponse()

    async def _delete(
        self, request: pb.DeleteVirtualHostRequest, context: RequestContext
    ) -> pb.DeleteVirtualHostResponse:
        namespace = context.resolve_namespace(request.namespace)
        await self._objects.delete(lambda: host_row(self._catalog, namespace), Deadline.of(context))
        await self._spread()
        return pb.DeleteVirtualHostResponse()


def _namespace_in(acl_resource: str) -> str:
    return namespace_of(acl_resource.removeprefix(MQTT_TOPIC_PREFIX))
