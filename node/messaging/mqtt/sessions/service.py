"""Opens, describes and deletes persistent sessions. It runs on every node.

A persistent MQTT session is a named queue, whose partition also stores its packet ids and expiry.
Each connection opens it with a higher *epoch*. To *abandon* a session is to mark it as offline for
a connection that could not close it.

`user` is the name that is shown for a session, and `owner` decides who may take it over. A *group*
is the session's partition, whose leader (leader.py) *pushes* new records to the connection's node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from google.protobuf.empty_pb2 import Empty

from cluster.api import Changes, Cluster
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import QUICK_RETRY_S, RETRY_S
from node.base.read_ahead import ReadAheadBudget
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.delivery.dead_letters.check import DeadLetterCheck
from node.delivery.queue.pauses import QueuePauses
from node.log.events.service import EventLog
from node.log.produce.publisher import BatchingPublisher
from node.messaging.mqtt.sessions.calls import SessionCalls, SessionContext
from node.messaging.mqtt.sessions.leader import PUSH, SessionLeader
from node.messaging.mqtt.sessions.names import client_id_of, queue_name, session_key, session_spec
from node.messaging.mqtt.sessions.receipts import ReceiptStore
from node.messaging.mqtt.sessions.session import PersistentSession, SessionReceiver
from node.messaging.mqtt.sessions.users import UserSessions
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.replicated.views import BrokerCall
from node.messaging.routing.copies import CopySender
from node.messaging.transactions.steps import StepRunner
from node.partition.mqtt_session import CONNECTED
from node.partition.mqtt_session import NEVER_EXPIRES as NEVER_EXPIRES
from node.partition.mqtt_session import ROOT_OWNER as ROOT_OWNER
from node.store.metadata.events.model import EventCaller, StoredEvent
from node.store.metadata.events.resources import Target
from node.store.metadata.partition_router import PartitionRouter, topic_deleted
from node.store.metadata.remnants import DeletionPlan
from node.v1 import mqtt_sessions_pb2 as pb

OPEN_S = 20.0
_GONE = ("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND")

DeleteUnbound = Callable[[NamedQueue, Callable[[Call], Awaitable[None]], Call], Awaitable[None]]


class SessionView(NamedTuple):
    client_id: str
    user: str
    node_id: int  # 0 means that the client is offline.
    expiry_s: int
    expires_in_ms: int | None
    ready: int
    in_flight: int
    dropped: int  # by the limits of the backlog
    expired: int


class PersistentSessions:
    """The entry point to sessions. It checks no rights or quotas, and raises RequestRefused.

    `delete_unbound` runs a deletion after removing most of the queue's bindings.
    """

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        *,
        declarations: QueueDeclarations,
        publisher: BatchingPublisher,
        copies: CopySender,
        steps: StepRunner,
        read_ahead: ReadAheadBudget,
        pauses: QueuePauses,
        delete_unbound: DeleteUnbound,
        dead_letter_check: DeadLetterCheck,
        events: EventLog,
        tasks: TaskGroup,
    ) -> None:
        self._router = router
        self._declarations = declarations
        self._delete_unbound = delete_unbound
        self._dead_letter_check = dead_letter_check
        self._events = events
        self._leader = SessionLeader(cluster, router, self._delete_ended, tasks)
        self._calls = SessionCalls(router, self._leader)
        self._context = SessionContext(
            router, self._calls, publisher, tasks, cluster.time.now_ms, read_ahead, pauses
        )
        self._receipts = ReceiptStore(self._context, steps, copies, cluster.platform.random)
        self.users = UserSessions(
            router.catalog,
            declarations,
            ask_owner=self._ask_owner,
            delete=partial(self._delete, describe=_user_deleted_event),
            tasks=tasks,
        )
        self._abandoning = KeyedTasks(tasks, "abandon session")
        # The sessions of this node's connections, by group and epoch.
        self._served: dict[int, dict[int, PersistentSession]] = {}
        # The served sessions with a Raft group of their own, which `changed_shared` never lists.
        self._dedicated: dict[int, None] = {}
        cluster.calls.serve(PUSH, self._serve_push)
        cluster.on_change(self._catalog_changed)

    async def open(
        self,
        namespace: str,
        client_id: str,
        receiver: SessionReceiver,
        *,
        epoch: int,
        clean_start: bool,
        expiry_s: int,
        user: str = "",
        owner: str = "",
    ) -> PersistentSession | None:
        """Resumes, replaces or creates a client's session, and fences its earlier connections.

        Returns None if no session is resumed and none needs to outlive the connection.
        """
        key = session_key(namespace, client_id)
        deadline = Deadline(OPEN_S)
        opening = pb.MqttOpening(
            node_id=self._router.node_id, user=user, expiry_s=expiry_s, clean_start=clean_start
        )
        opening.owner = owner
        while True:
            try:
                queue = await self._queue_for(key, client_id, owner, creates=expiry_s > 0)
                if queue is None:
                    return None
                opening.subscription_id = queue.subscription_id
                change = pb.MqttSessionChange(epoch=epoch, open=opening)
                if (session := await self._open(queue, change, receiver, deadline)) is not None:
                    return session
                # The stored session has ended. The next attempt creates a new one, so dead letters
                # cannot keep the client out.
                describe = partial(_clean_start_event, user) if clean_start else self._expiry_event
                has_letters = await self._plan_deletion(queue) is not DeletionPlan.DELETE_ALL
                await self._delete(queue, describe, spares_letters=has_letters)
                if not expiry_s:
                    return None
            except RequestRefused as refused:
                may_retry = refused.reason in _GONE or refused.is_temporary
                if not may_retry or not deadline.left_s():
                    self._abandoning.start((key, epoch), self._try_abandon, key, epoch)
                    raise
                await asyncio.sleep(QUICK_RETRY_S)
                await self._declarations.refresh(BrokerCall())
            except asyncio.CancelledError:
                self._abandoning.start((key, epoch), self._try_abandon, key, epoch)
                raise

    async def abandon(self, namespace: str, client_id: str, epoch: int) -> None:
        """Starts the expiry of a session whose connections up to `epoch` are gone."""
        await self._abandon(session_key(namespace, client_id), epoch)

    async def describe(self, queue: NamedQueue, deadline: Deadline) -> SessionView:
        group_id = self._group_id(queue)
        status = await self._router.ask(group_id, self._calls.describe, Empty(), deadline)
        state = status.state
        return SessionView(
            client_id=client_id_of(queue) or "",
            user=state.user,
            node_id=state.node_id if state.phase == CONNECTED else 0,
            expiry_s=state.expiry_s,
            expires_in_ms=status.expires_in_ms if status.HasField("expires_in_ms") else None,
            ready=status.ready_records,
            in_flight=len(state.held) + len(state.released),
            dropped=state.dropped_records + status.trimmed_records,
            expired=status.expired_records,
        )

    def stop(self) -> None:
        self._leader.stop()
        for sessions in list(self._served.values()):
            for session in list(sessions.values()):
                session.end(RequestRefused("NODE_DRAINING", "the node is shutting down"))

    async def _queue_for(
        self, key: str, client_id: str, owner: str, *, creates: bool
    ) -> NamedQueue | None:
        """Returns the session's queue. If there is none, it `creates` one or returns None."""
        declarations = self._declarations
        call = BrokerCall()
        if creates and declarations.directory.get(key) is None:
            spec = session_spec(client_id, owner)
            await declarations.declare(key, queue_name(client_id), spec, call, counts_next=True)
        queue = await declarations.find(key, call, fresh=False)
        if queue is not None and client_id_of(queue) is not None:
            return queue
        if not creates:
            return None
        if queue is None:
            raise topic_deleted()
        raise RequestRefused("ALREADY_EXISTS", f"the queue {queue.name!r} is not an MQTT session")

    async def _open(
        self,
        queue: NamedQueue,
        change: pb.MqttSessionChange,
        receiver: SessionReceiver,
        deadline: Deadline,
    ) -> PersistentSession | None:
        """Returns None if the session has ended."""
        group_id = self._group_id(queue)
        epoch = change.epoch
        session = PersistentSession(
            self._context,
            queue,
            group_id,
            epoch,
            receiver,
            receipts=self._receipts,
            on_end=partial(self._remove, group_id, epoch),
        )
        # A push can overtake the answer, and the leader would take the connection for lost.
        self._served.setdefault(group_id, {})[epoch] = session
        self._note_placement(group_id)
        try:
            status = await self._log_opening(group_id, change, deadline)
        except BaseException:
            session.end(None)
            raise
        if status.state.phase != CONNECTED:
            session.end(None)
            return None
        self.users.note_owner(queue, status.state.owner)
        session.resume(status)
        return session

    async def _log_opening(
        self, group_id: int, change: pb.MqttSessionChange, deadline: Deadline
    ) -> pb.MqttSessionStatus:
        """Returns the state once no transaction of an earlier connection can change it."""
        while True:
            async with self._context.call_slots(group_id):
                status = await self._router.ask(group_id, self._calls.open, change, deadline)
            if status.state.phase != CONNECTED or not status.state.staged:
                return status
            await asyncio.sleep(RETRY_S)

    async def _ask_owner(self, queue: NamedQueue) -> str:
        group_id = self._group_id(queue)
        status = await self._router.ask(group_id, self._calls.describe, Empty(), Deadline(HOLD_S))
        return status.state.owner

    def _group_id(self, queue: NamedQueue) -> int:
        if (topic := self._router.catalog.topic_by_id(queue.topic_id)) is None:
            raise topic_deleted()
        return topic.group_ids[0]

    def _remove(self, group_id: int, epoch: int) -> None:
        sessions = self._served[group_id]
        del sessions[epoch]
        if not sessions:
            del self._served[group_id]
            self._dedicated.pop(group_id, None)

    async def _abandon(self, key: str, epoch: int) -> None:
        queue = self._declarations.directory.get(key)
        if queue is not None and client_id_of(queue) is not None:
            change = pb.MqttSessionChange(epoch=epoch, abandon=True)
            with ignoring(*_GONE, "READ_ONLY"):
                group_id = self._group_id(queue)
                async with self._context.call_slots(group_id):
                    await self._router.ask(group_id, self._calls.change, change, Deadline(HOLD_S))

    async def _try_abandon(self, key: str, epoch: int) -> None:
        with suppress(RequestRefused):  # The leader finds out later.
            await self._abandon(key, epoch)

    async def _delete(
        self,
        queue: NamedQueue,
        describe: Callable[[Target], StoredEvent],
        *,
        spares_letters: bool = False,
    ) -> None:
        target = Target.of_subscription(self._router.catalog, queue.subscription_id)
        if target is None or target.is_remnant:
            return
        delete = partial(self._declarations.delete, queue, spares_letters=spares_letters)
        async with self._events.deleting(target, describe(target)):
            await self._delete_unbound(queue, delete, BrokerCall())

    async def _plan_deletion(self, queue: NamedQueue) -> DeletionPlan:
        if (target := Target.of_subscription(self._router.catalog, queue.subscription_id)) is None:
            return DeletionPlan.DELETE_ALL
        return await self._dead_letter_check.plan(target)

    def _expiry_event(self, target: Target) -> StoredEvent:
        """Describes an expiry, whose cause is a policy if its limit is below the client's."""
        assert target.subscription is not None, "a session is a queue"
        local = self._router.led_here(target.topic.group_ids[0], loads=False)
        limit_ms = self._leader.offline_ms_max(target.subscription.subscription_id)
        if local is not None and 0 < limit_ms < local.store.machine.mqtt.state.expiry_s * 1000:
            return target.idle_expiry(limit_ms)
        return target.event("SessionExpiry", "the client was offline when its session expired")

    async def _delete_ended(self, number: int, subscription_id: str) -> None:
        """Deletes the session in the topic with this number. An empty id matches any session."""
        topic = self._router.catalog.topic(number)
        if not topic:
            return
        for queue in list(self._declarations.directory.of_topic(topic.name)):
            is_meant = subscription_id in ("", queue.subscription_id)
            if not is_meant or client_id_of(queue) is None:
                continue
            if (plan := await self._plan_deletion(queue)) is not DeletionPlan.POSTPONE:
                spares_letters = plan is DeletionPlan.SPARE_LETTERS
                await self._delete(queue, self._expiry_event, spares_letters=spares_letters)

    async def _serve_push(self, push: pb.MqttPush) -> pb.MqttPushResults:
        """Passes pushed records to their connections. UNSPECIFIED means that one is not here."""
        answer = pb.MqttPushResults()
        for records in push.sessions:
            session = self._served.get(records.group_id, {}).get(records.epoch)
            if session is None:
                answer.results.append(pb.MQTT_PUSH_RESULT_UNSPECIFIED)
            elif session.window.feed.push(records):
                answer.results.append(pb.MQTT_PUSH_RESULT_ACCEPTED)
            else:
                answer.results.append(pb.MQTT_PUSH_RESULT_BEHIND)
        return answer

    def _note_placement(self, group_id: int) -> None:
        if self._router.catalog.host_of(group_id) == group_id:
            self._dedicated[group_id] = None

    def _catalog_changed(self, changes: Changes) -> None:
        """Closes the connections whose sessions an operator has deleted."""
        if not self._served:
            return
        catalog = self._router.catalog
        changed = (
            self._served if changes.everything else (*catalog.changed_shared, *self._dedicated)
        )
        for group_id in list(changed):
            for session in list(self._served.get(group_id, {}).values()):
                if catalog.is_deleted(session.queue.subscription_id):
                    session.end(RequestRefused("SUBSCRIPTION_NOT_FOUND", "the session was deleted"))
                else:
                    self._note_placement(group_id)


def _clean_start_event(user: str, target: Target) -> StoredEvent:
    event = target.event("CleanStart", "the client asked for a clean session")
    return replace(event, caller=EventCaller(user or "anonymous", protocol="mqtt"))


def _user_deleted_event(target: Target) -> StoredEvent:
    return target.event("DeleteUser", "the user of the session was deleted")
