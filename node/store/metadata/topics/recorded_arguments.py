"""Maintains `arguments_json`, the verbatim AMQP arguments with which a queue was declared.

Tools such as Terraform replace a queue whose arguments do not read back as they were declared. The
arguments that a queue is created with never change. A queue that was created without any, as by an
earlier release, takes those of a later, equivalent declaration.
"""

from __future__ import annotations

import json
from copy import deepcopy

from node.store.metadata.topics.subscription_settings import bad_config
from quorumq.v1.queues_pb2 import QueueConfig

ARGUMENTS_BYTES_MAX = 4_096
# Earlier releases accepted these arguments without storing a setting, so a later declaration may
# add the setting. That is safe, because neither deletes data.
_ADDED_SETTINGS = ("dead_letter_strategy", "ack_timeout_ms")


def check_arguments(text: str, bytes_max: int = ARGUMENTS_BYTES_MAX) -> None:
    """Raises RequestRefused BAD_CONFIG unless the text is a JSON object that fits."""
    field = "config.arguments_json"
    if len(text.encode()) > bytes_max:
        raise bad_config(field, f"is longer than {bytes_max} bytes")
    try:
        is_object = isinstance(json.loads(text), dict)
    except ValueError, RecursionError:
        is_object = False
    if not is_object:
        raise bad_config(field, "must be a JSON object")


def has_original_arguments(config: QueueConfig) -> bool:
    return config.HasField("arguments_json") and not config.arguments_added_later


def with_recorded(current: QueueConfig, asked: QueueConfig, *, replaces: bool) -> QueueConfig:
    """Returns a queue's `current` settings after the equivalent declaration `asked`.

    Arguments that another declaration has added are overwritten only with `replaces`, or if a
    setting is added too, because applications may disagree about the arguments that are not
    compared.
    """
    if has_original_arguments(current) or not _describes(asked, current):
        return current
    result = deepcopy(current)
    for field, value in asked.ListFields():
        if field.name in _ADDED_SETTINGS:
            setattr(result, field.name, value)
    if current.HasField("arguments_json"):
        is_recorded = replaces or result != current
    else:  # `x-queue-type` is reported anyway, so it alone is not worth a change of the catalog.
        is_recorded = bool(json.loads(asked.arguments_json).keys() - {"x-queue-type"})
    if is_recorded:
        result.arguments_json = asked.arguments_json
        result.arguments_added_later = True
    return result


def _describes(asked: QueueConfig, current: QueueConfig) -> bool:
    """Returns whether `asked` has arguments that are true of the queue, even in the settings that
    an equivalent declaration need not match."""
    return (
        asked.HasField("arguments_json")
        and asked.shows_delivery_count == current.shows_delivery_count
        and all(getattr(current, name) in (0, getattr(asked, name)) for name in _ADDED_SETTINGS)
    )
