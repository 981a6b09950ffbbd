"""Takes a client from CONNECT through its login to a session, and ends that session."""

from __future__ import annotations

from node.api.admin.connections.calls import client_text
from node.api.mqtt.model import ConnectRequest
from node.protocols.mqtt import handshake
from node.protocols.mqtt.encoder import Encoder
from node.protocols.mqtt.fields import Properties, Property
from node.protocols.mqtt.packets import V5, V31, Auth, Connect, Disconnect, Packet
from node.protocols.mqtt.reasons import MqttError, Reason, protocol_error
from node.protocols.mqtt.session import Blocking, Host, Session


class Conversation:
    """Handles CONNECT, AUTH and DISCONNECT, and passes all other packets to the session."""

    def __init__(self, connection: Host, packet: Connect, level: int) -> None:
        is_v5 = level == V5
        self.encoder = Encoder(is_v5, packet.properties)
        limit_ms = connection.server.node.config.mqtt_keep_alive_ms_max
        self.keep_alive_s = handshake.keep_alive_s_of(packet, is_v5, limit_ms)
        self.session: Session | None = None
        self._connection = connection
        self._level = level
        self._method: str | None = packet.properties.get(Property.AUTHENTICATION_METHOD)
        self._exchange: handshake.SaslExchange | None = None
        self._pending: tuple[Connect, ConnectRequest] | None = None  # CONNECT, until SASL ends
        self._name = handshake.UserName("")
        self._expiry_s: int | None = None  # the session expiry that DISCONNECT has stated

    def execute(self, packet: Packet, size: int) -> Blocking | None:
        """Raises MqttError or RequestRefused, either of which ends the connection."""
        if isinstance(packet, Connect):
            return self._connect(packet)
        if isinstance(packet, Auth):
            return self._authenticate(packet)
        if isinstance(packet, Disconnect):
            self._disconnect(packet)
            return None
        if self.session is None:
            raise protocol_error("the authentication is not complete")
        return self.session.execute(packet, size)

    def farewell(self, error: MqttError) -> bytes:
        """Returns the packet that tells the client why its connection ends."""
        return self.encoder.disconnect(error) if self.session else self.encoder.refusal(error)

    async def close(self) -> None:
        if self._exchange is not None:
            self._exchange.login.end()
        if self.session is not None:
            await self.session.client.close(expiry_s=self._expiry_s)

    async def _connect(self, packet: Connect) -> None:
        connection = self._connection
        request = handshake.request_of(packet, self._level, connection.server.node.random_bytes)
        self._name = await handshake.user_name_in(packet, connection.server.node, connection.login)
        connection.login.mqtt_client_id = packet.client_id
        connection.login.mqtt_vhost = self._name.vhost
        if self._method is None:
            await handshake.log_in(connection.login, packet, self._name.user)
            await self._open(packet, request, {})
        else:
            self._exchange = handshake.SaslExchange(connection.login, self._method)
            self._pending = packet, request
            await self._authenticate(packet)

    async def _authenticate(self, packet: Connect | Auth) -> None:
        """Takes one SASL step. The last opens the session, or renews the login of an open one."""
        connection = self._connection
        method = self._method
        if method is None:
            raise protocol_error("CONNECT named no authentication method")
        exchange = self._exchange or handshake.SaslExchange(connection.new_login(), method)
        self._exchange = exchange
        exchange.login.mqtt_client_id = connection.login.mqtt_client_id
        exchange.login.mqtt_vhost = connection.login.mqtt_vhost
        data = await exchange.step(packet)
        if not exchange.login.is_complete:
            connection.send(self.encoder.auth(Reason.CONTINUE_AUTHENTICATION, method, data))
        elif self._pending is not None:
            pending = self._pending
            self._pending = None
            self._exchange = None
            auth_properties = {
                Property.AUTHENTICATION_METHOD: method,
                Property.AUTHENTICATION_DATA: data,
            }
            await self._open(
                *pending, {key: value for key, value in auth_properties.items() if value}
            )
        elif exchange.login.context.principal.name != connection.account:
            raise MqttError(Reason.NOT_AUTHORIZED, "the new credentials belong to another user")
        else:
            assert self.session is not None
            exchange.login.context.namespace = connection.login.context.namespace
            connection.login.end()
            connection.login = exchange.login
            self._exchange = None
            self.session.client.renew(exchange.login.new_context())
            connection.send(self.encoder.auth(Reason.SUCCESS, method, data))

    async def _open(
        self, packet: Connect, request: ConnectRequest, auth_properties: Properties
    ) -> None:
        """Opens the session of a client that has logged in, and sends CONNACK."""
        connection = self._connection
        connection.activity.name = client_text(request.client_id)
        await handshake.enter_virtual_host(self._name, connection.server.node, connection.login)
        connection.on_logged_in()
        bytes_max = connection.server.node.config.mqtt_packet_bytes_max
        granted = handshake.granted_properties(packet, request, self.keep_alive_s, bytes_max)
        # A client that cannot be answered must not take over or clean a session.
        granted = self.encoder.fit_connack(granted | auth_properties)
        context = connection.login.new_context()
        client = await connection.server.node.api.mqtt.connect(request, connection, context)
        self.session = Session(connection, client, self.encoder)
        is_present = client.is_present and self._level != V31  # MQTT 3.1 reserves this flag.
        connection.on_connected(self.encoder.connack(is_present, granted))

    def _disconnect(self, packet: Disconnect) -> None:
        expiry_s = packet.properties.get(Property.SESSION_EXPIRY)
        if expiry_s and self.session is not None and not self.session.client.expiry_s:
            raise protocol_error("a session that ends with its connection cannot be extended")
        if packet.reason == Reason.SUCCESS and self.session is not None:
            self.session.client.withdraw_will()
        self._expiry_s = expiry_s
        self._connection.end_input()
