"""Reads the definitions of a cluster, as far as the caller may see them, and exports them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.rpc.provisioning_methods import LIST_RESOURCES
from node.base.work.pace import paced, pause_if_due
from node.base.work.steps import slices
from node.definitions.parse import sections as s
from node.definitions.parse.document import Document
from node.definitions.parse.file import ALL_NAMESPACES, Definitions, names_of, parents_of
from node.definitions.parse.resource_forms import declared_queue, qualify_dead_letter_topic
from node.definitions.plan.planner import Item
from node.definitions.plan.users import list_users
from node.definitions.plan.virtual_hosts import list_hosts
from node.store.metadata.routing.model import PREDECLARED
from node.v1 import provisioning_pb2 as pb
from quorumq import Client
from quorumq.errors import PermissionDenied
from quorumq.v1.schedules_pb2 import CreateScheduleRequest, ScheduleInfo
from quorumq.v1.security_pb2 import AclEntry, WhoAmIResponse

_PARENTS_FIRST = (
    s.TOPICS,
    s.QUEUES,
    s.SUBSCRIPTIONS,
    s.EXCHANGES,
    *s.ROUTES,
    s.SCHEDULES,
    s.MAPPINGS,
)


class ClusterState:
    """A cluster's definitions in the given namespaces, or in all if none is given.

    Virtual hosts, users, rights and quotas are never filtered by namespace.
    """

    def __init__(self, namespaces: Collection[str]) -> None:
        self._namespaces = [] if ALL_NAMESPACES in namespaces else sorted(namespaces)
        self.sections: dict[s.Section, dict[Item, Any]] = {section: {} for section in s.SECTIONS}
        # What the broker or clients create for themselves. It is neither exported nor pruned.
        self.automatic: set[Item] = set()
        self.denied: dict[s.Section, PermissionDenied] = {}  # What the caller may not list.
        self.is_mirrored = False  # Whether a mirror may copy definitions to these namespaces.
        self.caller = WhoAmIResponse()

    async def load(self, client: Client, *, with_access: bool) -> None:
        """Reads all sections, but users, ACLs and quotas only `with_access`."""
        self.caller = await client.security.whoami()
        await self.load_resources(client)
        await self._add(s.VIRTUAL_HOSTS, await list_hosts(client.admin))
        await self._load_routing(client)
        schedules = await client.schedules.list_schedules(namespace=None, with_records=True)
        await self._add(s.SCHEDULES, map(_schedule, schedules))
        await self._add(s.MAPPINGS, await client.mqtt.list_mappings())
        if with_access:
            for section in s.ACCESS:
                try:
                    await self._add(section, await _list_access(client, section))
                except PermissionDenied as error:
                    self.denied[section] = error
        await self._mark_automatic()

    async def load_related(self, client: Client, file: Definitions) -> None:
        """Reads only what an incomplete file is compared with, which needs fewer rights and less
        time. Queues have only the settings of their declarations."""
        names = {queue.queue for queue in file.of(s.QUEUES).values()}
        names.update(binding.queue for binding in file.of(s.BINDINGS).values() if binding.queue)
        for page in slices(sorted(names), PAGE_SIZE_MAX):
            listed = await client.routing.list_queues(names=page)
            replicated = (one for one in listed if one.topic)
            queues = (declared_queue(q.namespace, q.name, q.config, q.policy) for q in replicated)
            await self._add(s.QUEUES, queues)
        await self._load_routing(client)
        if file.of(s.VIRTUAL_HOSTS):
            await self._add(s.VIRTUAL_HOSTS, await list_hosts(client.admin))
        if s.USERS in file.sections or s.ACLS in file.sections:
            self.caller = await client.security.whoami()
            for section in (s.USERS, s.ACLS):
                await self._add(section, await _list_access(client, section))
        if file.of(s.QUOTAS):
            await self._add(s.QUOTAS, await _list_access(client, s.QUOTAS))

    async def _load_routing(self, client: Client) -> None:
        exchanges = await client.routing.list_exchanges()
        await self._add(s.EXCHANGES, (one for one in exchanges if not one.predeclared))
        async for binding in paced(await client.routing.list_bindings()):
            if section := s.section_of_binding(binding):
                await self._add(section, [binding])
        await self._add(s.POLICIES, await client.policies.list_policies())

    async def load_resources(self, client: Client) -> None:
        """Reads the topics, subscriptions and queues."""
        request = pb.ListResourcesRequest(namespaces=self._namespaces)
        async for page in client.admin._pages(LIST_RESOURCES, request):
            self.is_mirrored |= page.is_mirrored
            for resource in page.resources:
                qualify_dead_letter_topic(resource, "default")
                await self._add(s.section_of(s.resource_item(resource)), [resource])

    async def _add(self, section: s.Section, values: Iterable[Any]) -> None:
        for value in values:
            await pause_if_due()
            item = section.item(value)
            is_filtered = self._namespaces and item.namespace
            if not is_filtered or item.namespace in self._namespaces:
                self.sections[section][item] = value

    async def _mark_automatic(self) -> None:
        """Fills `automatic` with what the broker or clients manage, such as a one-off schedule.

        A definition whose parent is automatic, exclusive or invisible is automatic too.
        """
        regular_names: set[Item] = set()
        for section in _PARENTS_FIRST:
            async for item, value in paced(self.sections[section].items()):
                # A queue's topic may be its own, and is then no definition by itself.
                parents = () if section is s.QUEUES else parents_of(section, value)
                has_regular_parents = all(
                    parent in regular_names or is_predeclared(parent) for parent in parents
                )
                if has_regular_parents and not _is_automatic(section, value):
                    regular_names.update(names_of(section, item, value))
                else:
                    self.automatic.add(item)

    def exported(self) -> Document:
        """Returns the content of a definitions file.

        If the caller may not see everything, the file lists only the namespaces that were seen, so
        that applying it with --prune leaves the others alone.
        """
        document: Document = {}
        seen_namespaces = set(self._namespaces)
        for section, values in self.sections.items():
            if section in self.denied:
                continue
            if self._namespaces and section is s.USERS:  # A user belongs to no namespace.
                continue
            items = sorted(item for item in values if self._is_exported(section, item))
            seen_namespaces.update(item.namespace for item in items)
            entries = document.setdefault(section.name, [])
            entries += (section.write(values[item]) for item in items)
        if "acls" in document:
            document["acls"] = _joined_actions(document["acls"])
        is_whole_cluster = not (self._namespaces or self.is_partial)
        namespaces = [ALL_NAMESPACES] if is_whole_cluster else sorted(seen_namespaces - {""})
        return {"namespaces": namespaces, **document}

    @property
    def is_partial(self) -> bool:
        """Whether the caller's rights may have hidden some definitions."""
        return bool(self.denied or self.caller.denies)

    def _is_exported(self, section: s.Section, item: Item) -> bool:
        if self._namespaces and section in (s.VIRTUAL_HOSTS, *s.ACCESS):
            value = self.sections[section][item]
            namespace = namespace_of_acl(value) if section is s.ACLS else value.namespace
            return namespace in self._namespaces
        return item not in self.automatic


