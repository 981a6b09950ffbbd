"""Maps Kafka's ACL bindings to ACL entries and back, and matches them against filters.

A binding is Kafka's form of an ACL: a resource pattern, a principal, a host, an operation, and
whether that is allowed or denied. The numbers below are those of the Kafka protocol.

The broker's form is an `AclRule`, whose `topic` names any resource: it is empty for the cluster,
`namespace/name` for a topic, and has a fixed prefix for a group or a transactional id. A final `*`
makes it a prefix pattern.
"""

from __future__ import annotations

from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from node.api.admin.security import (
    ALL_TOPICS,
    CONSUMER_GROUP_PREFIX,
    TRANSACTIONAL_ID_PREFIX,
    AclRule,
    acl_entry,
    acl_rules,
)
from node.api.auth.permissions import Action
from node.api.context import DEFAULT_NAMESPACE
from node.api.names import escape, unescape
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.errors import invalid_request
from node.protocols.kafka.names import kafka_name, topic_name

ANY = 1  # In a filter, this matches every resource type, pattern type, operation or permission.
# Pattern types.
MATCH = 2  # In a filter, this selects every binding that applies to the name.
LITERAL = 3
PREFIXED = 4
# Permission types.
DENY = 2
ALLOW = 3
WILDCARD = "*"

_CLUSTER_NAME = "kafka-cluster"
# A topic name with a leading underscore is stored escaped. A prefix of it lacks the suffix.
_ESCAPED_UNDERSCORE = ".5F"
_ESCAPED_SUFFIX = ".esc"


class Resource(IntEnum):
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5


class Operation(IntEnum):
    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


_COMMON = {Operation.ALL: Action.ADMIN, Operation.DESCRIBE: Action.DESCRIBE}
_CONFIGS = {
    Operation.DESCRIBE_CONFIGS: Action.DESCRIBE_CONFIGS,
    Operation.ALTER_CONFIGS: Action.ALTER_CONFIGS,
}
_ACTIONS: dict[int, dict[Operation, Action]] = {
    Resource.TOPIC: {
        **_COMMON,
        Operation.READ: Action.READ,
        Operation.WRITE: Action.PRODUCE,
        Operation.CREATE: Action.CREATE,
        Operation.DELETE: Action.DELETE,
        Operation.ALTER: Action.ALTER,
        **_CONFIGS,
    },
    Resource.GROUP: {
        **_COMMON,
        Operation.READ: Action.CONSUME,
        Operation.DELETE: Action.DELETE,
        **_CONFIGS,
    },
    Resource.TRANSACTIONAL_ID: {**_COMMON, Operation.WRITE: Action.PRODUCE},
    Resource.CLUSTER: {
        **_COMMON,
        Operation.CREATE: Action.CREATE,
        Operation.ALTER: Action.ALTER,
        **_CONFIGS,
        Operation.CLUSTER_ACTION: Action.CLUSTER_ACTION,
        Operation.IDEMPOTENT_WRITE: Action.IDEMPOTENT_WRITE,
    },
}
_PREFIXES: dict[int, str] = {
    Resource.GROUP: CONSUMER_GROUP_PREFIX,
    Resource.TRANSACTIONAL_ID: TRANSACTIONAL_ID_PREFIX,
}
_OPERATIONS = {
    Action.CONSUME: Operation.READ,
    **{action: operation for known in _ACTIONS.values() for operation, action in known.items()},
}


