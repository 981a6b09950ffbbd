"""Negotiates a connection, and passes the credentials of connection.start-ok to the login."""

from __future__ import annotations

from collections.abc import Mapping

from node.api.admin.connections.calls import client_text
from node.api.auth.credentials import Credentials, Password
from node.api.auth.options import AuthMode
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import methods as m
from node.protocols.amqp.errors import AmqpError, ReplyCode, access_refused, not_allowed
from node.protocols.amqp.options import CHANNELS_MAX, FRAME_BYTES_MAX, FRAME_BYTES_MIN, HEARTBEAT_S
from node.protocols.amqp.tables import MalformedTable, decode_table
from node.protocols.connection.login import (
    Login,
    bearer_credentials,
    credentials_of,
    plain_credentials,
)
from node.protocols.connection.server import ServerParts

PRODUCT = "quorumq"
# Clients compare the server's version with RabbitMQ's. This release is the parity tests' reference.
RABBITMQ_VERSION = "4.2.5"
CAPABILITIES = (
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
)
TUNE = m.ConnectionTune(channel_max=CHANNELS_MAX, frame_max=FRAME_BYTES_MAX, heartbeat=HEARTBEAT_S)

# Client libraries send this when the application has given no credentials.
GUEST = Password("guest", "guest")
_LOGIN_VALUES_MAX = 100


def node_name(node_id: int) -> str:
    """Returns a name in Erlang's form, which some tools split at the `@`."""
    return f"quorumq@node{node_id}"


def start_method(node: ServerParts, mechanisms: list[str]) -> m.ConnectionStart:
    properties = {
        "product": node.config.amqp_product_name,
        "version": RABBITMQ_VERSION,
        "product_version": node.version,
        "information": f"{PRODUCT} {node.version}, compatible with RabbitMQ {RABBITMQ_VERSION}",
        "platform": "Python",
        "cluster_name": node.cluster_id(),
        "capabilities": dict.fromkeys(CAPABILITIES, True),
    }
    return m.ConnectionStart(
        version_minor=9,
        server_properties=properties,
        mechanisms=" ".join(mechanisms).encode(),
        locales=b"en_US",
    )


def capabilities_of(method: m.ConnectionStartOk) -> frozenset[str]:
    announced = method.client_properties.get("capabilities")
    if not isinstance(announced, Mapping):
        return frozenset()
    return frozenset(name for name in CAPABILITIES if announced.get(name) is True)


def client_of(method: m.ConnectionStartOk) -> tuple[str, str]:
    """Returns the name that the application has given its connection, and its library."""

    def text(name: str) -> str:
        value = method.client_properties.get(name)
        value = value.decode(errors="replace") if isinstance(value, bytes) else value
        return client_text(value) if isinstance(value, str) else ""

    return text("connection_name"), f"{text('product')} {text('version')}".strip()


def check_tuning(method: m.ConnectionTuneOk) -> None:
    """Raises AmqpError unless the client's limits are within the server's. 0 means no limit."""
    for name, value, least, most in (
        ("frame_max", method.frame_max, FRAME_BYTES_MIN, FRAME_BYTES_MAX),
        ("channel_max", method.channel_max, 1, CHANNELS_MAX),
    ):
        negotiated = f"negotiated {name} = {value or '0 (no limit)'}"
        if not 0 < value <= most:
            raise not_allowed(f"{negotiated} is higher than the maximum allowed value ({most})")
        if value < least:
            raise not_allowed(f"{negotiated} is lower than the minimum allowed value ({least})")


def mechanisms(login: Login) -> list[str]:
    offered = ["PLAIN", "AMQPLAIN"]
    if login.has_certificate:
        offered.append("EXTERNAL")
    if login.auth_mode is not AuthMode.REQUIRED:
        offered.append("ANONYMOUS")
    return [*offered, "OAUTHBEARER"]


async def log_in(login: Login, mechanism: str, response: bytes) -> None:
    """Raises AmqpError."""
    if mechanism not in mechanisms(login):
        text = f"unknown authentication mechanism '{mechanism}'"
        raise AmqpError(ReplyCode.COMMAND_INVALID, text)
    try:
        credentials = _credentials(mechanism, response)
        is_guest = credentials == GUEST and login.auth_mode is AuthMode.PERMISSIVE
        await login.complete(None if is_guest else credentials)
    except RequestRefused as refused:
        raise _login_error(mechanism, refused) from None
    if is_guest:
        login.user = GUEST.user  # The user_id property of a message must match this name.


def _credentials(mechanism: str, response: bytes) -> Credentials | None:
    if mechanism == "PLAIN":
        return plain_credentials(response)
    if mechanism == "OAUTHBEARER":
        return bearer_credentials(response)
    if mechanism != "AMQPLAIN":
        return None
    try:
        fields = decode_table(response, _LOGIN_VALUES_MAX)
    except MalformedTable:
        fields = {}
    user = fields.get("LOGIN")
    password = fields.get("PASSWORD")
    if not (isinstance(user, str) and isinstance(password, str)):
        raise RequestRefused("UNAUTHENTICATED", "the AMQPLAIN message is malformed")
    return credentials_of(user, password)


def _login_error(mechanism: str, refused: RequestRefused) -> AmqpError:
    error = refused.error
    if error.limit.name == "connections_max":
        return not_allowed(f"connection refused: {error.message}")
    # Clients give up after ACCESS_REFUSED, but try again after a forced close.
    if error.retriable:
        return AmqpError(ReplyCode.CONNECTION_FORCED, error.message)
    text = f"Login was refused using authentication mechanism {mechanism}: {error.message}"
    return access_refused(text)
