"""Consumes over AMQP 0-9-1 with the listener's codec, which leaves properties as they were sent."""

from __future__ import annotations

from typing import TypeVar

from node.api.mirrors.queue_sink import refuse_own_cluster
from node.api.mirrors.sources import SourceError
from node.protocols.amqp import methods as m
from node.protocols.amqp.content import PartialMessage
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.frames import (
    FRAME_HEAD,
    FRAME_OVERHEAD,
    HEARTBEAT,
    HEARTBEAT_FRAME,
    METHOD_FRAME,
    PROTOCOL_HEADER,
)
from node.protocols.amqp.method_codec import AmqpMethod, decode_method, method_frame, method_ids
from node.protocols.amqp.options import FRAME_BYTES_MAX, MESSAGE_BYTES_MAX
from node.protocols.sources.drains.transport import HEARTBEAT_S, SourceConnection

M = TypeVar("M", bound=AmqpMethod)

_CHANNEL = 1
_CAPABILITIES = ("authentication_failure_close", "consumer_cancel_notify")


class AmqpConnection(SourceConnection[AmqpMethod | PartialMessage]):
    """Has one channel. The messages that it returns are complete."""

    HEARTBEAT = HEARTBEAT
    _message: PartialMessage | None = None

    def tell(self, method: AmqpMethod, channel: int = _CHANNEL) -> None:
        self.send(method_frame(channel, method))

    async def call(self, method: AmqpMethod, reply: type[M], channel: int = _CHANNEL) -> M:
        """Discards the deliveries that precede the reply."""
        self.tell(method, channel)
        return await self._expect(reply)

    async def _expect(self, reply: type[M]) -> M:
        while not isinstance(frame := await self.answer(), reply):
            pass
        return frame

    async def _log_in(self) -> None:
        run = self.broker.run
        self.send(PROTOCOL_HEADER)
        start = await self._expect(m.ConnectionStart)
        refuse_own_cluster(run, start.server_properties.get("cluster_name"))
        secret = run.secrets.password or run.secrets.token
        mechanism, response = "PLAIN", f"\0{run.config.user}\0{secret}".encode()
        wanted = "EXTERNAL" if run.config.certificate_pem else "ANONYMOUS"
        if not secret and wanted.encode() in start.mechanisms.split():
            mechanism, response = wanted, b""
        properties = {
            "product": "quorumq",
            "connection_name": f"quorumq mirror {run.row.name}",
            "capabilities": dict.fromkeys(_CAPABILITIES, True),
        }
        login = m.ConnectionStartOk(
            client_properties=properties, mechanism=mechanism, response=response, locale="en_US"
        )
        tune = await self.call(login, m.ConnectionTune, 0)
        frame_max = min(tune.frame_max or FRAME_BYTES_MAX, FRAME_BYTES_MAX)
        tuned = m.ConnectionTuneOk(channel_max=1, frame_max=frame_max, heartbeat=3 * HEARTBEAT_S)
        self.tell(tuned, 0)
        vhost = self.broker.path or "/"
        await self.call(m.ConnectionOpen(virtual_host=vhost), m.ConnectionOpenOk, 0)
        await self.call(m.ChannelOpen(), m.ChannelOpenOk)

    async def _log_out(self) -> None:
        await self.call(m.ChannelClose(reply_code=200), m.ChannelCloseOk)
        await self.call(m.ConnectionClose(reply_code=200), m.ConnectionCloseOk, 0)

    def _parse(self) -> AmqpMethod | PartialMessage | None:
        buffer = self._buffer
        while len(buffer) >= FRAME_OVERHEAD:
            kind, _, size = FRAME_HEAD.unpack_from(buffer)
            if not METHOD_FRAME <= kind <= HEARTBEAT_FRAME or size > MESSAGE_BYTES_MAX:
                raise SourceError("the source does not speak AMQP 0-9-1, or it expects TLS")
            if len(buffer) < size + FRAME_OVERHEAD:
                break
            payload = bytes(buffer[FRAME_HEAD.size : FRAME_HEAD.size + size])
            del buffer[: size + FRAME_OVERHEAD]
            try:
                if kind != HEARTBEAT_FRAME and (found := self._take(kind, payload)) is not None:
                    return found
            except AmqpError as error:
                raise SourceError(f"the source has sent an invalid frame: {error.text}") from None
        return None

    def _take(self, kind: int, payload: bytes) -> AmqpMethod | PartialMessage | None:
        if kind != METHOD_FRAME and (message := self._message) is not None:
            message.add(kind, payload)
            if message.missing_bytes:
                return None
            self._message = None
            return message
        if method_ids(payload) == m.BasicDeliver.IDS:
            self._message = PartialMessage(payload)
            return None
        method = decode_method(payload)
        if isinstance(method, m.ConnectionClose | m.ChannelClose):
            raise SourceError(f"the source says: {method.reply_text}")
        if isinstance(method, m.BasicCancel):
            raise SourceError("the source has cancelled the consumer")
        return method
