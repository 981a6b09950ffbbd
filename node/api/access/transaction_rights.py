"""Names the rights on transactional ids."""

from __future__ import annotations

from node.api.auth.permissions import Action, Permission
from node.api.context import DEFAULT_NAMESPACE


def transactional_id_right(action: Action, namespace: str, transactional_id: str) -> Permission:
    """ACL entries name an id of the default namespace as it is, and others as NAMESPACE/ID."""
    is_default = namespace == DEFAULT_NAMESPACE
    name = transactional_id if is_default else f"{namespace}/{transactional_id}"
    return Permission(action, transactional_id=name)
