"""Binds a queue that the server names to its creator, by a suffix of the name.

The suffix needs no replicated state. It therefore holds on every node, before the queue exists,
after its deletion, and after a restore.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache

from google.protobuf.message import DecodeError

from node.api.auth.permissions import AuthMethod, Principal
from node.v1.objects_pb2 import QueueDefinition

PREFIX = "amq.gen"

# A queue with this attribute is an ordinary one. Earlier releases stored generated names without
# any attribute, so it is the chosen names that are marked.
CHOSEN_ATTRIBUTE = "chosen name"
_SUFFIX_LENGTH = 24
# Without the suffix, the queue is of an anonymous client or an earlier release, and has no owner.
_OWNED = re.compile(rf"[^/]+/({re.escape(PREFIX)}-[\w-]{{22}})-([0-9a-f]{{{_SUFFIX_LENGTH}}})")


def owned_name(random_name: str, principal: Principal) -> str:
    """Takes `amq.gen-` with 22 random characters, and returns the name of the principal's queue."""
    if principal.method is AuthMethod.NONE:
        return random_name
    return f"{random_name}-{_suffix(random_name, principal.name)}"


def has_owner(resource: str) -> bool:
    """Returns whether NAMESPACE/NAME has the form of a generated name with an owner's suffix."""
    return PREFIX in resource and _OWNED.fullmatch(resource) is not None


@lru_cache(maxsize=1_024)
def is_chosen(definition: bytes) -> bool:
    """Returns whether a serialized QueueDefinition marks its name as chosen by a client."""
    try:
        return CHOSEN_ATTRIBUTE in QueueDefinition.FromString(definition).attributes
    except DecodeError:  # Only a restore can store an unchecked value.
        return True


def is_owner(principal: Principal, resource: str) -> bool:
    match = _OWNED.fullmatch(resource)
    return match is not None and match[2] == _suffix(match[1], principal.name)


@lru_cache(maxsize=4_096)
def _suffix(random_name: str, principal_name: str) -> str:
    digest = hashlib.sha256(f"{random_name} {principal_name}".encode())
    return digest.hexdigest()[:_SUFFIX_LENGTH]
