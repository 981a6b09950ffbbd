"""Converts a queue's typed settings back to the arguments and policies that RabbitMQ would show."""

from __future__ import annotations

from typing import Any

from node.protocols.amqp.arguments import ARGUMENT_OF_FIELD
from quorumq.v1 import queues_pb2 as pb


def queue_type(config: pb.QueueConfig) -> str:
    return "quorum" if config.shows_delivery_count else "classic"


def declared_arguments(config: pb.QueueConfig) -> dict[str, Any]:
    """Returns arguments for which `queue_config` gives these settings."""
    return {"x-queue-type": queue_type(config), **_arguments(config)}


def policy_definition(policy: pb.QueueConfig) -> dict[str, Any]:
    return {name.removeprefix("x-"): value for name, value in _arguments(policy).items()}


def _arguments(config: pb.QueueConfig) -> dict[str, Any]:
    values = {field.name: value for field, value in config.ListFields()}
    if "overflow" in values:
        name = pb.QueueOverflow.Name(config.overflow).removeprefix("QUEUE_OVERFLOW_")
        values["overflow"] = name.lower().replace("_", "-")
    return {name: values[field] for field, name in ARGUMENT_OF_FIELD.items() if field in values}
