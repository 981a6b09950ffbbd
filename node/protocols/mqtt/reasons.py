"""Defines the reason codes of MQTT 5.0, and translates the broker's refusals to them."""

from __future__ import annotations

from enum import IntEnum

from node.base.rpc.errors import refused_of


class Reason(IntEnum):
    SUCCESS = 0x00
    NO_SUBSCRIPTION_EXISTED = 0x11
    CONTINUE_AUTHENTICATION = 0x18
    REAUTHENTICATE = 0x19
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    IMPLEMENTATION_SPECIFIC_ERROR = 0x83
    UNSUPPORTED_PROTOCOL_VERSION = 0x84
    CLIENT_IDENTIFIER_NOT_VALID = 0x85
    BAD_USER_NAME_OR_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    SERVER_BUSY = 0x89
    SERVER_SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    TOPIC_FILTER_INVALID = 0x8F
    TOPIC_NAME_INVALID = 0x90
    PACKET_IDENTIFIER_NOT_FOUND = 0x92
    RECEIVE_MAXIMUM_EXCEEDED = 0x93
    TOPIC_ALIAS_INVALID = 0x94
    PACKET_TOO_LARGE = 0x95
    QUOTA_EXCEEDED = 0x97
    ADMINISTRATIVE_ACTION = 0x98
    MAXIMUM_CONNECT_TIME = 0xA0


_OF_REFUSALS = {
    "UNAUTHENTICATED": Reason.NOT_AUTHORIZED,
    "PERMISSION_DENIED": Reason.NOT_AUTHORIZED,
    "QUOTA": Reason.QUOTA_EXCEEDED,
    "RECORD_TOO_LARGE": Reason.QUOTA_EXCEEDED,
    "BATCH_TOO_LARGE": Reason.QUOTA_EXCEEDED,
    "NODE_DRAINING": Reason.SERVER_SHUTTING_DOWN,
    "SESSION_REPLACED": Reason.SESSION_TAKEN_OVER,
    "SUBSCRIPTION_NOT_FOUND": Reason.ADMINISTRATIVE_ACTION,  # A session or a share was deleted.
    **dict.fromkeys(
        ("ALREADY_EXISTS", "BAD_NAME", "FEATURE_NOT_ENABLED", "MALFORMED_BATCH", "READ_ONLY"),
        Reason.IMPLEMENTATION_SPECIFIC_ERROR,
    ),
}
_BY_CONTENT = ("RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH")
# PUBACK, PUBREC or SUBACK can report these, and the connection continues.
_ANSWERABLE = (
    Reason.IMPLEMENTATION_SPECIFIC_ERROR,
    Reason.NOT_AUTHORIZED,
    Reason.QUOTA_EXCEEDED,
    Reason.TOPIC_NAME_INVALID,
    Reason.TOPIC_FILTER_INVALID,
)


class MqttError(Exception):
    """Rejects a packet. Unless it `is_answerable`, it ends the connection."""

    def __init__(self, reason: Reason, text: str, *, is_by_content: bool = False) -> None:
        super().__init__(text)
        self.reason = reason
        self.is_by_content = is_by_content  # Only this message is at fault, and a repeat fails too.

    @property
    def is_answerable(self) -> bool:
        """Returns whether the refusal is final. A client never repeats what has been answered."""
        return self.reason in _ANSWERABLE


def malformed(text: str) -> MqttError:
    return MqttError(Reason.MALFORMED_PACKET, text)


def protocol_error(text: str) -> MqttError:
    return MqttError(Reason.PROTOCOL_ERROR, text)


def error_of(failure: BaseException) -> MqttError:
    """Converts any failure. A temporary one ends the connection, so that the client resends."""
    if isinstance(failure, MqttError):
        return failure
    refused = refused_of(failure)
    reason = _OF_REFUSALS.get(refused.reason, Reason.SERVER_BUSY)
    if reason in _ANSWERABLE and refused.is_temporary:
        reason = Reason.SERVER_BUSY
    return MqttError(reason, refused.error.message, is_by_content=refused.reason in _BY_CONTENT)
