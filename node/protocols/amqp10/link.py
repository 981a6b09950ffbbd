"""Attaches and detaches a link, whichever way its messages go.

A *link* carries messages in one direction between the client and a *terminus*, such as a queue.

`open` answers the client's attach frame with `reply`. To find the terminus, it asks each of the
connection's *resolvers*, which know one style of address each. `end` finishes the link's work,
closes the terminus and sends the detach frame.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Array, Described
from node.protocols.amqp10.errors import (
    Amqp10Error,
    Condition,
    ConnectionFailure,
    SessionFailure,
    error_of,
)
from node.protocols.amqp10.termini import Peer, Resolver, Terminus
from node.protocols.amqp10.wire import SessionWire

_NODE_PROPERTY_TYPES: dict[str, tuple[type, ...]] = {
    "lifetime-policy": (Described,),
    "supported-dist-modes": (str, Array, list),
}


class LinkPhase(Enum):
    """A link only moves down this list, and may skip phases."""

    ATTACHING = auto()
    ATTACHED = auto()
    ENDING = auto()  # The client's frames are ignored, but it still gets outcomes.
    ENDED = auto()


ATTACHED = LinkPhase.ATTACHED


class LinkEndpoint[T: Terminus](ABC):
    """The base class of `IncomingLink` and `OutgoingLink`.

    It uses the client's handle as its own. One task ends the link, whatever the cause.
    """

    terminus: T  # A link that was refused has none.

    def __init__(self, wire: SessionWire, attach: p.Attach) -> None:
        self.peer: Peer = wire.host
        self.channel = wire.channel
        self.attach = attach
        self.reply = p.Attach(
            name=attach.name,
            handle=attach.handle,
            role=not attach.role,
            snd_settle_mode=attach.snd_settle_mode,
            rcv_settle_mode=attach.rcv_settle_mode,
            # These are copies, because the node changes them to state what it provides.
            source=replace(attach.source) if attach.source else None,
            target=replace(attach.target) if attach.target else None,
        )
        self.phase = LinkPhase.ATTACHING
        self.credit = 0  # how many more messages the sending side may send
        self.error: Amqp10Error | None = None  # the first failure, which the detach reports
        self._wire = wire
        self._host = wire.host
        self._delivery_count = 0
        # `open` completes this, so a link that ends while attaching can wait for its terminus.
        self._has_terminus: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._ending: asyncio.Task[None] | None = None

    @property
    def address(self) -> str:
        """Returns the address that the client has asked for, or an empty string."""
        wanted = self.attach.source if self.attach.role is p.RECEIVER else self.attach.target
        return (wanted.address or "") if isinstance(wanted, p.Source | p.Target) else ""

    @abstractmethod
    def take_flow(self, flow: p.Flow) -> None: ...

    @abstractmethod
    async def _ask(self, resolver: Resolver) -> T | None:
        """Returns the resolver's terminus for this link, or None if the address is not its own."""

    @abstractmethod
    def _start(self) -> None:
        """Begins the link's work, after the node has sent its attach."""

    @abstractmethod
    async def _wind_down(self) -> None:
        """Finishes the link's own work before its terminus closes."""

    async def open(self, namesake: LinkEndpoint[Any] | None) -> None:
        """Answers the attach. A refusal is an answer without a terminus, and then a detach.

        `namesake` is an earlier link with the same name, which this one replaces.
        """
        has_terminus = False
        try:
            _check_attach(self.attach)
            if namesake is not None:
                namesake.fail(Amqp10Error(Condition.STOLEN, "another link has taken the name"))
                await asyncio.wait([namesake.end(None)])
            self.terminus = await self._resolve()
            has_terminus = True
        except Exception as failure:
            self.fail(failure)
            if self.phase is LinkPhase.ATTACHING:  # The session or the connection ends instead.
                return
            if self.attach.role is p.RECEIVER:
                self.reply.source = None
            else:
                self.reply.target = None
        finally:
            if not self._has_terminus.done():
                self._has_terminus.set_result(has_terminus)
        self._wire.send(self.reply.encode())
        if self.phase is LinkPhase.ATTACHING:
            self.phase = ATTACHED
            self._start()

    async def _resolve(self) -> T:
        for resolver in self._host.resolvers:
            if (terminus := await self._ask(resolver)) is not None:
                return terminus
        if isinstance(self.attach.target, p.Coordinator):
            raise Amqp10Error(Condition.NOT_IMPLEMENTED, "this coordinator is not supported")
        raise Amqp10Error(Condition.NOT_FOUND, f"nothing has the address '{self.address}'")

    def fail(self, failure: BaseException) -> None:
        """Ends the link, or its session or connection if the error's class requires that."""
        error = error_of(failure)
        if self.error is not None or self.phase is LinkPhase.ENDED:
            return
        self.error = error
        if isinstance(error, SessionFailure | ConnectionFailure):
            self._wire.fail(error)
        else:
            self._host.report(error, "a link")
            self.end(p.Detach(handle=self.attach.handle, closed=True))

    def end(self, detach: p.Detach | None, *, is_closed: bool = False) -> asyncio.Task[None]:
        """Returns the task that ends the link and then sends `detach`. The first call decides."""
        if self._ending is None:
            self.phase = LinkPhase.ENDING
            self._ending = self._host.parts.tasks.start(self._end(detach, is_closed), name="detach")
        return self._ending

    async def _end(self, detach: p.Detach | None, is_closed: bool) -> None:
        if await self._has_terminus:
            await self._wind_down()
            for step in (self.terminus.flush, partial(self.terminus.close, is_closed)):
                self._note(await self._host.closing_step(step))
        self.phase = LinkPhase.ENDED
        if detach is not None:
            detach.error = p.Error.of(self.error) if self.error else None
            self._wire.send(detach.encode())

    def _note(self, error: Amqp10Error | None) -> None:
        """Keeps the error for the detach frame, unless there is an earlier one."""
        self.error = self.error or error

    def _send_flow(self, **fields: object) -> None:
        if self.phase is ATTACHED:
            self._wire.send_flow(
                handle=self.attach.handle,
                delivery_count=self._delivery_count & p.UINT_MAX,
                link_credit=self.credit,
                **fields,
            )


def _check_attach(attach: p.Attach) -> None:
    if attach.snd_settle_mode > p.SENDS_MIXED or attach.rcv_settle_mode > p.SETTLES_SECOND:
        raise Amqp10Error(Condition.INVALID_FIELD, "a settle mode is unknown")
    if attach.unsettled or attach.incomplete_unsettled:
        raise Amqp10Error(Condition.NOT_IMPLEMENTED, "a link cannot resume unsettled deliveries")
    for terminus in (attach.source, attach.target):
        if isinstance(terminus, p.Source | p.Target):
            for name, kinds in _NODE_PROPERTY_TYPES.items():
                value = terminus.dynamic_node_properties.get(name)
                if value is not None and not isinstance(value, kinds):
                    raise Amqp10Error(Condition.INVALID_FIELD, f"{name} has the wrong type")
