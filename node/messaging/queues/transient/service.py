"""Declares, finds and feeds the transient queues of the cluster on behalf of one node.

A *transient* queue is an exclusive queue or a reply mailbox. It lives in the memory of the node of
its *owner*, the connection that declared it. Other nodes forward its messages there.
A random *token* identifies it on that node, and an exclusive queue also has a catalog object. A
temporary destination begins with an *announcement* instead, and gets its object only if it lasts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from cluster.api import Cluster, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.leading import while_leading
from node.base.background.timing import RETRY_S, Timers, wait_at_most
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.delivery.dead_letters.memory import MemoryLetters
from node.log.events.service import EventLog
from node.messaging.queues.transient import directory
from node.messaging.queues.transient.announcements import Announcements
from node.messaging.queues.transient.budget import TransientBudget
from node.messaging.queues.transient.directory import TransientDirectory, TransientTarget
from node.messaging.queues.transient.events import TransientEvents
from node.messaging.queues.transient.forwarding import (
    FORWARD,
    Completion,
    ForwardingReceiver,
    TransientLink,
)
from node.messaging.queues.transient.host import Ending
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.messaging.queues.transient.owner import QueueLocked, QueueOwner
from node.messaging.queues.transient.prepared import PreparedCopies
from node.messaging.queues.transient.reaper import OWNER_SILENCE_MS, TransientReaper
from node.messaging.queues.transient.spill import SpillStore
from node.partition.queues.update import LetterRoute
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.objects.virtual_hosts import host_in_force
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.earlier_ttls import keeps_expiries
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS, values_of
from node.store.metadata.policies.queues import exclusive_config
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.names import escape
from node.store.storage.spill_files import SpillFiles
from node.v1 import transient_pb2 as pb
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH_DLX, DeathReason, QueueConfig
from quorumq.v1.records_pb2 import Record

PROBE = peer_method("transient.probe", pb.TransientProbeRequest, pb.TransientProbeResponse)

NODE_QUEUES_MAX = 10_000

_PROBE_TIMEOUT_S = 1.0
_REMOVAL_WAIT_S = 2.0
_RECORD_AFTER_S = 1.0  # An announced queue that lasts so long gets its catalog object.
# The expiry ends a mailbox whose consumer was refused.
_MAILBOX = QueueConfig(auto_delete=True, idle_expiry_ms=30_000)


class _Announced(NamedTuple):
    closed: asyncio.Event  # set when the queue ends
    task: asyncio.Task[None]  # ends with the withdrawal of the announcement


class _Declarations:
    """Tracks this node's exclusive queues in the catalog."""

    def __init__(self) -> None:
        self.queues: dict[InMemoryQueue, None] = {}  # These were announced, or seen in the catalog.
        self.announced: dict[InMemoryQueue, _Announced] = {}  # until they are withdrawn
        self.pending: list[str] = []  # the keys of the declarations in progress
        self.checked_edits = 0  # At this count of edits, `queues` was compared with the catalog.

    @contextmanager
    def declaring(self, key: str) -> Iterator[None]:
        self.pending.append(key)
        try:
            yield
        finally:
            self.pending.remove(key)


class _PolicyUpdates:
    """Reconfigures the held queues whenever a policy changes."""

    def __init__(
        self, router: PartitionRouter, held: dict[bytes, InMemoryQueue], tasks: TaskGroup
    ) -> None:
        self._catalog = router.catalog
        self._held = held
        self._applied_changes = router.catalog.policy_changes
        self._tasks = KeyedTasks(tasks, "transient policies")
        router.watch_catalog(self._catalog_changed)

    def apply(self, queue: InMemoryQueue) -> None:
        matched = policies_of(self._catalog).matching(
            queue.target.subject(self._catalog, queue.declared)
        )
        config, retry_delays_ms = exclusive_config(queue.declared, matched)
        queue.configure(config, retry_delays_ms, keeps_expiries=keeps_expiries(matched))

    def _catalog_changed(self) -> None:
        if self._held and self._applied_changes != self._catalog.policy_changes:
            self._tasks.start("", self._follow_policies)

    async def _follow_policies(self) -> None:
        while self._applied_changes != self._catalog.policy_changes:
            self._applied_changes = self._catalog.policy_changes
            async for queue in paced(list(self._held.values())):
                self.apply(queue)


