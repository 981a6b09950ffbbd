"""The consumer's end of a Consume stream, of either kind of subscription: what is said to it, in
order, as fast as it takes it."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from node.rpc.call import Call, Send
from node.rpc.errors import RequestRefused, bad_request, check_within, reason_of
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

HEARTBEAT_INTERVAL_MS_MAX = 15_000
WINDOW_RECORDS_MAX, WINDOW_BYTES = 100_000, 64 << 20
SESSION_TIMEOUT_MS_MIN, SESSION_TIMEOUT_MS_MAX = 5_000, 3_600_000
_OUT_BYTES_MAX = 1 << 20  # of deliveries that wait for the connection
_OUT_ANSWERS_MAX = 1_000  # and other messages


class ConsumerStream:
    """`draining`: the node goes away, and the consumer has to go elsewhere. `count_error` is given
    the reason of each trouble that the consumer is told of. `hold_ms`: how long the consumer keeps
    its records without being heard. `lacks_leader` is asked of its `partitions`. A Settled shares
    the message of the delivery after it if both fit into `attach_within_bytes`."""

    def __init__(
        self,
        call: Call | None,
        send: Send[wire.ConsumeResponse],
        *,
        draining: asyncio.Event,
        wall_ms: Callable[[], int],
        count_error: Callable[[str], None],
        hold_ms: int,
        partitions: Sequence[int],
        lacks_leader: Callable[[int], bool],
        attach_within_bytes: int = 0,
    ) -> None:
        self._attach_within_bytes = attach_within_bytes
        self._call = call
        self._send = send
        self._draining = draining
        self._wall_ms = wall_ms
        self._count_error = count_error
        # Half of a lease may be over when this node is lost, and the consumer notices that after
        # two intervals. The last sixth is for going to another node.
        self._interval_ms = min(
            max(hold_ms, SESSION_TIMEOUT_MS_MIN) // 6, HEARTBEAT_INTERVAL_MS_MAX
        )
        self._partitions = partitions
        self._lacks_leader = lacks_leader
        self._troubled: dict[int, bool] = {}  # as last told; whether by `_tell_leaderless`
        self._out: deque[wire.ConsumeResponse] = deque()
        self._out_bytes = self._out_answers = 0
        self._refused: RequestRefused | None = None
        self._is_closing = self._has_ended = False
        self._woken = asyncio.Event()
        self._written = asyncio.Event()
        self._is_silent = True

    @property
    def call(self) -> Call:
        assert self._call is not None, "a shared session has no caller"
        return self._call

    def say(self, **event: Any) -> None:
        response = wire.ConsumeResponse(**event)
        if "status" in event:
            self._note(response.status)
        elif self._out and "delivery" in event and self._out[-1].HasField("settled"):
            limit = self._attach_within_bytes
            if limit and self._out[-1].ByteSize() + response.ByteSize() <= limit:
                self._count(self._out[-1], -1)
                response.attached_settled.CopyFrom(self._out.pop().settled)
        self._count(response, 1)
        self._out.append(response)
        self._woken.set()

    def say_opened(self, consumer: own.OpenConsumer, *, topic_id: str, node_id: int) -> None:
        self.say(
            opened=pb.Opened(
                session_id=consumer.session_id,
                topic_id=topic_id,
                subscription_id=consumer.subscription_id,
                session_timeout_ms=consumer.session_timeout_ms,
                node_id=node_id,
                heartbeat_interval_ms=self._interval_ms,
                sent_at_ms=self._wall_ms(),
            )
        )

    async def room(self) -> None:
        """Returns when the connection can take more records."""
        while self._out_bytes > _OUT_BYTES_MAX:
            self._written.clear()
            await self._written.wait()

    async def room_for_answers(self) -> None:
        """Returns when the consumer has read most of what was answered: one that only asks is heard
        no further."""
        while self._out_answers > _OUT_ANSWERS_MAX:
            self._written.clear()
            await self._written.wait()

    def _note(self, status: wire.PartitionStatus) -> None:
        if status.HasField("error"):
            self._count_error(reason_of(status.error))
            self._troubled[status.partition] = False
        else:
            self._troubled.pop(status.partition, None)

    def _count(self, response: wire.ConsumeResponse, times: int) -> None:
        size = len(response.delivery.batch)
        self._out_bytes += times * size
        self._out_answers += 0 if size else times

    # --- its end ---------------------------------------------------------------------------------

    def refuse(self, refused: RequestRefused) -> None:
        """The stream ends with the first one, after all that was said before."""
        if not self._is_closing:
            self._refused = self._refused or refused
            self._woken.set()

    def close(self) -> None:
        """The consumer closes its session: whatever fails from now on is not its trouble."""
        self._is_closing = True

    def end(self) -> None:
        """The consumer ended its side, and all is answered."""
        self._has_ended = True
        self._woken.set()

    async def follow_draining(self) -> None:
        await self._draining.wait()
        self.say(go_away=wire.GoAway(grace_ms=0))
        text = "the node is shutting down: consume through another one"
        self.refuse(RequestRefused("NODE_DRAINING", text))

    async def break_silence(self) -> None:
        """The consumer hears something in every interval. Until cancelled."""
        knew_none = False
        while True:
            self._is_silent = True
            await asyncio.sleep(self._interval_ms / 2000)
            knows_none = all(map(self._lacks_leader, self._partitions))
            if knew_none and knows_none:  # at two looks: an election is no news
                self._tell_leaderless()
            knew_none = knows_none
            self._tell_led()
            if self._is_silent and not self._out:
                self.say(heartbeat=wire.Heartbeat(sent_at_ms=self._wall_ms()))

    def _tell_leaderless(self) -> None:
        """This node may be cut off, while leaders count the consumer's silence. Requests that wait
        for a leader would tell it too late to go elsewhere."""
        text = "this node knows no leader of the partition, and may be cut off: try another node"
        error = RequestRefused("NO_LEADER", text).error
        for partition in self._partitions:
            if partition not in self._troubled:
                self.say(status=wire.PartitionStatus(partition=partition, error=error))
                self._troubled[partition] = True

    def _tell_led(self) -> None:
        """Where the session has told trouble itself, it also tells the end of it."""
        for partition, is_told_here in list(self._troubled.items()):
            if is_told_here and not self._lacks_leader(partition):
                self.say(status=wire.PartitionStatus(partition=partition))

    async def write_all(self) -> None:
        """Until the end. Raises RequestRefused."""
        while True:
            while self._out:
                response = self._out.popleft()
                self._count(response, -1)
                self._written.set()
                self._is_silent = False
                await self._send(response)
            if self._refused is not None:
                raise self._refused
            if self._has_ended:
                return
            self._woken.clear()
            await self._woken.wait()


def unexpected(command: str | None) -> RequestRefused:
    """What a consumer said that it may not say now."""
    if command == "open":
        return bad_request("open", "comes first, and only once")
    return bad_request("command", "is missing, or of a newer version than this node's")


def checked_window(records: int, field: str = "window_records") -> int:
    """Raises RequestRefused."""
    if records > WINDOW_RECORDS_MAX:
        raise bad_request(field, f"{records} is above {WINDOW_RECORDS_MAX}")
    return records


def check_session_timeout(field: str, timeout_ms: int) -> None:
    """Raises RequestRefused."""
    check_within(field, timeout_ms, SESSION_TIMEOUT_MS_MIN, SESSION_TIMEOUT_MS_MAX)
