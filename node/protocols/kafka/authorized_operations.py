"""Lists the ACL operations that a caller may perform on a topic or on the cluster."""

from __future__ import annotations

from node.api.admin.security import SecurityApi
from node.api.auth.permissions import Action, Permission
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.admin.acl_bindings import Operation
from node.protocols.kafka.call import KafkaCall

_OF_TOPIC = {
    Action.DESCRIBE: (Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS),
    Action.CONSUME: (Operation.READ,),
    Action.PRODUCE: (Operation.WRITE,),
    Action.CREATE: (Operation.CREATE,),
    Action.DELETE: (Operation.DELETE,),
    Action.ALTER: (Operation.ALTER,),
    Action.ALTER_CONFIGS: (Operation.ALTER_CONFIGS,),
}
_OF_CLUSTER = {
    # Idempotent writes need no right of their own.
    Action.DESCRIBE: (Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS, Operation.IDEMPOTENT_WRITE),
    Action.CREATE: (Operation.CREATE,),
    Action.ADMIN: (Operation.ALTER, Operation.ALTER_CONFIGS, Operation.CLUSTER_ACTION),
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
