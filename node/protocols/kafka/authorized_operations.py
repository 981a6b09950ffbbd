"""Lists the ACL operations that a caller may perform on a topic, a group or the cluster."""

from __future__ import annotations

from node.api.admin.security import SecurityApi
from node.api.auth.permissions import Action, Permission
from node.api.broker import BrokerApi
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.admin.acl_bindings import Operation
from node.protocols.kafka.group_errors import FAILURES
from node.protocols.kafka.routes import KafkaCall

# Apart from these, each action has the name of its operation.
_RENAMED = {Action.CONSUME: Operation.READ, Action.PRODUCE: Operation.WRITE}
_ON_CONFIGS = (Action.DESCRIBE_CONFIGS, Action.ALTER_CONFIGS)
_COMMON = (Action.DESCRIBE, Action.CREATE, Action.ALTER, *_ON_CONFIGS)
_ON_TOPIC = (*_COMMON, Action.CONSUME, Action.PRODUCE, Action.DELETE)
_ON_CLUSTER = (*_COMMON, Action.CLUSTER_ACTION)


def _operation(action: Action) -> int:
    return int(_RENAMED.get(action) or Operation[action.name])


async def allowed_operations(security: SecurityApi, call: KafkaCall, topic: str | None) -> set[int]:
    """`topic` is a full name, or None for the cluster."""
    asked = [Permission(action, topic) for action in (_ON_CLUSTER if topic is None else _ON_TOPIC)]
    try:
        held = await security.held_permissions(asked, call.context)
    except RequestRefused:
        return set()
    operations = {_operation(one.action) for one in held}
    if topic is None and Operation.DESCRIBE in operations:
        operations.add(Operation.IDEMPOTENT_WRITE.value)  # It needs no right of its own.
    return operations


async def group_operations(api: BrokerApi, call: KafkaCall, name: str) -> set[int]:
    try:
        actions = await api.groups.allowed_actions(name, call.context)
    except FAILURES:
        return set()
    on_configs = [one for one in _ON_CONFIGS if api.group_configs.allows(one, name, call.context)]
    on_group = [Action.DELETE if one is Action.ADMIN else one for one in actions]
    return set(map(_operation, on_group + on_configs))
