"""Applies the paths of an update mask that name a declared queue's settings."""

from __future__ import annotations

from google.protobuf.field_mask_pb2 import FieldMask

from node.base.rpc.errors import bad_request
from node.base.rpc.field_masks import merged
from node.store.metadata.topics import queue_settings
from node.store.metadata.topics.subscription_settings import bad_config
from quorumq.v1.admin_pb2 import SubscriptionConfig

PREFIX = "declared."
# The rights that a route needs depend on both of its parts, so a request must give both.
ROUTE_PATHS = (f"{PREFIX}dead_letter_exchange", f"{PREFIX}dead_letter_routing_key")
# Each is listed with the field of SubscriptionConfig that follows from it, if there is one.
_ALTERABLE = {
    "durable": None,
    "message_ttl_ms": None,
    "idle_expiry_ms": None,
    "length_max": None,
    "length_bytes_max": None,
    "overflow": None,
    "dead_letter_exchange": None,
    "dead_letter_routing_key": None,
    "dead_letter_strategy": None,
    "ack_timeout_ms": None,
    "delivery_limit": "failed_attempts_max",
    "single_active_consumer": "single_active_consumer",
    "selector": "selector",
}


def with_declared_changes(
    old: SubscriptionConfig, asked: SubscriptionConfig, mask: FieldMask, *, partitions: int
) -> SubscriptionConfig:
    """Works like `merged`, and also accepts paths such as `declared.length_max`.

    Raises RequestRefused BAD_CONFIG or BAD_REQUEST.
    """
    names = [path.removeprefix(PREFIX) for path in mask.paths if path.startswith(PREFIX)]
    if not names:
        return merged(old, asked, mask)
    _check_paths(old, names, mask)
    declared = merged(old.declared, asked.declared, FieldMask(paths=names))
    queue_settings.check_config(declared)
    if partitions > 1:
        queue_settings.check_partitionable(declared, "config.idle_expiry_ms")
    implied = queue_settings.subscription_config_of(declared, old.policy)
    implied_paths = ["declared", *filter(None, (_ALTERABLE[name] for name in names))]
    new = merged(old, implied, FieldMask(paths=implied_paths))
    other_paths = [path for path in mask.paths if not path.startswith(PREFIX)]
    return merged(new, asked, FieldMask(paths=other_paths)) if other_paths else new


def without_declared_paths(mask: FieldMask) -> FieldMask | None:
    """Returns the rest of a mask, or None if it has only such paths."""
    paths = [path for path in mask.paths if not path.startswith(PREFIX)]
    return None if mask.paths and not paths else FieldMask(paths=paths)


def _check_paths(old: SubscriptionConfig, names: list[str], mask: FieldMask) -> None:
    if not old.HasField("declared") or old.declared.stream:
        raise bad_request("update_mask", "only a declared queue that is no stream has these paths")
    for name in names:
        if name not in _ALTERABLE:
            raise bad_config(f"config.{PREFIX}{name[:100]}", "cannot be changed")
    exchange, key = ROUTE_PATHS
    if (exchange in mask.paths) != (key in mask.paths):
        raise bad_request("update_mask", f"must have both {exchange} and {key}, or neither")
