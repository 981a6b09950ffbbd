"""Interprets CONNECT, logs a client in, and opens the virtual host of a name like `shop:ada`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from node.api.auth.credentials import Credentials
from node.api.auth.permissions import PROVIDER_METHODS
from node.api.mqtt.model import CLIENT_ID_BYTES_MAX, NEVER_EXPIRES, ConnectRequest, Will
from node.base.rpc.errors import RequestRefused
from node.protocols import virtual_hosts
from node.protocols.connection.login import SASL_MECHANISMS, TOKEN_USER, Login, credentials_of
from node.protocols.connection.server import ServerParts
from node.protocols.mqtt.encoder import TOPIC_ALIASES_MAX
from node.protocols.mqtt.fields import Properties, Property
from node.protocols.mqtt.messages import message_in, ttl_ms_of
from node.protocols.mqtt.packets import V5, V31, Auth, Connect
from node.protocols.mqtt.reasons import MqttError, Reason, protocol_error

RECEIVE_MAX = 1_024  # A client may have this many unacknowledged messages.


def request_of(packet: Connect, level: int, random_bytes: Callable[[int], bytes]) -> ConnectRequest:
    """Assigns a client id if there is none. Raises MqttError."""
    properties = packet.properties
    client_id = packet.client_id
    is_v5 = level == V5
    if level == V31 and not client_id:
        raise MqttError(Reason.CLIENT_IDENTIFIER_NOT_VALID, "MQTT 3.1 needs a client id")
    if not (client_id or is_v5 or packet.clean_start):
        text = "a persistent session needs a client id"
        raise MqttError(Reason.CLIENT_IDENTIFIER_NOT_VALID, text)
    if len(client_id.encode()) > CLIENT_ID_BYTES_MAX:
        text = f"a client id can have at most {CLIENT_ID_BYTES_MAX} bytes"
        raise MqttError(Reason.CLIENT_IDENTIFIER_NOT_VALID, text)
    client_id = client_id or f"auto{random_bytes(9).hex()}"
    will = None
    if (will_packet := packet.will) is not None:
        message = message_in(will_packet, will_packet.topic, client_id, 0)
        will = Will(
            message, will_packet.properties.get(Property.WILL_DELAY, 0), ttl_ms_of(will_packet)
        )
    default_expiry_s = 0 if is_v5 or packet.clean_start else NEVER_EXPIRES
    return ConnectRequest(
        client_id,
        packet.clean_start,
        properties.get(Property.SESSION_EXPIRY, default_expiry_s),
        properties.get(Property.RECEIVE_MAXIMUM, 65_535),
        will,
        is_id_secret=not (packet.client_id or is_v5),
    )


def keep_alive_s_of(packet: Connect, is_v5: bool, limit_ms: int) -> int:
    """Returns the keep-alive interval. Only an MQTT 5.0 client can be told to respect the limit."""
    if not (is_v5 and limit_ms):
        return packet.keep_alive_s
    return min(packet.keep_alive_s or 65_535, max(limit_ms // 1000, 1))


def granted_properties(
    packet: Connect, request: ConnectRequest, keep_alive_s: int, packet_bytes_max: int
) -> Properties:
    """Returns the properties of CONNACK. The features that they omit are all available."""
    return {
        Property.RECEIVE_MAXIMUM: RECEIVE_MAX,
        Property.MAXIMUM_PACKET_SIZE: packet_bytes_max,
        Property.TOPIC_ALIAS_MAXIMUM: TOPIC_ALIASES_MAX,
        Property.ASSIGNED_CLIENT_ID: None if packet.client_id else request.client_id,
        Property.SERVER_KEEP_ALIVE: None if keep_alive_s == packet.keep_alive_s else keep_alive_s,
    }


class UserName(NamedTuple):
    user: str
    vhost: str = "/"
    unknown_vhost: str = ""  # If what precedes the colon is unknown, `user` still includes it.


async def user_name_in(packet: Connect, node: ServerParts, login: Login) -> UserName:
    """Splits the name at its last colon, as RabbitMQ does."""
    whole = packet.user or ""
    if whole.endswith(f":{TOKEN_USER}"):
        vhost = whole.removesuffix(f":{TOKEN_USER}")
        user = TOKEN_USER
    else:
        vhost, _, user = whole.rpartition(":")
    if vhost and await virtual_hosts.is_known(node, vhost, login.new_context()):
        return UserName(user, vhost)
    return UserName(whole, unknown_vhost=vhost)


async def enter_virtual_host(name: UserName, node: ServerParts, login: Login) -> None:
    """Raises MqttError or RequestRefused."""
    vhost = name.vhost
    # A provider has confirmed that the colon is part of the account's name. With a token, a
    # certificate or no authentication, nothing has checked the name.
    is_confirmed = login.context.principal.method in PROVIDER_METHODS
    if name.unknown_vhost and not is_confirmed:
        is_granted = await virtual_hosts.is_known(
            node, name.unknown_vhost, login.new_context(), may_be_new=False
        )
        if is_granted or virtual_hosts.any_defined(node):
            vhost = name.unknown_vhost
    try:
        await virtual_hosts.enter(node, vhost, login)
    except virtual_hosts.UnknownVirtualHost as error:
        raise MqttError(Reason.BAD_USER_NAME_OR_PASSWORD, str(error)) from None


async def log_in(login: Login, packet: Connect, user: str) -> None:
    """Uses the user name and password, or else the certificate. Raises MqttError."""
    credentials: Credentials | None = None
    # Many devices send a user name without a password beside their certificate.
    if packet.password or (user and not login.has_certificate):
        password = (packet.password or b"").decode(errors="replace")
        credentials = credentials_of(user, password)
    try:
        await login.complete(credentials)
    except RequestRefused as refused:
        if refused.reason == "UNAUTHENTICATED" and credentials is not None:
            raise MqttError(Reason.BAD_USER_NAME_OR_PASSWORD, refused.error.message) from None
        raise


class SaslExchange:
    """Runs one enhanced authentication, whose method is the name of a SASL mechanism."""

    def __init__(self, login: Login, method: str) -> None:
        if method not in SASL_MECHANISMS:
            text = f"the supported authentication methods are {', '.join(SASL_MECHANISMS)}"
            raise MqttError(Reason.BAD_AUTHENTICATION_METHOD, text)
        self.login = login
        self.method = method
        self._has_begun = False

    async def step(self, packet: Connect | Auth) -> bytes:
        """Returns the data for the client. The last step completes `login`."""
        if packet.properties.get(Property.AUTHENTICATION_METHOD) != self.method:
            raise protocol_error("the authentication method differs from that of CONNECT")
        is_first = not self._has_begun
        self._has_begun = True
        expected = Reason.REAUTHENTICATE if is_first else Reason.CONTINUE_AUTHENTICATION
        if isinstance(packet, Auth) and packet.reason != expected:
            raise protocol_error(f"AUTH has the reason 0x{packet.reason:02X}, not 0x{expected:02X}")
        data: bytes = packet.properties.get(Property.AUTHENTICATION_DATA, b"")
        if is_first and not data:  # SASL lets a client wait for an empty challenge.
            return b""
        return await self.login.step(self.method, data)