def is_predeclared(item: Item) -> bool:
    return item.kind == "exchange" and item.name in PREDECLARED


def namespace_of_acl(entry: AclEntry) -> str:
    """Returns "" for an entry that is not confined to one namespace."""
    pattern = entry.topic.removeprefix("mqtt-topic:").removeprefix("redis-channel:")
    namespace, _, _ = pattern.partition("/")
    return "" if ":" in namespace or namespace == "*" else namespace


def _is_automatic(section: s.Section, value: Any) -> bool:
    if section is s.SCHEDULES:
        # A schedule that ends, or that a JMS client has sent, is a message rather than a setting.
        is_recurring = value.timing.cron or value.timing.endless
        if not (is_recurring and value.HasField("record")):
            return True
        return bool(value.record.protocol_data)
    return section in s.RESOURCES and value.role >= pb.RESOURCE_ROLE_AUTOMATIC


async def _list_access(client: Client, section: s.Section) -> Iterable[Any]:
    if section is s.USERS:
        return await list_users(client.security)
    if section is s.ACLS:
        return await client.security.list_acls()
    return [one.quota for one in await client.security.list_quotas()]


def _schedule(info: ScheduleInfo) -> CreateScheduleRequest:
    return CreateScheduleRequest(
        namespace=info.namespace,
        schedule_id=info.schedule_id,
        topic=None if info.queue else info.topic,
        queue=info.queue or None,
        timing=info.timing,
        record=info.record if info.HasField("record") else None,
    )


def _joined_actions(entries: list[Document]) -> list[Document]:
    """Merges the ACL entries that differ only in their action."""
    joined: dict[str, Document] = {}
    for entry in entries:
        common: Document = entry | {"actions": []}
        merged = joined.setdefault(repr(common), common)  # A dict cannot be a key itself.
        merged["actions"] += entry["actions"]
    return list(joined.values())
