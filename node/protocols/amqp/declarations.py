"""Holds the checks and error texts that declarations of queues and exchanges share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from node.api.queues.named_queues import QueueLocked
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.arguments import (
    ALTERNATE_EXCHANGE,
    ARGUMENT_OF_FIELD,
    HASH_ARGUMENTS,
    InvalidArgument,
)
from node.protocols.amqp.errors import not_found, precondition_failed, queue_locked, resource

RESERVED_PREFIX = "amq."
REPLY_QUEUE = "amq.rabbitmq.reply-to"
_ARGUMENTS = {**ARGUMENT_OF_FIELD, **HASH_ARGUMENTS, "alternate_exchange": ALTERNATE_EXCHANGE}
_CONDITIONS = {"if_unused": "in use", "if_empty": "not empty"}
_MISSING = {"queue": "SUBSCRIPTION_NOT_FOUND", "exchange": "EXCHANGE_NOT_FOUND"}


def stripped(name: str) -> str:
    """Removes line breaks from a name, as RabbitMQ does."""
    return name.replace("\r", "").replace("\n", "")


def reserved_text(kind: str, name: str) -> str:
    return f"{kind} name '{name}' contains reserved prefix 'amq.*'"


@contextmanager
def rabbitmq_texts(kind: str, name: str, namespace: str) -> Iterator[None]:
    """Rewords the errors about one queue or exchange, because applications match these texts."""
    what = resource(kind, name, namespace)
    try:
        yield
    except InvalidArgument as error:
        raise precondition_failed(f"invalid arg '{error.name}' for {what}: {error.why}") from None
    except QueueLocked:
        raise queue_locked(name, namespace) from None
    except RequestRefused as refused:
        if refused.reason == _MISSING[kind]:
            raise not_found(kind, name, namespace) from None
        for violation in refused.error.field_violations[:1]:
            field = violation.field.removeprefix("config.")
            if refused.reason == "ALREADY_EXISTS":
                text = f"inequivalent arg '{_ARGUMENTS.get(field, field)}' for {what}"
                raise precondition_failed(f"{text}: {violation.description}") from None
            if field in _CONDITIONS:
                raise precondition_failed(f"{what} {_CONDITIONS[field]}") from None
        raise
