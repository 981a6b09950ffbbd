"""Drains ActiveMQ over STOMP, with the listener's codec.

ActiveMQ leaves out what STOMP cannot express, without any sign: the body of a map, stream or object
message, and the group. A drain therefore stops at an empty body, and selects no grouped message.

ActiveMQ also sends text without a content-length, so a text with NUL and a line feed seems to end
there. The ids of all subscriptions and receipts therefore contain a random *mark*, which no text
can imitate. A text is complete only if the next head with the mark follows it directly.

`JmsConnection` in jms.py and `QueueReader` in model.py describe the methods implemented here. A
message's *blocker* says why it cannot be moved, and is empty if it can.
"""

from __future__ import annotations

import html
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import cast

from node.api.mirrors.queue_sink import UnstorableMessage, refuse_own_cluster
from node.api.mirrors.sources import SourceError
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.message import BodyType
from node.protocols.activemq.openwire.java_text import to_utf8
from node.protocols.activemq.stomp.frames import (
    HEARTBEAT,
    FatalError,
    Frame,
    StompError,
    Version,
    encode_frame,
)
from node.protocols.activemq.stomp.messages import message_of
from node.protocols.activemq.stomp.names import DestinationNames
from node.protocols.activemq.stomp.parser import FrameParser
from node.protocols.sources.drains.driver import DrainDriver
from node.protocols.sources.drains.jms import Activemq, Advisory, JmsConnection, taken_message
from node.protocols.sources.drains.model import TakenMessage
from node.protocols.sources.drains.transport import HEARTBEAT_S
from quorumq.channel import CLUSTER_ID_HEADER

_COMMANDS = {name: name for name in ("CONNECTED", "MESSAGE", "RECEIPT", "ERROR")}
_ADVISORY = re.compile(
    r"<destination[^<>]*>\s*<string>(?P<name>[^<]*)</string>.*<operationType>(?P<operation>\d)<",
    re.DOTALL,
)
_ADVICE = "(openwire:// can copy it)"
_OPAQUE = f"it may have a map, stream or object body, which STOMP cannot carry {_ADVICE}"
_GROUPED = f"it has a JMSXGroupID, which ActiveMQ does not send over STOMP {_ADVICE}"
_CUT = f"its text has NUL before a line feed, which ends a frame in STOMP {_ADVICE}"
_TEXT_END = b"\0\n"
_ERROR_FRAME = re.compile(rb"\n*ERROR\n(?:[^\n]+\n)*?message:(?P<message>[^\n]*)")


class _CutFrame(Frame):
    """Holds a message whose text continues beyond `body`."""


