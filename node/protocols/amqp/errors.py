"""Defines the errors that close a channel or a connection, with RabbitMQ's codes and texts."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from node.base.rpc.errors import RequestRefused, refused_of
from node.protocols.amqp.vhosts import vhost_of

_TEXT_BYTES_MAX = 255


class ReplyCode(IntEnum):
    """Lists the reply codes of AMQP 0-9-1."""

    NO_ROUTE = 312
    CONNECTION_FORCED = 320
    ACCESS_REFUSED = 403
    NOT_FOUND = 404
    RESOURCE_LOCKED = 405
    PRECONDITION_FAILED = 406
    FRAME_ERROR = 501
    COMMAND_INVALID = 503
    CHANNEL_ERROR = 504
    UNEXPECTED_FRAME = 505
    RESOURCE_ERROR = 506
    NOT_ALLOWED = 530
    NOT_IMPLEMENTED = 540
    INTERNAL_ERROR = 541


class AmqpError(Exception):
    """Closes the channel or the whole connection, as the specification says for its code."""

    def __init__(self, code: ReplyCode, text: str) -> None:
        super().__init__(f"{code.name} - {text}")
        self.code = code
        self.text = text

    @property
    def closes_connection(self) -> bool:
        return self.code >= 500 or self.code in (320, 402)

    @property
    def reply_text(self) -> str:
        """Returns the message, shortened to fit into a short string."""
        data = str(self).encode(errors="replace")
        if len(data) > _TEXT_BYTES_MAX:
            data = data[: _TEXT_BYTES_MAX - 3] + b"..."
        return data.decode(errors="ignore")

    def close_fields(self, ids: tuple[int, int]) -> dict[str, Any]:
        """Returns the fields of channel.close or connection.close, given the failed method."""
        reply = {"reply_code": self.code, "reply_text": self.reply_text}
        return {**reply, "class_id": ids[0], "method_id": ids[1]}


def resource(kind: str, name: str, namespace: str) -> str:
    """Returns how RabbitMQ's texts name a queue or an exchange."""
    return f"{kind} '{name}' in vhost '{vhost_of(namespace)}'"


def not_found(kind: str, name: str, namespace: str) -> AmqpError:
    return AmqpError(ReplyCode.NOT_FOUND, f"no {resource(kind, name, namespace)}")


def queue_locked(name: str, namespace: str) -> AmqpError:
    """RabbitMQ's AMQP 1.0 client for Java retries only if it finds the first and last phrase."""
    return AmqpError(
        ReplyCode.RESOURCE_LOCKED,
        f"cannot obtain exclusive access to locked {resource('queue', name, namespace)}."
        " Another connection may own it, or"
        " the exclusive property value does not match that of the original declaration.",
    )


def precondition_failed(text: str) -> AmqpError:
    return AmqpError(ReplyCode.PRECONDITION_FAILED, text)


def access_refused(text: str) -> AmqpError:
    return AmqpError(ReplyCode.ACCESS_REFUSED, text)


def not_allowed(text: str) -> AmqpError:
    return AmqpError(ReplyCode.NOT_ALLOWED, text)


def not_implemented(text: str) -> AmqpError:
    return AmqpError(ReplyCode.NOT_IMPLEMENTED, text)


def not_for_streams(method: str, name: str, namespace: str) -> AmqpError:
    queue = resource("queue", name, namespace)
    return not_implemented(f"{method} not supported by stream queues {queue}")


def frame_error(text: str) -> AmqpError:
    return AmqpError(ReplyCode.FRAME_ERROR, text)


def error_of(failure: BaseException) -> AmqpError:
    """Converts any exception. One that indicates a bug is logged and becomes INTERNAL_ERROR."""
    if isinstance(failure, AmqpError):
        return failure
    refused = refused_of(failure)
    return AmqpError(_code_of(refused), refused.error.message)


def _code_of(refused: RequestRefused) -> ReplyCode:
    reason = refused.reason
    if reason == "PERMISSION_DENIED":
        return ReplyCode.ACCESS_REFUSED
    if reason in ("UNAUTHENTICATED", "NODE_DRAINING"):
        return ReplyCode.CONNECTION_FORCED
    if reason.endswith("_NOT_FOUND"):
        return ReplyCode.NOT_FOUND
    # Clients reconnect after a connection error, but treat a channel error as their own mistake.
    if reason in ("INTERNAL", "CORRUPT") or refused.is_temporary:
        return ReplyCode.INTERNAL_ERROR
    return ReplyCode.PRECONDITION_FAILED
