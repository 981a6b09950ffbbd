"""Carries management requests and responses over a pair of links that have the same name."""

from __future__ import annotations

import asyncio

from node.protocols.amqp.parts import Waiting
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Amqp10Error, Condition
from node.protocols.amqp10.rabbitmq.operations import Operations, Response
from node.protocols.amqp10.sections import Properties, Section, parse_message, section
from node.protocols.amqp10.termini import (
    Link,
    SourceLink,
    SourceTerminus,
    TargetLink,
    TargetTerminus,
)

REQUEST_BYTES_MAX = 128 << 10
_HTTP_VERSION = section(Section.APPLICATION_PROPERTIES, {"http:response": "1.1"})

PairKey = tuple[int, str]  # the channel of the session, and the name of both links


class ResponseSource(SourceTerminus):
    """Sends responses. It registers in `attached`, where the paired `RequestTarget` finds it."""

    def __init__(self, link: SourceLink, attached: dict[PairKey, ResponseSource]) -> None:
        _confirm_pairing(link)
        link.reply.snd_settle_mode = p.SENDS_SETTLED
        self._link = link
        self._attached = attached
        self._changed = asyncio.Event()
        self._is_stopped = False
        attached[_pair_key(link)] = self

    def wake(self) -> None:
        self._changed.set()

    def stop(self) -> None:
        self._is_stopped = True
        self._changed.set()
        if self._attached.get(_pair_key(self._link)) is self:
            del self._attached[_pair_key(self._link)]

    async def _wait_for_room(self) -> bool:
        """Returns False if the link has ended."""
        while not (self._is_stopped or self._link.room()):
            self._changed.clear()
            await self._changed.wait()
        return not self._is_stopped

    async def respond(self, request_id: object, response: Response) -> None:
        properties = Properties(subject=str(response.status.value), correlation_id=request_id)
        if await self._wait_for_room():
            body = section(Section.VALUE, response.body)
            self._link.send(properties.encode() + _HTTP_VERSION + body)


class RequestTarget(TargetTerminus):
    """Executes one request at a time, while the connection's other links continue."""

    def __init__(self, link: TargetLink, responses: dict[PairKey, ResponseSource]) -> None:
        _confirm_pairing(link)
        self._link = link
        self._responses = responses
        self._operations = Operations(link.peer)

    def receive(self, delivery: int, payload: bytes, transaction: bytes | None) -> Waiting:
        if transaction is not None:
            raise Amqp10Error(Condition.NOT_IMPLEMENTED, "management has no transactions")
        if len(payload) > REQUEST_BYTES_MAX:
            text = f"a management request may have {REQUEST_BYTES_MAX} bytes"
            raise Amqp10Error(Condition.MESSAGE_SIZE_EXCEEDED, text)
        if (responses := self._responses.get(_pair_key(self._link))) is None:
            text = "a management request needs a receiving link of the same name"
            raise Amqp10Error(Condition.PRECONDITION_FAILED, text)
        # RabbitMQ's Python client puts an empty body first, in place of the header.
        request = parse_message(payload.removeprefix(section(Section.VALUE, None)))
        if request.properties.reply_to != "$me":
            raise Amqp10Error(Condition.INVALID_FIELD, "the reply-to of a request must be $me")
        body = request.value()
        self._link.settle([delivery], p.ACCEPTED)
        return self._execute(request.properties, body, responses)

    async def _execute(self, request: Properties, body: object, responses: ResponseSource) -> None:
        await asyncio.sleep(0)  # Many requests can arrive together, and need not wait for anything.
        if request.subject in ("GET", "DELETE"):
            await self._link.peer.catch_up()  # Counts include earlier messages and outcomes.
        response = await self._operations.execute(request.subject or "", request.to or "", body)
        await responses.respond(request.message_id, response)


def _confirm_pairing(link: Link) -> None:
    if link.attach.properties.get("paired") is not True:
        raise Amqp10Error(Condition.INVALID_FIELD, "a management link needs the property 'paired'")
    link.reply.properties = {"paired": True}


def _pair_key(link: Link) -> PairKey:
    return link.channel, link.attach.name
