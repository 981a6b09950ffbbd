"""Takes a connection from its first header through SASL, and builds the answer to its open."""

from __future__ import annotations

from collections.abc import Awaitable

from node.api.admin.connections.calls import client_text
from node.api.context import RequestContext
from node.protocols import virtual_hosts
from node.protocols.amqp import handshake
from node.protocols.amqp.errors import AmqpError, ReplyCode
from node.protocols.amqp.options import CHANNELS_MAX, FRAME_BYTES_MAX, HEARTBEAT_S
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.composites import Composite
from node.protocols.amqp10.errors import Amqp10Error, Condition
from node.protocols.amqp10.frames import (
    AMQP_HEADER,
    FRAME_BYTES_MIN,
    SASL_FRAME,
    SASL_HEADER,
    FrameInput,
    frame,
    framing_error,
)
from node.protocols.connection.login import Login
from node.protocols.connection.output import Output
from node.protocols.connection.server import ServerParts

IDLE_TIMEOUT_MS_MIN = 100
_VHOST_PREFIX = "vhost:"
_SASL_OK = 0
_SASL_REFUSED = 1
_SASL_TRY_LATER = 4


class Negotiation:
    """Exchanges the protocol headers and logs in. Later input must wait for a returned result."""

    def __init__(self, login: Login, frames: FrameInput, output: Output) -> None:
        self.is_complete = False  # The headers of AMQP itself have been exchanged.
        self._login = login
        self._frames = frames
        self._output = output
        self._challenged = ""  # the mechanism whose response is awaited

    def take_header(self, header: bytes) -> Awaitable[None] | None:
        login = self._login
        if header == AMQP_HEADER and login.is_trusted:
            self._output.send(AMQP_HEADER)
            self.is_complete = True
            return None if login.is_complete else login.complete(None)
        expected = AMQP_HEADER if login.is_complete else SASL_HEADER
        self._output.send(expected)
        if header != expected:
            raise framing_error(f"it has sent the header {header!r} instead of {expected!r}")
        offered = tuple(one for one in handshake.mechanisms(login) if one != "AMQPLAIN")
        self._send(p.SaslMechanisms(sasl_server_mechanisms=offered))
        return None

    def take_sasl(self, body: Composite) -> Awaitable[None] | None:
        if isinstance(body, p.SaslResponse) and self._challenged:
            return self._log_in(self._challenged, body.response)
        if not isinstance(body, p.SaslInit) or self._challenged:
            raise framing_error(f"{body.NAME} is not expected during the login")
        if body.initial_response is None and body.mechanism in ("PLAIN", "OAUTHBEARER"):
            self._challenged = body.mechanism
            self._send(p.SaslChallenge(challenge=b""))
            return None
        return self._log_in(body.mechanism, body.initial_response or b"")

    async def _log_in(self, mechanism: str, response: bytes) -> None:
        try:
            await handshake.log_in(self._login, mechanism, response)
        except AmqpError as error:
            is_final = error.code in (ReplyCode.ACCESS_REFUSED, ReplyCode.COMMAND_INVALID)
            self._send(p.SaslOutcome(code=_SASL_REFUSED if is_final else _SASL_TRY_LATER))
            raise
        self._frames.expects_header = True
        self._send(p.SaslOutcome(code=_SASL_OK))

    def _send(self, body: Composite) -> None:
        self._output.send(frame(0, body.encode(), SASL_FRAME))


def answer_to(wanted: p.Open, node: ServerParts) -> p.Open:
    """Raises Amqp10Error if the node cannot keep to the client's limits."""
    if wanted.max_frame_size < FRAME_BYTES_MIN:
        raise framing_error(f"max-frame-size must be at least {FRAME_BYTES_MIN}")
    if 0 < (wanted.idle_time_out or 0) < IDLE_TIMEOUT_MS_MIN:
        text = f"idle-time-out must be at least {IDLE_TIMEOUT_MS_MIN} ms"
        raise Amqp10Error(Condition.NOT_ALLOWED, text)
    return p.Open(
        container_id=container_id(node),
        max_frame_size=min(wanted.max_frame_size, FRAME_BYTES_MAX),
        channel_max=min(wanted.channel_max, CHANNELS_MAX),
        idle_time_out=1000 * HEARTBEAT_S,  # As the specification advises, twice this is enforced.
        properties={
            "product": node.config.amqp_product_name,
            "version": handshake.RABBITMQ_VERSION,
            "product_version": node.version,
            "platform": "Python",
            "cluster_name": node.cluster_id(),
            "node": container_id(node),
        },
    )


def refusing_answer(node: ServerParts) -> p.Open:
    """Returns the open that has to precede a close. Its property makes clients await that."""
    properties = {"amqp:connection-establishment-failed": True}
    return p.Open(container_id=container_id(node), properties=properties)


def container_id(node: ServerParts) -> str:
    return handshake.node_name(node.api.admin.topology.node_of(node.config.node_id))


async def namespace_for(wanted: p.Open, node: ServerParts, context: RequestContext) -> str:
    """Most clients send the host that they have connected to, which selects no virtual host."""
    hostname = wanted.hostname or ""
    vhost = hostname.removeprefix(_VHOST_PREFIX) if hostname.startswith(_VHOST_PREFIX) else "/"
    if not await virtual_hosts.may_open(node, vhost, context):
        raise Amqp10Error(Condition.NOT_FOUND, f"vhost {vhost} not found")
    return namespace_of(vhost)


def client_of(wanted: p.Open) -> tuple[str, str]:
    """Returns the name that the application has given its connection, and its library."""

    def text(name: str) -> str:
        value = wanted.properties.get(name)
        return client_text(value) if isinstance(value, str) else ""

    name = text("connection_name") or client_text(wanted.container_id)
    return name, f"{text('product')} {text('version')}".strip()
