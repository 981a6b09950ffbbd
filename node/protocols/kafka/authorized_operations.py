"""Lists the ACL operations that a caller may perform on a topic, a group or the cluster."""

from __future__ import annotations

from node.api.admin.security import SecurityApi
from node.api.auth.permissions import Action, Permission
from node.api.broker import BrokerApi
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.admin.acl_bindings import Operation
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.group_errors import FAILURES

_OF_TOPIC = {
    Action.DESCRIBE: (Operation.DESCRIBE,),
    Action.DESCRIBE_CONFIGS: (Operation.DESCRIBE_CONFIGS,),
    Action.CONSUME: (Operation.READ,),
    Action.PRODUCE: (Operation.WRITE,),
    Action.CREATE: (Operation.CREATE,),
    Action.DELETE: (Operation.DELETE,),
    Action.ALTER: (Operation.ALTER,),
    Action.ALTER_CONFIGS: (Operation.ALTER_CONFIGS,),
}
_OF_CLUSTER = {
    # Idempotent writes need no right of their own.
    Action.DESCRIBE: (Operation.DESCRIBE, Operation.IDEMPOTENT_WRITE),
    Action.DESCRIBE_CONFIGS: (Operation.DESCRIBE_CONFIGS,),
    Action.CREATE: (Operation.CREATE,),
    Action.ALTER: (Operation.ALTER,),
    Action.ALTER_CONFIGS: (Operation.ALTER_CONFIGS,),
    Action.CLUSTER_ACTION: (Operation.CLUSTER_ACTION,),
}
_OF_GROUP = {
    Action.CONSUME: Operation.READ,
    Action.ADMIN: Operation.DELETE,
    Action.DESCRIBE: Operation.DESCRIBE,
}
_OF_GROUP_CONFIGS = {
    Action.DESCRIBE_CONFIGS: Operation.DESCRIBE_CONFIGS,
    Action.ALTER_CONFIGS: Operation.ALTER_CONFIGS,
}


async def allowed_operations(security: SecurityApi, call: KafkaCall, topic: str | None) -> set[int]:
    """`topic` is a full name, or None for the cluster."""
    operations = _OF_CLUSTER if topic is None else _OF_TOPIC
    asked = [Permission(action, topic) for action in operations]
    try:
        held = await security.held_permissions(asked, call.context)
    except RequestRefused:
        return set()
    return {int(operation) for one in held for operation in operations[one.action]}


async def group_operations(api: BrokerApi, call: KafkaCall, name: str) -> set[int]:
    try:
        actions = await api.groups.allowed_actions(name, call.context)
    except FAILURES:
        return set()
    return {_OF_GROUP[action] for action in actions} | {
        operation
        for action, operation in _OF_GROUP_CONFIGS.items()
        if api.group_configs.allows(action, name, call.context)
    }