class TransientQueues:
    """Holds this node's queues by their tokens, and implements `InMemoryQueueHost`.

    A queue is held before its object is proposed, and its token is never held again. An object
    whose node does not hold its token can therefore be deleted by anybody at any time.
    """

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        objects: CatalogObjects,
        counters: NodeCounters,
        tasks: TaskGroup,
        *,
        known: TransientDirectory,
        spread: Callable[[], Awaitable[object]],
        spill_files: SpillFiles,
        events: EventLog,
        dead_letters: MemoryLetters,
    ) -> None:
        """`spread` returns when the other nodes route by this node's version of the catalog."""
        self.directory = known
        self.budget = TransientBudget(counters)
        self.spill = SpillStore(spill_files, counters, tasks)
        self.prepared = PreparedCopies(cluster, self.spill, self._is_gone)
        self.counters = counters
        self.running_clock: Timers = cluster.running_clock
        self.load = cluster.load
        reports = TransientEvents(objects.catalog, events)
        self.report_drop = reports.dropped
        self.report_end = reports.ended
        self._dead_letters = dead_letters
        self._cluster = cluster
        self._objects = objects
        self._tasks = tasks
        self._spread = spread
        self._held: dict[bytes, InMemoryQueue] = {}
        self._owners: dict[InMemoryQueue, QueueOwner] = {}
        self._declared = _Declarations()
        self._policies = _PolicyUpdates(router, self._held, tasks)
        self._links: dict[int, TransientLink] = {}
        self._reaper = TransientReaper(
            cluster, self.directory, self._held, self._close_lost, reports.lost
        )
        self._announcements = Announcements(
            cluster, router, self.directory, tasks, self._is_taken, self._has_ended
        )
        self.fetch_announcements = self._announcements.fetch_earlier
        cluster.calls.serve(FORWARD, ForwardingReceiver(self._enqueue, self.spill).serve)
        cluster.calls.serve(PROBE, self._serve_probe)
        tasks.start(self._reaper.delete_orphans(), name="transient orphans")
        tasks.start(while_leading(cluster.machine, self._reaper.delete_abandoned), name="reaper")
        tasks.start(self._reaper.delete_closed(), name="transient deletions")

    @property
    def queues(self) -> list[InMemoryQueue]:
        """Returns this node's queues and mailboxes."""
        return list(self._held.values())

    def held(self, token: bytes) -> InMemoryQueue | None:
        return self._held.get(token)

    def find(self, namespace: str, name: str) -> TransientTarget | None:
        """Returns where a message for this queue or reply address goes, as this node knows it."""
        if name.startswith(directory.REPLY_PREFIX):
            return directory.reply_target(name)
        try:
            return self.directory.get(f"{namespace}/{escape(name)}")
        except RequestRefused:
            return None

    def submit(
        self, target: TransientTarget, data: bytes, done: Completion, transaction: bytes = b""
    ) -> None:
        """Sends a serialized record to a queue, in the order of the calls. `done` is called once,
        possibly before this returns. With a `transaction`, the record is only prepared."""
        node_id = target.node_id
        if node_id == self._cluster.node_id:
            refused = self._enqueue(target.token, data, transaction)
            if self.spill.is_behind:
                queue = self.held(target.token)
                if queue and queue.is_spilling:  # A late answer slows the publisher down.
                    return self.spill.when_caught_up(partial(done, refused))
            return done(refused)
        if target.is_mailbox and self._is_gone(target):
            return done(None)
        if (link := self._links.get(node_id)) is None:
            link = TransientLink(node_id, self._cluster, self._is_gone, self.counters, self._tasks)
            self._links[node_id] = link
        return link.submit(target, data, done, transaction)

    @property
    def has_room(self) -> bool:
        """Returns whether the nodes that answer keep up with their messages, and the disk too."""
        is_congested = self._links and any(link.is_congested for link in self._links.values())
        return not (is_congested or self.spill.is_congested)

    async def room(self) -> None:
        for link in list(self._links.values()):
            await link.room()
        if self.spill.is_congested:
            await self.spill.caught_up()

    def new_owner(self, on_lost: Callable[[str], None]) -> QueueOwner:
        return QueueOwner(on_lost, self.await_removals)

    def open_mailbox(self, owner: QueueOwner) -> InMemoryQueue:
        """Returns a queue for replies, which ends with its consumer and is not in the catalog."""
        mailbox = self._hold(directory.new_reply_target(self._cluster.node_id), _MAILBOX, owner)
        mailbox.touch()
        return mailbox

    async def has_mailbox(self, address: str) -> bool:
        target = directory.reply_target(address)
        return target is not None and not self._is_gone(target) and bool(await self._probe(target))

    async def lookup(
        self, key: str, owner: QueueOwner | None, deadline: Deadline
    ) -> InMemoryQueue | None:
        """Returns the owner's queue, or None if no transient queue has the key.

        It raises QueueLocked for another connection's queue. If that queue's node does not answer,
        the call waits for the queue's deletion until the deadline.
        """
        while (target := self.directory.get(key)) is not None:
            queue = self._held.get(target.token)
            if queue is not None and self._owners[queue] is owner:
                return queue
            # A client that has failed over takes the name from its earlier connection.
            claimant = b"" if owner is None else owner.claimant
            is_successor = bool(claimant) and claimant == target.claimant
            is_held = False if is_successor else await self._probe(target)
            if is_held or (is_held is None and deadline.left_s() < _PROBE_TIMEOUT_S):
                raise QueueLocked(target.name)
            if is_held is None:
                await asyncio.sleep(RETRY_S)
            else:
                self.directory.drop_announced(target)
                await self._objects.delete(partial(self._object_of, target), deadline)
        return None

    async def stop(self, *, within_s: float) -> None:
        """Frees the names of this node's queues, so that clients can redeclare them at once."""
        for queue in self.queues:
            queue.close(Ending.NODE_LOST)
        if within_s > 0:
            await wait_at_most(within_s, self._await_closed())

    def has_dead_letter_room(self, queue: TransientTarget, route: LetterRoute) -> bool:
        return self._dead_letters.has_room(namespace_of(queue.key), route)

    def dead_letter_wait_reason(self, queue: TransientTarget, route: LetterRoute) -> str:
        return self._dead_letters.wait_reasons.get((namespace_of(queue.key), route), "")

    def wall_ms(self) -> int:
        return self._cluster.time.now_ms()

    def dead_letter(
        self,
        queue: TransientTarget,
        record: Record,
        reason: DeathReason,
        route: LetterRoute,
        on_end: Callable[[bool], None] | None = None,
        explanation: str = "",
    ) -> None:
        namespace = namespace_of(queue.key)
        self._dead_letters.submit(
            namespace, queue.name, [record], reason, route, on_end, explanation
        )

    def queue_closed(self, target: TransientTarget) -> None:
        queue = self._held.pop(target.token)
        del self._owners.pop(queue).queues[queue]
        self._declared.queues.pop(queue, None)
        self.counters.transient_queues_now = len(self._declared.queues)
        self.directory.drop_announced(target)
        if (announced := self._declared.announced.get(queue)) is not None:
            announced.closed.set()
        if self.directory.is_recorded(target):
            self._reaper.discard(queue.key)

    async def await_removals(self) -> None:
        await self._await_closed()
        await self._spread()

    async def _await_closed(self) -> None:
        """Waits briefly until the announcements and objects of the closed queues are gone."""
        deadline = Deadline(_REMOVAL_WAIT_S)
        if ending := [one.task for one in self._declared.announced.values() if one.closed.is_set()]:
            await asyncio.wait(ending, timeout=deadline.left_s())
        await self._reaper.await_discarded(deadline.left_s())

    async def create(
        self, key: str, name: str, config: QueueConfig, owner: QueueOwner, deadline: Deadline
    ) -> InMemoryQueue | None:
        """Returns None if another transient queue has taken the name."""
        if len(self._declared.queues) + len(self._declared.pending) >= NODE_QUEUES_MAX:
            text = f"this node has {NODE_QUEUES_MAX} exclusive queues, the maximum"
            raise RequestRefused("QUOTA", text, limit=("transient_queues", NODE_QUEUES_MAX))
        node_id = self._cluster.node_id
        token = directory.new_token()
        target = TransientTarget(
            name=name,
            key=key,
            node_id=node_id,
            token=token,
            claimant=owner.claimant,
            dead_letters_refused=config.overflow == QUEUE_OVERFLOW_REJECT_PUBLISH_DLX,
        )
        queue = self._hold(target, config, owner)
        may_announce = self._may_announce(target)
        try:
            with self._declared.declaring(key):
                if may_announce and await self._announcements.announce(target):
                    self._follow_announced(queue)
                elif not await self._record(queue, deadline):
                    queue.close()
                    return None
        except BaseException:  # If the command commits later, a scan deletes its object.
            queue.close()
            raise
        if queue.is_closed:
            raise _owner_closed()
        self._declared.queues[queue] = None
        self.counters.transient_queues_now = len(self._declared.queues)
        self._declared.checked_edits = 0  # The next `_close_lost` must check this queue too.
        return queue

    def _may_announce(self, target: TransientTarget) -> bool:
        if not target.is_temporary:
            return False
        host = host_in_force(self._objects.catalog, namespace_of(target.key))
        if host is not None and host.HasField("queues_max"):
            return False  # Only the catalog can enforce that limit.
        return self._announcements.may_announce(target.key)

    def _follow_announced(self, queue: InMemoryQueue) -> None:
        closed = asyncio.Event()
        if queue.is_closed:
            self.directory.drop_announced(queue.target)
            closed.set()
        try:
            task = self._tasks.start(self._end_announcement(queue, closed), name="announced queue")
        except TaskGroupClosing:
            raise RequestRefused("NODE_DRAINING", "the node is stopping") from None
        self._declared.announced[queue] = _Announced(closed, task)

    async def _end_announcement(self, queue: InMemoryQueue, closed: asyncio.Event) -> None:
        """Withdraws the announcement once the queue has ended, or all nodes have its object."""
        # After this time, other nodes may have taken this one for dead and dropped the messages.
        deadline = Deadline(OWNER_SILENCE_MS / 1000)
        await wait_at_most(_RECORD_AFTER_S, closed.wait())
        await self._keep_recording(queue, deadline)
        is_recorded = self.directory.is_recorded(queue.target)
        if queue.is_closed:
            if is_recorded:
                self._reaper.discard(queue.key)
        elif is_recorded and deadline.left_s():
            await self._spread()
        else:
            self._lose(queue)
        await self._announcements.withdraw(queue.target)
        del self._declared.announced[queue]
        self._declared.checked_edits = 0  # The next `_close_lost` must check this queue too.

    async def _keep_recording(self, queue: InMemoryQueue, deadline: Deadline) -> None:
        """Tries to create the object of an announced queue, until it exists or the name is lost."""
        while not queue.is_closed and deadline.left_s():
            try:
                with self._declared.declaring(queue.key):
                    await self._record(queue, deadline)
            except QueueLocked:
                return
            except RequestRefused:
                await asyncio.sleep(RETRY_S)
            else:
                return

    async def _record(self, queue: InMemoryQueue, deadline: Deadline) -> bool:
        """Creates the queue's object. Returns False if a transient queue already has the key."""
        make = partial(self._declaration, queue.target, queue.declared)
        return await self._objects.write(make, deadline) is not None

    def _is_taken(self, key: str) -> bool:
        is_known = self.directory.get(key) is not None or self._has_replicated_queue(key)
        return is_known or key in self._declared.pending

    def _has_replicated_queue(self, key: str) -> bool:
        """A replicated queue has either an object, or only a subscription called `queue`."""
        catalog = self._objects.catalog
        if (row := catalog.objects.get((QUEUE_KIND, key))) is not None:
            return bool(row.topic_id)
        topic = catalog.topic_by_name(key)
        return topic is not None and catalog.subscription_by_name(topic.number, "queue") is not None

    def _declaration(
        self, target: TransientTarget, config: QueueConfig, request_id: int
    ) -> PutObject | None:
        """Returns the command that creates the queue's object, or None if it exists or another
        transient queue has the key. Raises QueueLocked if a replicated queue has it."""
        current = self.directory.get(target.key)
        if current is not None and (current.revision or current.token != target.token):
            return None
        if self._has_replicated_queue(target.key):
            raise QueueLocked(target.name)
        definition = target.definition()
        shown = values_of(config, (*DEAD_LETTER_FIELDS, "shows_delivery_count"))
        definition.config.CopyFrom(QueueConfig(**shown))
        return PutObject(
            kind=QUEUE_KIND,
            name=target.key,
            value=definition.SerializeToString(),
            revision=0,
            request_id=request_id,
        )

    def _hold(
        self, target: TransientTarget, config: QueueConfig, owner: QueueOwner
    ) -> InMemoryQueue:
        if owner.is_closed:
            raise _owner_closed()
        queue = self._held[target.token] = InMemoryQueue(target, config, self)
        if policies_of(self._objects.catalog):
            self._policies.apply(queue)
        self._owners[queue] = owner
        owner.queues[queue] = None
        return queue

    def _close_lost(self) -> None:
        """Ends the queues whose objects were deleted while this node could not be heard."""
        if self._declared.checked_edits == self._objects.catalog.edits:
            return
        self._declared.checked_edits = self._objects.catalog.edits
        declared = [q for q in self._declared.queues if q not in self._declared.announced]
        for queue in [q for q in declared if not self.directory.has(q.target)]:
            self._lose(queue)

    def _lose(self, queue: InMemoryQueue) -> None:
        self.counters.transient_lost_queues += 1
        owner = self._owners.get(queue)  # An earlier loss may have closed its connection.
        if owner is not None and not owner.is_closed:
            text = f"exclusive queue '{queue.name}' was deleted: its node was silent"
            owner.on_lost(text + (", or its client has reconnected" if owner.claimant else ""))
        queue.close()

    def _enqueue(self, token: bytes, data: bytes, transaction: bytes) -> RequestRefused | None:
        """Returns the queue's refusal, if any. A message for a deleted queue is dropped."""
        if (queue := self._held.get(token)) is None:
            return None
        if transaction:
            return self.prepared.add(transaction, queue, data)
        return queue.intake.put(data)

    def _is_gone(self, target: TransientTarget) -> bool:
        if target.is_mailbox:
            return self._reaper.is_dead(target.node_id)
        return not self.directory.has(target)

    def _object_of(self, target: TransientTarget) -> StoredObject | None:
        is_there = self.directory.is_recorded(target)
        return self._objects.catalog.objects[QUEUE_KIND, target.key] if is_there else None

    async def _has_ended(self, target: TransientTarget) -> bool:
        return self._reaper.is_dead(target.node_id) or await self._probe(target) is False

    async def _probe(self, target: TransientTarget) -> bool | None:
        """Returns whether the queue's node holds it, or None if the node does not answer."""
        request = pb.TransientProbeRequest(token=target.token)
        answer = await self._cluster.calls.try_ask(target.node_id, PROBE, request, _PROBE_TIMEOUT_S)
        return None if answer is None else answer.is_held

    async def _serve_probe(self, request: pb.TransientProbeRequest) -> pb.TransientProbeResponse:
        return pb.TransientProbeResponse(is_held=request.token in self._held)


def _owner_closed() -> RequestRefused:
    return RequestRefused("OPERATION_CONFLICT", "the connection has closed")
