"""Publishes live messages to the subscribers of all nodes, and keeps those of this node.

A *live* message is never stored, and a *space* is one kind of subscription in one namespace.

A message goes to every node that may have subscribers in its space, and each node matches it
against its own. Subscriptions therefore never leave their node. A node that has reported a space as
empty announces its first subscriber there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from operator import attrgetter

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import QUICK_RETRY_S, poll_until, retry, wait_at_most
from node.base.counters import NodeCounters
from node.base.rpc.fan_out import ask_all
from node.base.work.budget import WorkBudget
from node.messaging.live.forwarding import (
    ALL_TOPICS,
    ATTEMPT_S,
    FORWARD,
    GAP_FIELDS,
    GAPS,
    QUIET_S,
    SILENCE_S_MAX,
    LiveLink,
)
from node.messaging.live.link import LINK_BYTES_MAX, WORKING, WORKING_S, LatestAnswers
from node.messaging.live.model import Counted, LiveMessage, LiveSubscription, Space, SpaceKind
from node.messaging.live.subscribers import SpaceSubscribers, size_of
from node.v1 import live_pb2 as pb

_ANNOUNCE = peer_method("live.announce", pb.LiveAnnouncement, Empty)
_FAREWELL = peer_method("live.farewell", pb.LiveFarewell, Empty)

# How long a sender may skip a space that was reported as empty. The margin allows for clock drift.
_REPORTED_S = QUIET_S + 0.1
_BEHIND_BYTES = 128 << 10
_ROOM_POLL_S = 0.005
_CONTACT_POLL_S = 0.5
_SILENCE_MS_MAX = SILENCE_S_MAX * 1000
_CHANNEL_KINDS = SpaceKind.CHANNELS, SpaceKind.SHARD_CHANNELS
_is_congested = attrgetter("is_congested")


class LiveFanOut:
    """Messages that are published through one node keep their order within a space, and arrive at
    most once. They are lost only if a node is silent for seconds, or `has_room` is ignored."""

    def __init__(
        self, cluster: Cluster, work: WorkBudget, counters: NodeCounters, tasks: TaskGroup
    ) -> None:
        self.counters = counters
        self.load = cluster.load
        self._cluster = cluster
        self._work = work
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._spaces: dict[Space, SpaceSubscribers] = {}
        self._links: dict[int, LiveLink] = {}
        self._answers = LatestAnswers[asyncio.Future[pb.LiveForwardResponse]]()
        # By node: until when it may skip a space that this node has reported to it as empty.
        self._reported_until: dict[int, float] = {}
        # This node may have reported empty spaces just before it restarted.
        self._reported_before_restart_until = self._now() + _REPORTED_S
        self._stopped: set[int] = set()  # Nodes that have said farewell need no announcement.
        self._announcements: dict[asyncio.Task[None], None] = {}
        self._watching: asyncio.Task[None] | None = None  # runs `_watch_contact`
        cluster.calls.serve(FORWARD, self._serve_forward)
        cluster.calls.serve(_ANNOUNCE, self._serve_announcement)
        cluster.calls.serve(_FAREWELL, self._serve_farewell)
        cluster.calls.serve(GAPS, self._serve_gaps)
        self._is_joining = not self._is_member()
        if self._is_joining:
            self._start_announcement(self._join())

    # --- joining

    def _is_member(self) -> bool:
        return self._cluster.catalog.member(self._cluster.node_id) is not None

    async def _join(self) -> None:
        """Holds publishers until this node knows the earlier members, and subscribers until those
        know this node. Later members learn of it from the catalog."""
        await wait_at_most(SILENCE_S_MAX, poll_until(self._is_member, QUICK_RETRY_S))
        self._is_joining = False
        async with TaskGroup("live join") as tasks:
            for node_id in self._cluster.peers:
                tasks.start(self._announce_to(node_id, _REPORTED_S), name=str(node_id))

    async def stop(self, *, within_s: float) -> None:
        """Tells the other nodes that their new subscribers need not wait for this one. Its tasks
        must have ended."""
        cluster = self._cluster
        request = pb.LiveFarewell(node_id=cluster.node_id)
        tell = partial(cluster.calls.try_ask, method=_FAREWELL, request=request, timeout_s=within_s)
        if within_s:
            await ask_all(list(filter(cluster.is_alive, self._links)), tell)

    async def _serve_farewell(self, request: pb.LiveFarewell) -> Empty:
        self._stopped.add(request.node_id)
        return Empty()

    # --- subscribing

    def subscribe(self, subscription: LiveSubscription) -> None:
        """Takes effect on this node at once, and on the others when `announced` returns."""
        space = subscription.space
        if (subscribers := self._spaces.get(space)) is None:
            subscribers = self._spaces[space] = SpaceSubscribers(space.kind)
            if space.kind is not SpaceKind.TEMPORARY_TOPIC:
                self._announce()
            if space.kind in _CHANNEL_KINDS and (self._watching is None or self._watching.done()):
                with suppress(TaskGroupClosing):
                    self._watching = self._tasks.start(self._watch_contact(), name="live contact")
        subscription.active_since = self._now()
        subscribers.add(subscription)
        self.counters.live_subscriptions_now += 1

    def unsubscribe(self, subscription: LiveSubscription) -> None:
        """Nothing is delivered for it afterwards. A second call does nothing."""
        if subscription.is_active:
            subscribers = self._spaces[subscription.space]
            subscribers.remove(subscription)
            self.counters.live_subscriptions_now -= 1
            if not subscribers:
                del self._spaces[subscription.space]

    async def announced(self) -> None:
        """Returns when all nodes send here what the present subscriptions match. It waits only
        after the first one of a space, and for about QUIET_S if a node is silent."""
        if self._announcements:
            await asyncio.wait(list(self._announcements))

    def subscribers(self, space: Space) -> SpaceSubscribers | None:
        return self._spaces.get(space)

    def _announce(self) -> None:
        """Tells the nodes that may be skipping a space that this node has a new subscriber."""
        reported = self._reported_until
        self._reported_until = {}
        now = self._now()
        for node_id in dict.fromkeys((*reported, *self._cluster.peers)):
            left_s = max(reported.get(node_id, 0.0), self._reported_before_restart_until) - now
            if left_s > 0:
                self._start_announcement(self._announce_to(node_id, left_s))

    def _start_announcement(self, work: Coroutine[object, object, None]) -> None:
        with suppress(TaskGroupClosing):
            task = self._tasks.start(work, name="live announcement")
            self._announcements[task] = None
            task.add_done_callback(self._announcements.pop)

    async def _announce_to(self, node_id: int, within_s: float) -> None:
        request = pb.LiveAnnouncement(node_id=self._cluster.node_id)
        ask = partial(self._cluster.calls.ask, node_id, _ANNOUNCE, request, timeout_s=within_s)

        def is_running(_error: PeerError) -> bool:
            return node_id not in self._stopped

        with suppress(PeerError):
            asking = retry(ask, on=PeerError, when=is_running, pause_s=QUICK_RETRY_S)
            await wait_at_most(within_s, asking)

    async def _serve_announcement(self, request: pb.LiveAnnouncement) -> Empty:
        if request.node_id not in self._cluster.peers:
            raise PeerError("RETRY", f"node {request.node_id} is not known here yet")
        if (link := self._links.get(request.node_id)) is not None:
            link.subscriber_announced()
        return Empty()

    async def _serve_gaps(self, request: pb.LiveGaps) -> Empty:
        """Tells subscribers that they have missed messages, or relays the report to its node."""
        cluster = self._cluster
        now = self._now()
        if request.node_id != cluster.node_id:
            if not cluster.is_alive(request.node_id):
                raise PeerError("RETRY", f"node {request.node_id} is silent")
            return await cluster.calls.ask(request.node_id, GAPS, request, timeout_s=ATTEMPT_S)
        for kind, field in GAP_FIELDS.items():
            for gap in getattr(request, field):
                if subscribers := self._spaces.get(Space(kind, gap.namespace)):
                    published_at = now - gap.age_ms / 1000
                    await self._work.run(subscribers.reporting_gap(gap.topic, published_at))
        return Empty()

    async def _watch_contact(self) -> None:
        """Reports a gap to the subscribers of channels when this node loses most of the others,
        whose own reports cannot arrive then. It does so once, because Pub/Sub needs no majority.
        """
        was_cut_off = self._is_cut_off()
        while any(space.kind in _CHANNEL_KINDS for space in self._spaces):
            is_cut_off = self._is_cut_off()
            if is_cut_off and not was_cut_off:
                for space, subscribers in list(self._spaces.items()):
                    if space.kind in _CHANNEL_KINDS:
                        await self._work.run(subscribers.reporting_gap(ALL_TOPICS, self._now()))
            was_cut_off = is_cut_off
            await asyncio.sleep(_CONTACT_POLL_S)

    def _is_cut_off(self) -> bool:
        """Returns whether at least half of the nodes may have given up messages for this one."""
        cluster = self._cluster
        machine_of = cluster.catalog.machine_of
        own = machine_of(cluster.node_id)
        nodes = {machine_of(member.node_id) for member in cluster.catalog.members()}
        heard = {
            machine_of(one) for one in cluster.peers if cluster.silence_ms(one) < _SILENCE_MS_MAX
        }
        return len(nodes) > 1 and 2 * len(nodes & {own, *heard}) <= len(nodes)

    # --- publishing

    def is_empty(self, space: Space) -> bool:
        """Returns True only if no node has a subscriber in the space."""
        for node_id in self._cluster.peers:
            link = self._links.get(node_id)
            if link is None or not link.is_quiet(space):
                return False
        return not self._is_joining and space not in self._spaces

    def publish(self, message: LiveMessage, done: Counted | None = None) -> None:
        """`done` is called once, possibly before this returns, when the subscribers of all nodes
        have the message. It waits about a second for a node that falls silent, and then no more."""
        self.counters.live_published_messages += 1
        links = [link for link in self._peer_links() if link.accepts(message)]
        if links and done is not None:
            done = _Sum(len(links) + 1, done).add  # This node reports a count too.
        for link in links:
            message.candidate_nodes += 1
            link.submit(message, done)
        self.deliver(message, done)

    def deliver(self, message: LiveMessage, done: Counted | None = None) -> None:
        """Delivers a message to this node's subscribers only, and calls `done` with the count."""
        subscribers = self._spaces.get(message.space)
        if subscribers is not None:
            if subscribers.waiting_bytes + size_of(message) <= LINK_BYTES_MAX:
                if subscribers.enqueue(message, done):
                    self._work.start(subscribers.delivering())
                return
            self.counters.live_dropped_messages += 1
            if message.space.kind in GAP_FIELDS:
                self._work.start(subscribers.reporting_gap(message.topic, self._now()))
        elif message.on_unmatched is not None:
            message.rule_out_node()
        if done is not None:
            done(0)

    def has_room(self, space: Space) -> bool:
        """Returns whether this node and those that answer keep up. Publishers wait if not."""
        subscribers = self._spaces.get(space)
        if subscribers is not None and subscribers.waiting_bytes >= LINK_BYTES_MAX // 4:
            return False
        return not (self._is_joining or any(map(_is_congested, self._links.values())))

    def linked_nodes(self) -> list[int]:
        """Returns the nodes to which messages have been forwarded."""
        return list(self._links)

    def is_behind(self, space: Space) -> bool:
        """Returns whether so much waits that even publishers who need no count should await it."""
        subscribers = self._spaces.get(space)
        waiting_bytes = 0 if subscribers is None else subscribers.waiting_bytes
        for link in self._links.values():
            waiting_bytes += link.used_bytes
        return waiting_bytes >= _BEHIND_BYTES

    async def room(self, space: Space) -> None:
        await poll_until(partial(self.has_room, space), _ROOM_POLL_S)

    def _peer_links(self) -> list[LiveLink]:
        links = self._links
        peers = self._cluster.peers
        for node_id in peers:
            if node_id not in links:
                links[node_id] = LiveLink(node_id, self._cluster, self.counters, self._tasks)
        return [links[node_id] for node_id in peers]

    async def _serve_forward(self, request: pb.LiveForwardRequest) -> pb.LiveForwardResponse:
        if (answer := self._answers.repeated(request.sender_token, request.sequence)) is None:
            answer = self._accept(request)
            self._answers.remember(request.sender_token, request.sequence, answer)
        if not answer.done():
            await asyncio.wait([answer], timeout=WORKING_S)
        if not answer.done():
            raise PeerError(WORKING, "the messages are still being delivered")
        return answer.result()

    def _accept(self, request: pb.LiveForwardRequest) -> asyncio.Future[pb.LiveForwardResponse]:
        """Delivers forwarded messages, which come in sections of one space. The answer has the
        number of deliveries of each message, and the first position of each section in an empty
        space."""
        answer = _Answer(sum(len(section.topics) for section in request.runs))
        position = 0
        for section in request.runs:
            space = Space(SpaceKind(section.kind), section.namespace)
            if space not in self._spaces:
                answer.response.in_empty_space.append(position)
                self._reported_until[request.node_id] = self._now() + _REPORTED_S
                self._stopped.discard(request.node_id)
            for topic, data in zip(section.topics, section.data, strict=True):
                self.deliver(LiveMessage(space, topic, data), partial(answer.count, position))
                position += 1
        return answer.future


class _Sum:
    """Adds up the counts of several nodes."""

    __slots__ = ("_done", "_missing", "_total")

    def __init__(self, parts: int, done: Counted) -> None:
        self._missing = parts
        self._done = done
        self._total = 0

    def add(self, count: int) -> None:
        self._total += count
        self._missing -= 1
        if not self._missing:
            self._done(self._total)


class _Answer:
    """Collects the counts of a request's messages."""

    def __init__(self, messages: int) -> None:
        self.response = pb.LiveForwardResponse(counts=[0] * messages)
        self.future: asyncio.Future[pb.LiveForwardResponse]
        self.future = asyncio.get_running_loop().create_future()
        self._missing = messages

    def count(self, position: int, count: int) -> None:
        if count:
            self.response.counts[position] = count
        self._missing -= 1
        if not self._missing:
            self.future.set_result(self.response)