class Binding(NamedTuple):
    """One ACL of Kafka. Its fields are named like those of a DeleteAcls response."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


class BindingFilter(NamedTuple):
    """Selects bindings. A text of None matches everything."""

    resource_type: int
    resource_name: str | None
    pattern_type: int
    principal: str | None
    host: str | None
    operation: int
    permission_type: int

    def check(self) -> None:
        """Raises KafkaRefused, so that an invalid filter is not taken for one without matches."""
        numbers = self.resource_type, self.pattern_type, self.operation, self.permission_type
        if min(numbers) < ANY or self.pattern_type > PREFIXED or self.permission_type > ALLOW:
            raise invalid_request("the filter has an unknown element")

    def matches(self, binding: Binding) -> bool:
        return (
            self.principal in (None, binding.principal)
            and self.resource_type in (ANY, binding.resource_type)
            and self.host in (None, binding.host)
            and self.operation in (ANY, binding.operation)
            and self.permission_type in (ANY, binding.permission_type)
            and self.pattern_type in (ANY, MATCH, binding.pattern_type)
            and self._matches_name(binding)
        )

    def _matches_name(self, binding: Binding) -> bool:
        if self.resource_name is None or self.pattern_type != MATCH:
            return self.resource_name in (None, binding.resource_name)
        if binding.pattern_type == PREFIXED:
            return self.resource_name.startswith(binding.resource_name)
        return binding.resource_name in (self.resource_name, WILDCARD)


def rule_of(binding: Binding) -> AclRule:
    """Returns the rule that reads back as this binding. Raises KafkaRefused if there is none."""
    if binding.permission_type not in (ALLOW, DENY):
        raise invalid_request("the permission type of an ACL is ALLOW or DENY")
    if binding.host != WILDCARD:
        raise invalid_request("an ACL cannot be limited to a host; the host must be *")
    if binding.pattern_type not in (LITERAL, PREFIXED) or not binding.resource_name:
        raise invalid_request(
            "an ACL needs a resource name, and the pattern type LITERAL or PREFIXED"
        )
    if (actions := _ACTIONS.get(binding.resource_type)) is None:
        raise invalid_request("only topics, groups, transactional ids and the cluster have ACLs")
    if binding.operation not in actions:
        kind = Resource(binding.resource_type).name.lower().replace("_", " ")
        names = ", ".join(one.name for one in actions)
        raise invalid_request(f"the operations that a {kind} ACL can have are {names}")
    try:
        action = actions[Operation(binding.operation)]
        principal = _principal(binding.principal)
        topic = _pattern(binding)
        is_deny = binding.permission_type == DENY
        rule = AclRule(
            principal=principal, action=action, topic=topic, subscription="", is_deny=is_deny
        )
        acl_rules([acl_entry(rule)])  # validates the rule
    except RequestRefused as refused:
        raise invalid_request(refused.error.message) from refused
    if binding_of(rule) != binding:
        raise invalid_request(
            f"{binding.resource_name[:250]!r} cannot be stored as this kind of resource"
        )
    return rule


def binding_of(rule: AclRule) -> Binding | None:
    """Returns None for a rule on a subscription, or on a name that Kafka clients cannot use."""
    if rule.subscription:
        return None
    kind, name, is_prefix = _resource_of(rule)
    if name is None:
        return None
    if rule.principal.startswith("group:"):
        principal = "Group:" + rule.principal.removeprefix("group:")
    else:
        principal = f"User:{rule.principal}"
    pattern_type = PREFIXED if is_prefix else LITERAL
    operation = _OPERATIONS[rule.action]
    permission = DENY if rule.is_deny else ALLOW
    return Binding(kind, name, pattern_type, principal, WILDCARD, operation, permission)


def _resource_of(rule: AclRule) -> tuple[Resource, str | None, bool]:
    """Returns the resource's type, its name if Kafka has one, and whether that is a prefix."""
    is_prefix = rule.topic.endswith(WILDCARD)
    if not rule.topic and rule.action in _ACTIONS[Resource.CLUSTER].values():
        return Resource.CLUSTER, _CLUSTER_NAME, False
    if rule.topic in ("", ALL_TOPICS):
        return Resource.TOPIC, WILDCARD, False
    if rule.is_on_groups or rule.is_on_transactional_ids:
        kind = Resource.GROUP if rule.is_on_groups else Resource.TRANSACTIONAL_ID
        name = rule.topic.removeprefix(_PREFIXES[kind])
        if is_prefix and name != WILDCARD:
            return kind, name[:-1], True
        return kind, name, False
    if is_prefix:
        return Resource.TOPIC, _kafka_prefix(rule.topic.rstrip(WILDCARD)), True
    return Resource.TOPIC, kafka_name(rule.topic), False


def _principal(principal: str) -> str:
    kind, _, name = principal.partition(":")
    if kind == "Group":
        return f"group:{name}"
    if kind != "User" or name.startswith("group:"):
        raise invalid_request("a principal is User:NAME, User:*, User:oidc:SUBJECT or Group:NAME")
    if "=" in name and not name.startswith("oidc:"):
        raise invalid_request(
            "a principal cannot be a distinguished name; a client certificate authenticates as"
            " User:NAME, where NAME is its common name"
        )
    return name


def _pattern(binding: Binding) -> str:
    """Returns `AclRule.topic` for the resource. Groups and transactional ids get a prefix there."""
    name = binding.resource_name
    is_prefix = binding.pattern_type == PREFIXED
    if binding.resource_type == Resource.CLUSTER:
        return ""
    if binding.resource_type in _PREFIXES:
        return _PREFIXES[binding.resource_type] + name + (WILDCARD if is_prefix else "")
    if not is_prefix:
        return ALL_TOPICS if name == WILDCARD else topic_name(name)
    namespace, _, prefix = name.rpartition("/")
    if prefix.startswith("_"):
        prefix = escape(prefix).removesuffix(_ESCAPED_SUFFIX)
    return f"{namespace or DEFAULT_NAMESPACE}/{prefix}{WILDCARD}"


def _kafka_prefix(full_prefix: str) -> str:
    namespace, _, prefix = full_prefix.partition("/")
    if prefix.startswith(_ESCAPED_UNDERSCORE):
        with suppress(RequestRefused):
            prefix = unescape(prefix + _ESCAPED_SUFFIX) or prefix
    return prefix if prefix and namespace == DEFAULT_NAMESPACE else f"{namespace}/{prefix}"
