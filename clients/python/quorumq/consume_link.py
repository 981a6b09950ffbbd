"""The stream of a consumer: to any node, begun anew through another one whenever it breaks.

A session outlives its streams. Who comes back names it, and the last lease that arrived of each
partition: so what was on its way is sent again, and what the program holds stays with it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from functools import partial

from grpc import StatusCode

from quorumq import methods
from quorumq.channel import CallFailed, Channel, RequestStream, method
from quorumq.connection import (
    CONNECT_TIMEOUT_S,
    METADATA_TIMEOUT_S,
    Connection,
    NodeConnection,
    backoff_s,
    is_throttled,
    report,
)
from quorumq.enlisting import EnlistedRecords
from quorumq.errors import (
    Closed,
    ConnectionLost,
    QuorumqError,
    SessionLost,
    Unavailable,
    Unreachable,
    from_message,
    from_status,
)
from quorumq.fetching import LEFT_NODE_AVOIDED_S, Patience, Responses, note_status
from quorumq.inbox import Inbox
from quorumq.light_stream import LightStreamSwitch
from quorumq.loss_reporter import LossReporter
from quorumq.outage import Outage
from quorumq.settling import SMALL_WINDOW, Settler
from quorumq.stream_positions import StreamPositions
from quorumq.tasks import Tasks
from quorumq.v1 import messaging_pb2
from quorumq.v1.columns_pb2 import OpaqueConsumeResponse
from quorumq.v1.messaging_pb2 import ConsumeRequest

BACK_S_MAX = 3.0
LEAVE_S_MAX = 0.5  # No heartbeat is sent meanwhile.
SERVES_OTHERS_S = 60.0
SILENCE_S_MAX = 20.0  # nodes say something every 15 s at least
TROUBLE_TOLD_S = 20.0  # by then a new stream has heard of all partitions without a leader
SLOW_NETWORK_S = 60.0  # two streams that fell silent within it are taken for a slow network
LEADERS_CHECKED_S = 5.0  # the interval, while a node reports a partition without one
HEARTBEATS = 5  # per session timeout: most of it is left when the node is lost
_HEARTBEAT_STEPS = 3  # per interval
_TIMER_SLACK_S = 0.02  # Timers can fire early by the resolution of the clock.

# Batches travel as bytes, see read_batch.py.
_CONSUME = method(methods.CONSUME.path, methods.CONSUME.kind, ConsumeRequest, OpaqueConsumeResponse)
_Stream = RequestStream[ConsumeRequest, OpaqueConsumeResponse]


class ConsumeLink:
    """`opening`: the first message of the first stream; those of later ones are made from it."""

    def __init__(
        self,
        connection: Connection,
        opening: messaging_pb2.OpenSession,
        *,
        inbox: Inbox,
        positions: StreamPositions,
        timeout_s: float,
    ) -> None:
        self.is_open = False
        self.outage = Outage(opening.topic)
        self._losses = LossReporter(opening.topic, opening.subscription)
        self.settler = Settler(
            self._wake_writer,
            positions=positions,
            give=inbox.give,
            drop=inbox.drop,
            on_lost=self._losses.leases_lost,
            window_records=opening.window_records,
            lease_ms=opening.lease_ms,
        )
        self.settler.holder = EnlistedRecords(opening, inbox, self.settler, self._replace_session)
        self._stream: _Stream | None = None
        self._is_session_unwanted = False
        self._connection = connection
        self._opening = opening
        self._inbox = inbox
        self._timeout_s = timeout_s
        self._heartbeat_s = opening.session_timeout_ms / 1000 / HEARTBEATS
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._wake = asyncio.Event()
        self._has_new_window = False
        self._is_closing = False
        self._failures = 0
        self._patience = Patience()
        self._silent_at: deque[float] = deque(maxlen=2)  # when the last streams fell silent
        self._queued: dict[int, None] = {}  # partitions that gave records of a queue
        self._failing_since: float | None = None
        self._leader_watch: asyncio.Task[None] | None = None
        self._damage: dict[int, str] = {}  # by partition, as the program was told
        self._tasks = Tasks(report)
        # A window that adapts begins at its maximum here, and grows if the consumer is fast.
        self._has_small_window = opening.window_records <= SMALL_WINDOW
        self._switch = LightStreamSwitch(self._tasks, self._wake_writer)
        self._moves_to: Channel | None = None  # set when the stream ends in order to move there
        self._is_light = False  # The current stream is on the light channel.

    async def run(self) -> None:
        """Returns when the session was closed in order. Raises why it can not go on."""
        with suppress(QuorumqError):  # who opens the session is told what is wrong with the topic
            await self._connection.topic(self._opening.topic, timeout_s=METADATA_TIMEOUT_S)
        throttling: NodeConnection | None = None  # Another node would have a quota of its own.
        while True:
            if self._connection.closed:
                raise Closed("the client is closed")
            node = throttling or self._connection.pick_for(self._opening.topic)
            try:
                await node.channel.ready(CONNECT_TIMEOUT_S)
                await self._talk_to(node)
                if self._is_closing:
                    return
                error: QuorumqError = ConnectionLost(f"{node.endpoint} ended the stream")
            except CallFailed as failure:
                error = from_status(failure.code, failure.details, failure.trailers, is_stream=True)
            except ConnectionLost as lost:
                error = lost
            self.outage.stream_failed(node.endpoint, error)
            throttling = node if is_throttled(error) else None
            await self._failed(node, error)
            if self._is_closing and isinstance(error, SessionLost):
                return

    def set_window(self, records: int) -> None:
        """0 = nothing more is to be sent."""
        if records != self._opening.window_records:
            self._opening.window_records = records
            self._has_new_window = True
            self._wake_writer()

    def close_session(self) -> None:
        """When all settlements are answered; `run` ends then. Nodes release what is still held. For
        commits they wait themselves, in each partition alone: one may have no leader."""
        self._is_closing = True
        self.settler.hurry()
        self.settler.positions.tell_all_again()  # what was refused a moment ago
        self._wake_writer()

    def _replace_session(self) -> None:
        """Leaves the session to its timeout, and opens another one."""
        self._is_session_unwanted = True
        if self._stream is not None:
            self._stream.cancel()

    async def close(self) -> None:
        self._losses.close()
        await self._tasks.close()

    # ------------------------------------------------------------------------------------ streams

    async def _talk_to(self, node: NodeConnection) -> None:
        """Returns when the node has ended the stream."""
        while True:
            await self._talk(node, node.channel)
            if (light := self._moves_to) is None:
                return
            try:
                await self._talk(node, light)
                return
            except CallFailed as failure:
                self._switch.pause()
                # Only the event loop answers pings on that channel, so a program that blocks the
                # loop loses the connection. The usual channel shows whether the node has failed.
                if failure.code is not StatusCode.UNAVAILABLE or failure.trailers:
                    raise
            await node.channel.ready(CONNECT_TIMEOUT_S)

    async def _talk(self, node: NodeConnection, channel: Channel) -> None:
        if self._is_session_unwanted:
            self._is_session_unwanted = False
            self._opening.ClearField("session_id")
            self._inbox.lose_all(self.settler)
        stream = self._stream = channel.bidi_stream(_CONSUME)
        self.settler.begin_stream()
        self._switch.reset()
        self._moves_to, self._is_light = None, channel is self._moves_to
        writer = self._tasks.start(self._write_all(stream), name=f"writer to {node.endpoint}")
        responses = Responses(stream, node, silence_s_max=lambda: SILENCE_S_MAX)
        try:
            await self._take_all(node, responses)
        except CallFailed as failure:
            if self._moves_to is None or failure.code is not StatusCode.CANCELLED:
                raise
        finally:
            self._stream = None
            responses.close()
            writer.cancel()
            self._check_heartbeat()
            if responses.is_silent:
                self._silent_at.append(asyncio.get_running_loop().time())

    async def _write_all(self, stream: _Stream) -> None:
        loop = asyncio.get_running_loop()
        written_at = loop.time()
        try:
            opening, self._has_new_window = self._opening_now(), False
            await stream.write(ConsumeRequest(open=opening))
            while True:
                self._wake.clear()
                while (request := self._next_request()) is not None:
                    await stream.write(request)
                    written_at = loop.time()
                if self.settler.is_idle:
                    self._inbox.tell()  # who flushes: there may have been nothing to tell
                if self._is_closing and self.settler.may_close:
                    await self._are_back()
                    await stream.write(self._close_request())
                    await stream.done_writing()
                    return
                if self._switch.light is not None and not self._is_closing:
                    await self._leave(stream, self._switch.light)
                    return
                # One timer serves many writes, because a timer for each job is expensive.
                if self._heartbeat_timer is None:
                    if loop.time() + _TIMER_SLACK_S >= self._heartbeat_at(written_at):
                        await stream.write(ConsumeRequest(heartbeat=messaging_pb2.Heartbeat()))
                        written_at = loop.time()
                    due_at = self._heartbeat_at(written_at)
                    self._heartbeat_timer = loop.call_at(due_at, self._check_heartbeat)
                await self._wake.wait()
        except CallFailed:
            pass  # who reads the stream learns why it ended
        except Exception:
            stream.cancel()  # nobody would tell anything any more
            raise

    async def _leave(self, stream: _Stream, light: Channel) -> None:
        """Lets the node answer and end the stream, so that nothing has to be sent again."""
        self._moves_to = light
        await stream.done_writing()
        await asyncio.sleep(LEAVE_S_MAX)
        stream.cancel()

    def _heartbeat_at(self, written_at: float) -> float:
        """Rounds the time down, so that the heartbeats of many consumers wake their node once."""
        latest = written_at + self._heartbeat_s + _TIMER_SLACK_S
        step_s = self._heartbeat_s / _HEARTBEAT_STEPS
        return latest - latest % step_s if step_s else latest

    def _check_heartbeat(self) -> None:
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()
            self._heartbeat_timer = None
        self._wake_writer()

    async def _are_back(self) -> None:
        """A node gives back the partitions of a stream subscription that it knows to be ours: after
        a change of node it has to hear of them first."""
        with suppress(TimeoutError):
            async with asyncio.timeout(BACK_S_MAX):
                while not self.settler.positions.are_back:
                    await self._inbox.changed.wait()

    def _opening_now(self) -> messaging_pb2.OpenSession:
        opening = messaging_pb2.OpenSession()
        opening.CopyFrom(self._opening)
        opening.accept_attached_settled = opening.accept_more_settled = True
        opening.accept_more_attached = True
        if opening.session_id:
            opening.last_lease_ids.extend(self._inbox.last_leases())
            opening.last_offsets.extend(self.settler.positions.last_offsets())
        return opening

    def _close_request(self) -> ConsumeRequest:
        received = messaging_pb2.ReceivedLeases(last_lease_ids=self._inbox.last_leases())
        return ConsumeRequest(close=messaging_pb2.CloseSession(received=received))

    def _next_request(self) -> ConsumeRequest | None:
        if self._has_new_window:
            self._has_new_window = False
            window = messaging_pb2.SetWindow(window_records=self._opening.window_records)
            return ConsumeRequest(set_window=window)
        return self.settler.next_request()

    def _wake_writer(self) -> None:
        self._wake.set()

    async def _take_all(
        self, node: NodeConnection, responses: Responses[OpaqueConsumeResponse]
    ) -> None:
        leaderless: dict[int, None] = {}
        loop = asyncio.get_running_loop()
        all_told_at = loop.time() + TROUBLE_TOLD_S
        while (response := await responses.next()) is not None:
            if response.HasField("attached_settled"):
                for settled in (response.attached_settled, *response.more_settled[:]):
                    self.settler.answered(settled)
                self._inbox.tell()
            event = response.WhichOneof("event")
            if event == "delivery":
                delivery = response.delivery
                self._inbox.take(delivery, self.settler)
                if delivery.lease_id:
                    self._queued[delivery.partition] = None
                    self._switch.count_delivery()
            elif event == "opened":
                self._opened(node, response.opened)
                responses.limit_silence(partial(self._silence_s_max, response.opened))
            elif event == "status":
                had_trouble = bool(leaderless)
                note_status(leaderless, response.status)
                has_ended = had_trouble and not leaderless
                if has_ended or (not had_trouble and loop.time() > all_told_at):
                    self._patience = Patience()  # what comes now is no part of an earlier outage
                self._tell_damage(response.status)
            elif event == "go_away":
                node.avoid(LEFT_NODE_AVOIDED_S)
                raise ConnectionLost(f"{node.endpoint} is shutting down")
            else:
                self._take_other(event, response)
            if leaderless:
                self.outage.may_lack_leaders = True
                self._watch_leaders()
                self._check_patience(node, leaderless)
            if self._is_closing:
                self._wake_writer()  # it waits for the last answer
            if self.settler.window_records > SMALL_WINDOW:
                await asyncio.sleep(0)  # The program has the records before more is asked for.

    def _take_other(self, event: str | None, response: OpaqueConsumeResponse) -> None:
        if event == "settled":
            for settled in (response.settled, *response.more_settled):
                self.settler.answered(settled)
            self._inbox.tell()
        elif event == "committed":
            self.settler.committed(response.committed.result)
            self._inbox.tell()
        elif event == "verdicts":
            self.settler.retries.answered(response.verdicts)
            self._inbox.tell()
        elif event == "assigned":
            self.settler.lose_all(self.settler.positions.assigned(response.assigned))
            self._wake_writer()  # Reports of failures may have waited for it.
            self._inbox.tell()
        elif event == "revoked":
            lost = self.settler.positions.revoked(response.revoked.partition)
            self.settler.lose_all(lost)
            self._inbox.tell()
        elif event == "heartbeat":
            self._inbox.clock.synchronize(response.heartbeat.sent_at_ms)
        elif event == "record_skipped":
            self._inbox.skip(response.record_skipped)

    def _check_patience(self, node: NodeConnection, leaderless: dict[int, None]) -> None:
        # To come back to a queue costs seconds while a partition has no leader. So a node that
        # serves others is given time.
        stay_s = 0.0 if self._queued.keys() <= leaderless.keys() else SERVES_OTHERS_S
        if self._patience.is_over(leaderless, first_s=stay_s):
            text = f"{node.endpoint} knows no leader of {list(leaderless)}"
            raise ConnectionLost(text, reason="NO_LEADER")

    def _tell_damage(self, status: messaging_pb2.PartitionStatus) -> None:
        """Once: its leader says it again and again, until an operator cancels the record."""
        error = from_message(status.error)
        if error.reason == "CORRUPT" and self._damage.get(status.partition) != error.message:
            self._damage[status.partition] = error.message
            error.message = f"partition {status.partition}: {error.message}"
            self._inbox.put(error)

    def _opened(self, node: NodeConnection, opened: messaging_pb2.Opened) -> None:
        node.succeeded()
        if self._has_small_window and opened.allows_second_connection and not self._is_light:
            self._switch.watch(node.channel)
        self._inbox.clock.synchronize(opened.sent_at_ms)
        self._losses.session_opened(opened.session_timeout_ms)
        self._failures = 0
        self._failing_since = None
        self._opening.session_id = opened.session_id
        self._opening.topic_id = opened.topic_id
        self._opening.subscription_id = opened.subscription_id
        self._heartbeat_s = opened.session_timeout_ms / 1000 / HEARTBEATS
        self._check_heartbeat()
        self.is_open = True
        self.outage.stream_opened()
        self._inbox.tell()

    def _silence_s_max(self, opened: messaging_pb2.Opened) -> float:
        """A node whose machine is lost closes no connection. It has to be left before the session
        or a lease ends. But on a slow network a large delivery would then never arrive."""
        since = asyncio.get_running_loop().time() - SLOW_NETWORK_S
        is_slow = sum(at > since for at in self._silent_at) == 2
        if is_slow or not opened.heartbeat_interval_ms:
            return SILENCE_S_MAX
        return min(2 * opened.heartbeat_interval_ms / 1000, SILENCE_S_MAX)

    async def _failed(self, node: NodeConnection, error: QuorumqError) -> None:
        """Wait as long as there is reason to. Raises `error` if there is no hope."""
        if error.reason == "SESSION_REPLACED":
            # Nobody else knows the session. So it was an older stream of this consumer, whose node
            # was cut off and came back: to open the session again ends that one for good.
            pass
        elif isinstance(error, SessionLost):
            self._losses.session_lost(error, records=sum(held.left for held in self.settler.held))
            self._opening.ClearField("session_id")
            self._inbox.lose_all(self.settler)
        elif await self._connection.others_accept(node, error):
            return
        elif not (error.retriable or not error.outcome_known):
            raise error
        if isinstance(error, ConnectionLost | Unreachable) or error.reason == "NODE_DRAINING":
            node.failed()
            self._losses.connection_lost()
        self._failures += 1
        now = asyncio.get_running_loop().time()
        if self._failing_since is None:
            self._failing_since = now
        elif now - self._failing_since > self._timeout_s:
            self._failing_since = None  # tell once in a while, and go on trying
            self._inbox.put(error)
        if error.retry_after_ms is not None:
            await asyncio.sleep(error.retry_after_ms / 1000)
        elif self._failures > 1:  # the first time, another node can be asked at once
            await asyncio.sleep(backoff_s(self._failures, self._connection.rng))

    def _watch_leaders(self) -> None:
        if self._leader_watch is None or self._leader_watch.done():
            name = f"leaders of {self._opening.topic}"
            self._leader_watch = self._tasks.start(self._tell_outage(), name=name)

    async def _tell_outage(self) -> None:
        """Once in a while, as long as no partition at all has a leader: else the program waits
        without knowing for what."""
        topic, now = self._opening.topic, asyncio.get_running_loop().time
        told_at = now()
        while True:
            await asyncio.sleep(min(LEADERS_CHECKED_S, self._timeout_s))
            try:
                found = await self._connection.metadata([topic], timeout_s=METADATA_TIMEOUT_S)
            except QuorumqError:
                return  # Its streams fail too, which is reported elsewhere.
            if any(row.HasField("leader") for known in found.topics for row in known.partitions):
                return
            if now() - told_at >= self._timeout_s:
                told_at = now()
                text = f"no partition of {topic} has a leader"
                self._inbox.put(Unavailable(text, reason="NO_LEADER"))
