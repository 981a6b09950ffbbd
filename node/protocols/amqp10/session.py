"""Passes the frames of a session to its links, and keeps the ledger of their deliveries.

A *disposition* frame gives the outcome for a range of delivery ids, which wrap at 32 bits. The
ledger uses *tags* instead: the id plus one, without wrapping. A parameter `rest` holds the fields
of a frame other than those that are passed separately.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace

from node.api.queues.ack_timeouts import AckWatch
from node.api.queues.ledger import SETTLED_PER_TURN, Tagged
from node.base.shares import UserShares
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import WORK
from node.protocols.amqp10.composites import Composite
from node.protocols.amqp10.errors import (
    Amqp10Error,
    Condition,
    ConnectionFailure,
    SessionFailure,
    error_of,
)
from node.protocols.amqp10.frames import framing_error, serial_distance
from node.protocols.amqp10.incoming import IncomingLink
from node.protocols.amqp10.link import ATTACHED, LinkPhase
from node.protocols.amqp10.outgoing import Delivery, OutgoingLink, SessionLedger
from node.protocols.amqp10.termini import fail_transaction
from node.protocols.amqp10.wire import INCOMING_WINDOW, OUTGOING_WINDOW, Host, SessionWire
from quorumq.v1.connections_pb2 import ChannelInfo

LINKS_MAX = 10_000  # of a connection
# The links of one user may take this much memory on a node. Each keeps its decoded attach.
NODE_LINK_BYTES_MAX = 256 << 20
_LINK_BYTES = 4 << 10
_ATTACH_HOLD_S = 0.5  # After this long, later frames overtake an attach to a RabbitMQ address.
_RETURNED = "a message had returned to its queue before its outcome arrived"

AnyLink = IncomingLink | OutgoingLink


class LinkRegistry:
    """Bounds the links of one connection, and finds them by name."""

    def __init__(self, node_bytes: UserShares, user: str) -> None:
        self.sizes: dict[AnyLink, int] = {}
        self._by_name: dict[tuple[str, bool], AnyLink] = {}
        self._node_bytes = node_bytes
        self._user = user

    def add(self, link: AnyLink, attach_bytes: int) -> AnyLink | None:
        """Returns the earlier link whose name it takes, if there is one."""
        size = _LINK_BYTES + attach_bytes
        if len(self.sizes) >= LINKS_MAX:
            text = f"a connection may have {LINKS_MAX} links"
            raise SessionFailure(Condition.RESOURCE_LIMIT_EXCEEDED, text)
        if not self._node_bytes.fits(self._user, size):
            text = "the node has no memory for more links"
            raise SessionFailure(Condition.RESOURCE_LIMIT_EXCEEDED, text)
        self._node_bytes.add(self._user, size)
        self.sizes[link] = size
        if link.address.startswith("/"):  # RabbitMQ ignores names, so its clients repeat them.
            return None
        key = link.attach.name, link.attach.role
        earlier = self._by_name.get(key)
        self._by_name[key] = link
        return earlier

    def remove(self, link: AnyLink) -> None:
        self._node_bytes.add(self._user, -self.sizes.pop(link, 0))
        key = link.attach.name, link.attach.role
        if self._by_name.get(key) is link:
            del self._by_name[key]


class Session:
    """One session, which has the same channel number in both directions, and its links by handle.

    It takes frames only while its wire `is_open`. Each attach runs in a task, its *opening*.
    Addresses that begin with a slash are RabbitMQ's, and the others are ActiveMQ's.
    """

    def __init__(self, host: Host, channel: int, begin: p.Begin, registry: LinkRegistry) -> None:
        self.wire = SessionWire(host, channel, begin, self.fail)
        self.ledger = SessionLedger()
        self.error: Amqp10Error | None = None
        self._host = host
        self._registry = registry
        self._links: dict[int, AnyLink] = {}
        self._openings: dict[AnyLink, asyncio.Task[None]] = {}  # of the links that are attaching
        self._early_flows: dict[AnyLink, p.Flow] = {}  # the latest for each of them
        self._handle_max = begin.handle_max
        self._ack_watch = AckWatch(self.ledger, _time_out)
        # Clients send a disposition for each message, so a range of equal ones is applied at once.
        # This has the range's first tag, its last tag, and the fields that its frames share.
        self._pending_range: tuple[int, int, p.Disposition] | None = None
        self._ending: asyncio.Task[None] | None = None
        reply = p.Begin(
            remote_channel=channel,
            next_outgoing_id=0,
            incoming_window=INCOMING_WINDOW,
            outgoing_window=OUTGOING_WINDOW,
            handle_max=begin.handle_max,
        )
        self.wire.send(reply.encode())

    def outgoing_links(self) -> Iterator[OutgoingLink]:
        for link in self._links.values():
            if isinstance(link, OutgoingLink) and link.phase is ATTACHED:
                yield link

    def describe(self) -> ChannelInfo:
        return ChannelInfo(
            number=self.wire.channel,
            consumer_count=sum(1 for _ in self.outgoing_links()),
            held_messages=len(self.ledger.outstanding),
            is_confirming=any(
                isinstance(link, IncomingLink) and link.attach.snd_settle_mode != p.SENDS_SETTLED
                for link in self._links.values()
            ),
            is_transactional=any(
                isinstance(link.reply.target, p.Coordinator) for link in self._links.values()
            ),
        )

    def resume(self) -> None:
        """Continues to deliver. The links rotate, since the first may take all the room."""
        self.wire.continue_delivery()
        WORK.values += len(self._links)
        if links := list(self.outgoing_links()):
            first = links[0].attach.handle
            self._links[first] = self._links.pop(first)
        for link in links:
            link.resume()

    def take(self, body: Composite, payload: bytes, size: int) -> None:
        """Takes a frame from the general decoder. Its values occupy about `size` bytes."""
        match body:
            case p.Attach():
                self._host.block(self._attach(body, size), size, self.fail)
            case p.Detach():
                self._host.block(self._detach(body), size, self.fail)
            case p.Flow():
                self.take_flow(body)
            case p.Transfer():
                self.take_transfer(body.handle, body.delivery_id, body.delivery_tag, body, payload)
            # The node keeps nothing that a sender's disposition could release.
            case p.Disposition(role=p.RECEIVER):
                last = body.first if body.last is None else body.last
                self.take_disposition(body.first, last, body)
                self.apply_dispositions()

    # --- links

    async def _attach(self, attach: p.Attach, attach_bytes: int) -> None:
        if not self.wire.is_open:
            return
        if attach.handle > self._handle_max:
            raise framing_error(f"the handle {attach.handle} exceeds handle-max")
        if attach.handle in self._links:
            raise SessionFailure(Condition.HANDLE_IN_USE, f"the handle {attach.handle} is in use")
        link: AnyLink
        if attach.role is p.SENDER:
            link = IncomingLink(self.wire, attach)
        else:
            link = OutgoingLink(self.wire, attach, self.ledger)
        earlier = self._registry.add(link, attach_bytes)
        self._links[attach.handle] = link
        opening = self._host.parts.tasks.start(self._open(link, earlier), name="attach")
        self._openings[link] = opening
        # The model of ActiveMQ's destinations expects one command of a client at a time.
        may_overtake = link.address.startswith("/")
        await asyncio.wait([opening], timeout=_ATTACH_HOLD_S if may_overtake else None)

    async def _open(self, link: AnyLink, namesake: AnyLink | None) -> None:
        try:
            await link.open(namesake)
        except Exception as failure:
            self.fail(failure)
        finally:
            del self._openings[link]
            flow = self._early_flows.pop(link, None)
        if isinstance(link, OutgoingLink) and self.wire.is_open:
            self._host.parts.api.ack_timeouts.add(self._ack_watch, link)
        if flow is not None:
            _pass_flow(link, flow)

    async def _detach(self, detach: p.Detach) -> None:
        link = self._link(detach.handle)
        reply = p.Detach(handle=detach.handle, closed=detach.closed)
        await asyncio.wait([link.end(reply, is_closed=detach.closed)])
        self._remove(link)

    def _link(self, handle: int) -> AnyLink:
        if handle not in self._links:
            raise SessionFailure(Condition.UNATTACHED_HANDLE, f"no link has the handle {handle}")
        return self._links[handle]

    def _remove(self, link: AnyLink) -> None:
        self._links.pop(link.attach.handle, None)
        self._registry.remove(link)

    def take_flow(self, flow: p.Flow) -> None:
        link = None if flow.handle is None else self._link(flow.handle)
        has_reopened = self.wire.take_window(flow)
        if link is None:
            if flow.link_credit is not None:
                raise SessionFailure(Condition.INVALID_FIELD, "link-credit needs a handle")
            if flow.echo:
                self.wire.send_flow()
        elif "txn-id" in flow.properties:
            text = "messages cannot be acquired in a transaction"
            link.fail(Amqp10Error(Condition.NOT_IMPLEMENTED, text))
        elif link in self._openings:
            self._early_flows[link] = replace(flow, properties={})
        else:
            _pass_flow(link, flow)
        if has_reopened:
            self.resume()

    def take_transfer(
        self, handle: int, delivery: int | None, tag: bytes | None, rest: p.Transfer, payload: bytes
    ) -> None:
        self.wire.count_transfer()
        link = self._link(handle)
        if type(link) is not IncomingLink:
            link.fail(Amqp10Error(Condition.ILLEGAL_STATE, "a receiver has sent a transfer"))
        elif link.phase is ATTACHED:
            try:
                link.take_transfer(delivery, tag, rest, payload)
            except Exception as failure:
                link.fail(failure)
        else:
            fail_transaction(self._host, rest.state, "a message was sent on a link that had failed")
            if link.phase is LinkPhase.ATTACHING:
                link.fail(Amqp10Error(Condition.TRANSFER_LIMIT_EXCEEDED, "the link has no credit"))

    # --- dispositions

    def take_disposition(self, first: int, last: int, rest: p.Disposition) -> None:
        """Takes a receiver's disposition. `apply_dispositions` must precede any other event."""
        span = (last - first) & p.UINT_MAX  # 0 for a single delivery
        if self._pending_range is not None:
            first_tag, last_tag, range_rest = self._pending_range
            # Equal fields are one cached object, and a delivery's tag is the next one's id.
            is_next = rest is range_rest and first == last_tag & p.UINT_MAX
            new_last_tag = last_tag + 1 + span
            if is_next and new_last_tag - first_tag < SETTLED_PER_TURN:
                self._pending_range = first_tag, new_last_tag, rest
                return
            self.apply_dispositions()
        if serial_distance(first, last) < 0:
            raise SessionFailure(Condition.INVALID_FIELD, "last precedes first in a disposition")
        state = rest.state
        outcome = state.outcome if isinstance(state, p.TransactionalState) else state
        if not (rest.settled or isinstance(outcome, p.Outcome)):
            return
        next_id = self.wire.next_delivery  # This does not wrap, so it can unwrap `first`.
        tag = next_id + serial_distance(next_id, first) + 1
        if span < SETTLED_PER_TURN:
            self._pending_range = tag, tag + span, rest
        else:
            self._host.block(self._conclude_many(tag, tag + span, rest), 0, self.fail)

    def apply_dispositions(self) -> None:
        if self._pending_range is not None:
            first, last, rest = self._pending_range
            self._pending_range = None
            WORK.values += last - first
            self._conclude(range(first, last + 1), rest)

    async def _conclude_many(self, first: int, last: int, rest: p.Disposition) -> None:
        """Applies a disposition with a large range over several turns of the event loop."""
        tags = list(filter(range(first, last + 1).__contains__, self.ledger.outstanding))
        # A missing tag up to `last_abandoned` may have been requeued when its link ended.
        checked_to = min(last, self.ledger.last_abandoned)
        expected_count = checked_to - first + 1
        if sum(tag <= checked_to for tag in tags) < expected_count:
            fail_transaction(self._host, rest.state, _RETURNED)
        for some in slices(tags, SETTLED_PER_TURN):
            self._conclude(some, rest)
            await asyncio.sleep(0)

    def _conclude(self, tags: range | list[int], rest: p.Disposition) -> None:
        """Takes deliveries out of the ledger, and passes the disposition to their links."""
        outstanding = self.ledger.outstanding
        by_link: defaultdict[OutgoingLink, Tagged[Delivery]] = defaultdict(list)
        for tag in tags:
            if tag in outstanding:
                delivery = outstanding.pop(tag)
                link, _ = delivery
                by_link[link].append((tag, delivery))
            elif tag <= self.ledger.last_abandoned:
                fail_transaction(self._host, rest.state, _RETURNED)
        for link, taken in by_link.items():
            link.conclude(taken, rest.state, rest.settled)

    # --- ending

    def fail(self, failure: Exception) -> None:
        error = error_of(failure)
        if isinstance(error, ConnectionFailure):
            self._host.fail(error)
        elif self.wire.is_open:
            self.error = error
            self.wire.has_failed = True
            self._host.report(error, "a session")
            self.end(p.End())

    def end(self, end: p.End | None) -> asyncio.Task[None]:
        """Returns the task that ends the links and then sends `end`. The first call decides."""
        if self._ending is None:
            self.wire.is_open = False
            self._host.parts.api.ack_timeouts.remove(self._ack_watch)
            self._ending = self._host.parts.tasks.start(self._end(end), name="end")
        return self._ending

    async def _end(self, end: p.End | None) -> None:
        links = list(self._links.values())
        attached = [link for link in links if link.phase is ATTACHED]
        if tasks := [link.end(None) async for link in paced(links)]:
            await self._end_openings()
            await asyncio.wait(tasks)
        for link in links:
            self._remove(link)
        for link in attached:  # No detach has told the client of their last errors.
            self.error = self.error or link.error
        if end is not None:
            end.error = p.Error.of(self.error) if self.error else None
            self.wire.send(end.encode())

    async def _end_openings(self) -> None:
        if openings := list(self._openings.values()):
            await self._host.closing_step(lambda: asyncio.wait(openings))
            for opening in openings:
                opening.cancel()


def _pass_flow(link: AnyLink, flow: p.Flow) -> None:
    if link.phase is ATTACHED:
        try:
            link.take_flow(flow)
        except Exception as failure:
            link.fail(failure)


def _time_out(link: OutgoingLink, timeout_ms: int) -> None:
    text = f"a delivery from '{link.address}' has not been settled within {timeout_ms} ms"
    link.fail(Amqp10Error(Condition.RESOURCE_LIMIT_EXCEEDED, text))
