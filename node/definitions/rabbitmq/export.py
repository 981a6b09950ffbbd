"""Holds the definitions of a RabbitMQ export, and gives them the names that they have there."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from node.definitions.parse import sections as s
from node.definitions.parse.file import Definitions
from node.definitions.parse.findings import Finding
from node.definitions.plan.planner import Conflict, Item
from node.definitions.rabbitmq.policies import ExportedPolicy
from node.protocols.amqp.vhosts import vhost_of
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.security_pb2 import AclAction, AclEntry


@dataclass(eq=False, repr=False)
class Export(Definitions):
    """Outside of `sections`, its items have a virtual host in place of their namespace."""

    is_complete: bool = False
    vhosts: dict[str, str] = field(default_factory=dict)  # by namespace
    # The settings that the file states for each virtual host, by namespace. The others stay.
    host_settings: dict[str, list[str]] = field(default_factory=dict)
    policies: list[ExportedPolicy] = field(default_factory=list)  # in their order of precedence
    # quorumq exports the settings beside a resource's arguments as its "own" policy, which is
    # named like `queue.NAME`. These are recognized again, and kept by their queue or exchange.
    own_policies: dict[Item, Policy] = field(default_factory=dict)
    # The exchanges and queues that the file has, whether or not they can be imported.
    listed: set[Item] = field(default_factory=set)

    def add(self, section: s.Section, value: Any) -> None:
        self.sections.setdefault(section, {})[section.item(value)] = value

    def name_of(self, item: Item, value: Any = None) -> Item:
        if item.kind == "acl":
            return permission_item(value)
        if item.kind == "virtual host":
            return host_item(self.vhosts[item.name])
        if item.kind in ("user", "quota"):
            return item
        vhost = self.vhosts[item.namespace]
        if item.kind in ("binding", s.SNS_SUBSCRIPTION):
            target = value.queue or value.exchange
            return binding_item(vhost, value.source, target, value.routing_key)
        return item._replace(namespace=vhost)

    def missing_parent(self, name: Item) -> Conflict:
        advice = "Create it and import again."
        if name.kind == "user":
            return Conflict("The user was not imported.", advice)
        if name in self.listed:
            problem = f"The {name.kind} at one of its ends was not imported."
            return Conflict(problem, f"Once that {name.kind} exists, import again.")
        if name.kind == "exchange":
            advice += " rabbitmqctl omits internal exchanges; the management UI does not."
        return Conflict(str(super().missing_parent(name)), advice)


def host_item(vhost: str) -> Item:
    return Item("virtual host", "", vhost)


def binding_item(vhost: str, source: str, target: str, routing_key: str) -> Item:
    suffix = f" ({routing_key})" if routing_key else ""
    return Item("binding", vhost, f"{source} -> {target}{suffix}")


def permission_item(entry: AclEntry) -> Item:
    namespace, _, pattern = entry.topic.partition("/")
    action = AclAction.Name(entry.action).removeprefix("ACL_ACTION_").lower()
    if entry.deny:
        action = f"no {action}"
    return Item("permission", vhost_of(namespace), f"{entry.principal} ({action} on {pattern})")


def omitted_settings(vhost: str, reason: str) -> Finding:
    """This is only a note, because a virtual host works without its settings."""
    return Finding("note", host_item(vhost), f"Its settings are left out: {reason}.")