class _StompConnection(JmsConnection[Frame]):
    """Acts as a client of ActiveMQ, with one request at a time."""

    HEARTBEAT = HEARTBEAT
    _avoids_loss = False  # The source is not quorumq, and the option `allow_loss` is off.
    _unconfirmed: Frame | None = None  # a text that may continue in the input that is yet to come
    _is_leaving = False

    @cached_property
    def _parser(self) -> FrameParser:
        return FrameParser(_COMMANDS)

    @cached_property
    def _mark(self) -> str:
        return secrets.token_hex(8)

    def _marked(self, name: str) -> str:
        return f"{name}-{self._mark}"

    async def _subscribe_twice(self, topic: str) -> None:
        headers = {"destination": f"/topic/{topic}", "transformation": "jms-advisory-xml"}
        for subscription in ("first", "second"):
            await self._call("SUBSCRIBE", {"id": self._marked(subscription), **headers})

    async def _next_advisory(self, wait_s: float) -> Advisory | None:
        frame = await self._next(wait_s)
        if frame is None:
            return None
        fields = _ADVISORY.search(frame.body.decode(errors="replace"))
        if fields is None:
            raise SourceError("the source's advisories are unreadable")
        return Advisory(
            name=html.unescape(fields["name"]),
            is_added=fields["operation"] == "0",
            is_for_second_subscriber=frame.headers.get("subscription") == self._marked("second"),
        )

    async def browse(self, queue: str, count: int) -> list[str]:
        if count > 1:  # `is_empty` asks for one message, and groups do not matter to it.
            await self._refuse_groups(queue)
        return await self._browse(queue, count, {})

    async def consume(self, queue: str, window: int) -> None:
        await self._refuse_groups(queue)
        self._queue = queue
        headers = {"id": self._marked("drain"), "destination": f"/queue/{queue}"}
        headers["ack"] = "client-individual"
        headers |= {"activemq.exclusive": "true", "activemq.prefetchSize": str(window)}
        if self._avoids_loss:
            headers["selector"] = "JMSXGroupID IS NULL"
        await self._call("SUBSCRIBE", headers)

    async def take(self, wait_s: float) -> TakenMessage | None:
        try:
            frame = await self._next(wait_s)
        except UnstorableMessage as error:  # The messages before it are still moved.
            return TakenMessage(None, blocker=str(error))
        if frame is None and wait_s and self._avoids_loss:
            # The queue may only seem idle, because the selector hides grouped messages.
            async with self.opened(self.broker) as other:
                await other._refuse_groups(self._queue)
        return None if frame is None else self._taken(frame, self._queue)

    async def acknowledge(self, messages: Sequence[TakenMessage]) -> None:
        ids = ({"id": cast("str", message.receipt)} for message in messages)
        self.send(b"".join(encode_frame("ACK", one, b"", Version.V1_2) for one in ids))

    async def _refuse_groups(self, queue: str) -> None:
        """Raises UnstorableMessage if the queue has a message that would lose its JMSXGroupID."""
        grouped = {"selector": "JMSXGroupID IS NOT NULL"}
        if self._avoids_loss and await self._browse(queue, 1, grouped):
            raise UnstorableMessage(_GROUPED)

    async def _browse(self, queue: str, count: int, headers: dict[str, str]) -> list[str]:
        """Returns the blockers of up to `count` messages. If it finds that many, more may still
        arrive, so the connection cannot be used again."""
        # The browsers with and without a selector get two ids.
        name = self._marked(f"browser{len(headers)}")
        blockers = list[str]()
        headers = {"id": name, "destination": f"/queue/{queue}", "browser": "true", **headers}
        self.send(encode_frame("SUBSCRIBE", headers, b"", Version.V1_2))
        while len(blockers) < count:
            frame = await self.answer()
            if frame.headers.get("browser") == "end" and frame.headers.get("message-id") == "0":
                await self._call("UNSUBSCRIBE", {"id": name})
                break
            blockers.append(self._taken(frame, queue).blocker)
        return blockers

    def _taken(self, frame: Frame, queue: str) -> TakenMessage:
        """Converts a MESSAGE frame. Its `receipt` is the id with which it is acknowledged."""
        headers = frame.headers
        names = DestinationNames("")
        receipt = headers.pop("ack", "")
        if isinstance(frame, _CutFrame):
            return TakenMessage(receipt, blocker=_CUT)
        original = headers.pop("original-destination", None)
        has_length = "content-length" in headers
        may_lack_body = self._avoids_loss and not (frame.body or has_length)
        # A quorumq source marks a body that STOMP cannot carry, and sends it as OpenWire would.
        is_marked = has_length and "transformation-error" in headers
        if may_lack_body or (is_marked and "transformation" not in headers):
            return TakenMessage(receipt, blocker=_OPAQUE)
        headers["destination"] = f"/queue/{queue}"
        try:
            message = message_of(frame, names, headers.get("message-id", ""), 0)
            message.original_destination = names.parse_reply_to(original) if original else None
        except (StompError, DestinationError) as error:
            return TakenMessage(receipt, blocker=f"it is invalid here: {error}")
        message.user_id = headers.get("JMSXUserID")
        if message.body_type is BodyType.TEXT:
            with suppress(ValueError):  # ActiveMQ sends the text of a JMS client in Java's UTF-8.
                message.body = to_utf8(frame.body)
        return taken_message(receipt, message)

    async def _call(self, command: str, headers: dict[str, str]) -> None:
        """Sends a frame and awaits its receipt. Messages that precede a SUBSCRIBE's are kept."""
        headers = {**headers, "receipt": self._marked(command)}
        self.send(encode_frame(command, headers, b"", Version.V1_2))
        while (frame := await self.answer()).command != "RECEIPT":
            if command == "SUBSCRIBE":
                self._early.append(frame)

    async def _log_in(self) -> None:
        broker = self.broker
        run = broker.run
        interval_ms = 1000 * HEARTBEAT_S
        headers = {"accept-version": "1.2", "host": broker.path or broker.host}
        headers["heart-beat"] = f"{4 * interval_ms},{2 * interval_ms}"
        secret = run.secrets.password or run.secrets.token
        if secret or run.config.user:
            headers |= {"login": run.config.user, "passcode": secret}
        allows_loss = broker.option("allow_loss", "false", "true") == "true"
        self.send(encode_frame("CONNECT", headers, b"", Version.V1_0))
        server = (await self.answer()).headers
        cluster_id = server.get(CLUSTER_ID_HEADER)
        refuse_own_cluster(run, cluster_id)
        if server.get("server", "").startswith("ActiveMQ/"):
            # ActiveMQ sends text without a content-length, even if the text contains NUL.
            self._parser.body_end = _TEXT_END
        self._avoids_loss = cluster_id is None and not allows_loss
        self._parser.version = Version.V1_2
        self._parser.is_trusted = True  # lifts the size limits that apply before a login

    async def _log_out(self) -> None:
        self._is_leaving = True
        await self._call("DISCONNECT", {})

    def _feed(self, data: bytes) -> None:
        self._parser.feed(data)

    def _parse(self) -> Frame | None:
        try:
            frame = self._next_frame()
        except FatalError as error:
            is_too_large = self._parser.is_trusted and "limit" in str(error)
            if is_too_large:
                raise UnstorableMessage(str(error)) from None
            raise SourceError(f"the source does not speak STOMP here: {error}") from None
        if frame is not None and frame.command == "ERROR":
            raise SourceError(f"the source says: {frame.headers.get('message', 'error')}")
        return frame

    def _next_frame(self) -> Frame | None:
        while (frame := self._unconfirmed or self._parser.next_frame()) is not None:
            is_text = frame.command == "MESSAGE" and "content-length" not in frame.headers
            if is_text and self._parser.body_end == _TEXT_END:
                return self._confirmed(frame)
            if frame.headers.get("receipt-id") != self._marked("probe"):
                return frame
        return None

    def _confirmed(self, frame: Frame) -> Frame | None:
        """Returns a text message once the head after it shows whether it is complete."""
        rest = self._parser.skip_to(self._mark.encode())
        if rest is None:
            if self._unconfirmed is None and not self._is_leaving:
                self._probe()
            self._unconfirmed = frame
            return None
        self._unconfirmed = None
        if error := _ERROR_FRAME.match(rest):  # Errors have no mark.
            return Frame("ERROR", {"message": error["message"].decode(errors="replace")})
        return _CutFrame(frame.command, frame.headers) if rest else frame

    def _probe(self) -> None:
        """Asks for a receipt, because no further message may come. An empty transaction has no
        other effect."""
        headers = {"transaction": "probe"}
        self.send(encode_frame("BEGIN", headers, b"", Version.V1_2))
        headers["receipt"] = self._marked("probe")
        self.send(encode_frame("ABORT", headers, b"", Version.V1_2))


class _StompBroker(Activemq):
    PORTS = (61613, 61612)
    OPTIONS = ("queues", "allow_loss")
    CONNECTION = _StompConnection


class StompSource(DrainDriver):
    """Serves stomp://HOST:PORT."""

    BROKER = _StompBroker
