"""Holds the protocol state of the persistent MQTT session whose queue is in a partition.

    UNUSED ──► CONNECTED ◄──► OFFLINE      Each phase can also lead to ENDED, which is final.

Each connection has a higher *epoch* than the previous one, and numbers its progress reports, so
late and repeated reports change nothing. The reports move messages through these lists:

    list        contains                    entered on                left on
    `held`      offsets                     our PUBLISH               PUBACK or PUBREC (`settled`)
    `released`  our QoS 2 packet ids        PUBREC                    PUBCOMP (`completed`)
    `received`  the client's QoS 2 ids      storing its PUBLISH       PUBREL (`forgotten`)

The session has one reader, so it needs no leases. Held records lie below the queue's cursor,
unsettled and in none of its rows, so neither a TTL nor the length limit removes them. A record's
packet id follows from its offset. If that id is still in use, the record gets a *spare* id.

A *receipt* lists packet ids of the client whose messages a transaction stores. It is `staged`, and
its ids become `received` if the transaction commits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf

from node.partition.accounts.account import Cause
from node.partition.commands import CommandRefused, Noted, Reason, Stamp
from node.partition.offset_bits import offsets_of, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.registry import Queues
from node.partition.queues.rows import among
from node.partition.state import (
    SegmentReader,
    SingleSegmentTable,
)
from node.v1 import mqtt_sessions_pb2 as pb

NEVER_EXPIRES = 0xFFFF_FFFF
PACKET_IDS = 32_767  # The higher ones are spare, or for messages that are not in the queue.
ROOT_OWNER = "$root"  # No user has this name.
UNUSED = pb.MQTT_SESSION_PHASE_UNSPECIFIED
CONNECTED = pb.MQTT_SESSION_PHASE_CONNECTED
OFFLINE = pb.MQTT_SESSION_PHASE_OFFLINE
ENDED = pb.MQTT_SESSION_PHASE_ENDED

FENCED = CommandRefused(Reason.STALE_GENERATION, "the session has another connection, or has ended")
_MOVED = CommandRefused(Reason.OPERATION_CONFLICT, "the session's queue was moved or deleted")
_FOREIGN = CommandRefused(Reason.PERMISSION_DENIED, "the session belongs to another user")
_NO_STATE = pb.MqttSessionState()  # All other partitions share it, so it is never changed.


def packet_id_of(offset: int) -> int:
    return offset % PACKET_IDS + 1


def held_packet_id(state: pb.MqttSessionState, offset: int) -> int:
    return state.spare_ids.get(offset) or packet_id_of(offset)


def may_take(taker: str, owner: str) -> bool:
    """Returns whether a client id is open to a user. Without authentication, both are empty."""
    return taker in ("", ROOT_OWNER) or owner in ("", taker)


class MqttSessionTable(SingleSegmentTable):
    """The MQTT session of a partition, if it has one. `state` is read-only for callers."""

    __slots__ = ("state",)

    SEGMENT = b"mqtt"

    def __init__(self) -> None:
        super().__init__()
        self.state = _NO_STATE

    @property
    def is_used(self) -> bool:
        return self.state is not _NO_STATE

    def serves(self, epoch: int) -> bool:
        return self.state.phase == CONNECTED and self.state.epoch == epoch

    def use_of(self, queue: Queue) -> tuple[int, int]:
        """Returns how many records of the queue are held, and how many clients read it."""
        state = self.state
        if queue.subscription_id != state.subscription_id:
            return 0, 0
        return self.unsettled_records(queue), int(state.phase == CONNECTED)

    def holds(self, queue: Queue, offset: int) -> bool:
        return queue.subscription_id == self.state.subscription_id and offset in self.state.held

    def unsettled_records(self, queue: Queue, end: float = inf) -> int:
        """Counts the held records below `end` that no seek, purge or trim has taken away."""
        state = self.state
        is_own = state.subscription_id == queue.subscription_id and state.seeks == queue.seeks
        if not (is_own and state.held):
            return 0
        ranges = _ranges([offset for offset in state.held if offset < end])
        return sum(stop - first - queue.settled.count(first, stop) for first, stop in ranges)

    def offline_ms_max(self, limit_ms: int) -> float:
        """Returns the expiry interval under a policy's limit, which is 0 if there is none."""
        expiry_s = self.state.expiry_s
        return min(inf if expiry_s == NEVER_EXPIRES else expiry_s * 1000, limit_ms or inf)

    def apply(
        self, data: bytes, queues: Queues, stable_offset: int, now: Stamp
    ) -> Noted | CommandRefused:
        """Applies a serialized MqttSessionChange."""
        now_ms = now.log_time_ms
        change = pb.MqttSessionChange.FromString(data)
        state = self.state
        match change.WhichOneof("kind"):
            case "open":
                if (queue := queues.get(change.open.subscription_id)) is None:
                    return _MOVED
                return self._open(change.epoch, change.open, queue, stable_offset, now_ms)
            case "progress":
                if change.epoch == state.epoch and change.progress.sequence <= state.sequence:
                    return Noted()
                if not self.serves(change.epoch):
                    return FENCED
                queue = queues.get(state.subscription_id)
                if queue is None or queue.seeks != state.seeks:
                    return _MOVED
                self._apply_progress(change.progress, queue, stable_offset, now)
            case "abandon" if change.epoch >= state.epoch:
                self._abandon(change.epoch, stable_offset, now_ms)
            case "expire_after_ms" if state.phase == OFFLINE:
                if now_ms - state.offline_since_ms >= change.expire_after_ms:
                    self._edit_state().phase = ENDED
        return Noted()

    def _edit_state(self) -> pb.MqttSessionState:
        """Returns the state for a change. It is a copy, because protobuf releases the memory of
        replaced fields only with their message."""
        former, self.state = self.state, pb.MqttSessionState()
        self.state.CopyFrom(former)
        self._has_changed = True
        return self.state

    def _open(
        self, epoch: int, opening: pb.MqttOpening, queue: Queue, stable_offset: int, now_ms: int
    ) -> Noted | CommandRefused:
        """Gives the session to a new connection, or ends it if it has expired or is unwanted."""
        if self.state.subscription_id not in ("", queue.subscription_id):
            self.state = _NO_STATE  # The topic has outlived the former session's subscription.
        if self.state.phase == ENDED or self.serves(epoch):
            return Noted()
        if epoch <= self.state.epoch:
            return FENCED
        if not may_take(opening.owner, self.state.owner):
            return _FOREIGN
        if not self.is_used:
            is_over = not opening.expiry_s
        else:
            self._abandon(epoch, stable_offset, now_ms)
            limit_ms = self.offline_ms_max(opening.offline_ms_max)
            is_over = opening.clean_start or now_ms - self.state.offline_since_ms >= limit_ms
        state = self._edit_state()
        state.is_resumed = state.phase != UNUSED
        state.phase = ENDED if is_over else CONNECTED
        state.epoch = epoch
        state.sequence = 0
        state.node_id = opening.node_id
        state.user = opening.user
        state.expiry_s = opening.expiry_s
        state.subscription_id = queue.subscription_id
        state.owner = state.owner or opening.owner
        _release_withdrawn(state, queue)
        return Noted()

    def _abandon(self, epoch: int, stable_offset: int, now_ms: int) -> None:
        """Ends the current connection without its closing report, and fences lower epochs.

        The `doubtful` fields tell the next connection what this one may have done unreported.
        """
        state = self._edit_state()
        if state.phase == CONNECTED:
            state.doubtful_epoch = state.epoch  # This connection has ended uncleanly.
        if epoch != state.epoch:
            state.epoch = epoch
            state.sequence = 0
        if state.phase == UNUSED:  # The node has died between creating and opening it.
            state.phase = ENDED
        elif state.phase == CONNECTED:
            state.doubtful_below = stable_offset  # Any earlier record may have been sent.
            _disconnect(state, now_ms)

    def _apply_progress(
        self, progress: pb.MqttProgress, queue: Queue, stable_offset: int, now: Stamp
    ) -> None:
        state = self._edit_state()
        state.sequence = progress.sequence
        if progress.held or progress.settled or progress.expired:
            _apply_offsets(state, queue, progress, stable_offset, now.wall_time_ms)
        if progress.spare_ids or state.spare_ids:
            state.spare_ids.update(progress.spare_ids)
            _free_spare_ids(state)
        if progress.released or progress.completed:
            state.released[:] = _without((*state.released, *progress.released), progress.completed)
        if progress.received:
            _receive(state, progress.received)
        if progress.forgotten:
            state.received[:] = _without(state.received, progress.forgotten)
            state.is_inherited &= bool(state.received)
            # A commit is answered once it is decided, so the PUBREL can precede `end_transaction`.
            for receipt in state.staged:
                awaiting_pubrel = _without(receipt.packet_ids, progress.forgotten)
                state.received_count += len(receipt.packet_ids) - len(awaiting_pubrel)
                receipt.packet_ids[:] = awaiting_pubrel
        if progress.HasField("closing_expiry_s"):
            state.expiry_s = progress.closing_expiry_s
            _disconnect(state, now.log_time_ms)

    def count_dropped(self, subscription_id: str, records: int) -> None:
        if subscription_id == self.state.subscription_id:
            self._edit_state().dropped_records += records

    # --- transactions ----------------------------------------------------------------------------

    def check_receipt(self, data: bytes) -> CommandRefused | None:
        return None if self.serves(pb.MqttReceipt.FromString(data).epoch) else FENCED

    def stage_receipt(self, transaction: int, data: bytes) -> None:
        if all(receipt.transaction != transaction for receipt in self.state.staged):
            packet_ids = pb.MqttReceipt.FromString(data).packet_ids
            self._edit_state().staged.add(transaction=transaction, packet_ids=packet_ids)

    def end_transaction(self, transaction: int, *, is_committed: bool) -> None:
        for index, receipt in enumerate(self.state.staged):
            if receipt.transaction == transaction:
                state = self._edit_state()
                if is_committed:
                    _receive(state, receipt.packet_ids)
                del state.staged[index]
                return

    # --- another cluster -------------------------------------------------------------------------

    def adopt(self, subscription_ids: Mapping[str, str], stable_offset: int, now_ms: int) -> None:
        """Takes over the session of another cluster, after a restore or a mirror's promotion.

        This ends the connection. `subscription_ids` maps the old ids to the new ones.
        """
        if not self.is_used:
            return
        self._abandon(0, stable_offset, now_ms)  # The other cluster's clock has issued the epochs.
        state = self.state
        state.subscription_id = subscription_ids.get(state.subscription_id, state.subscription_id)
        state.node_id = 0
        state.is_inherited = bool(state.received)  # The client may have released these ids since.

    # --- checkpoints -----------------------------------------------------------------------------

    def _encode(self) -> bytes:
        return self.state.SerializeToString(deterministic=True)

    def _decode(self, reader: SegmentReader) -> None:
        self.state = reader.message(pb.MqttSessionState)


def _disconnect(state: pb.MqttSessionState, now_ms: int) -> None:
    state.phase = OFFLINE if state.expiry_s else ENDED
    state.offline_since_ms = now_ms


def _receive(state: pb.MqttSessionState, packet_ids: Sequence[int]) -> None:
    state.received[:] = dict.fromkeys((*state.received, *packet_ids))
    state.received_count += len(packet_ids)


def _without(numbers: Iterable[int], removed: Iterable[int]) -> list[int]:
    """Returns the other packet ids or offsets in their order, each once."""
    gone = set(removed)
    return [number for number in dict.fromkeys(numbers) if number not in gone]


def _release_withdrawn(state: pb.MqttSessionState, queue: Queue) -> None:
    """Stops holding records that retention or an operator has removed or moved. They get a PUBREL,
    since the client would otherwise take the next message with that packet id for a repeat."""
    is_moved = queue.seeks != state.seeks
    state.seeks = queue.seeks
    gone = [offset for offset in state.held if is_moved or queue.settled.holds_all(offset, 1)]
    if gone:
        state.held[:] = _without(state.held, gone)
        packet_ids = [held_packet_id(state, offset) for offset in gone]
        state.released[:] = dict.fromkeys((*state.released, *packet_ids))
        _free_spare_ids(state)


def _free_spare_ids(state: pb.MqttSessionState) -> None:
    for offset in _without(state.spare_ids, state.held):
        del state.spare_ids[offset]


def _apply_offsets(
    state: pb.MqttSessionState,
    queue: Queue,
    progress: pb.MqttProgress,
    stable_offset: int,
    wall_time_ms: int,
) -> None:
    """Applies the offsets of a progress report: takes sent records out of the queue, holds the
    unacknowledged ones, and settles and counts the others."""
    held = set(state.held)
    reported = sorted((*progress.held, *progress.settled, *progress.expired))
    new = [offset for offset in reported if offset < stable_offset and offset not in held]
    taken = _take_from_queue(queue, tuple(new))
    owned = held.union(taken)  # What the report says about any other record is ignored.

    # The length limit may have dropped records that the connection had read and has delivered.
    sent = (*progress.held, *progress.settled)
    dropped_but_sent = [
        offset for offset in sent if offset not in owned and queue.settled.holds_all(offset, 1)
    ]
    if dropped_but_sent:
        state.dropped_records -= min(len(dropped_but_sent), state.dropped_records)
        owned.update(dropped_but_sent)

    settled = [offset for offset in progress.settled if offset in owned]
    expired = [offset for offset in progress.expired if offset in owned]
    discarded = [offset for offset in progress.discarded if offset in owned]  # among `settled`
    # Counting comes before settling, because it skips the records that are already settled.
    _count_acknowledged(queue, _without(settled, discarded) if discarded else settled)
    if expired:
        _count_removed(queue, Cause.TTL, expired, wall_time_ms)
    if discarded:
        _count_removed(queue, Cause.REJECTION, discarded, wall_time_ms)
    for first, end in _ranges(sorted((*settled, *expired))):
        queue.settled.add_range(first, end)

    expired_unsent = sum(offset not in held for offset in expired)
    queue.count_delivered(len(taken) - expired_unsent)
    queue.dropped.ttl += len(expired)
    queue.context.counts.ttl_dropped_records += len(expired)
    queue.context.counts.ttl_discarded_records += len(expired)
    queue.has_changed = True
    state.held[:] = sorted(owned.difference(settled, expired))


def _count_removed(queue: Queue, cause: Cause, offsets: Sequence[int], wall_time_ms: int) -> None:
    for first, end in _ranges(sorted(offsets)):
        bits = queue.settled.unsettled(first, range_bits(0, end - first))
        queue.count_removed(cause, first, bits, wall_time_ms)


def _count_acknowledged(queue: Queue, offsets: Sequence[int]) -> None:
    """Counts acknowledgements. A record that was removed on its way to the client has not been
    lost, so its removal is taken out of the queue's account."""
    records = 0
    for first, end in _ranges(sorted(offsets)):
        bits = range_bits(0, end - first)
        unsettled = queue.settled.unsettled(first, bits)
        records += unsettled.bit_count()
        if unsettled != bits and queue.account is not None:
            for offset in offsets_of(first, bits ^ unsettled):
                queue.account.acknowledge_removed(offset)
    queue.count_acknowledged(len(offsets), records)


def _take_from_queue(queue: Queue, offsets: tuple[int, ...]) -> list[int]:
    """Removes those of the sorted offsets that wait in the queue, and returns them."""
    taken: list[int] = []
    if queue.waiting and offsets and offsets[0] < queue.cursor:
        taken = _take_from_waiting_rows(queue, offsets)
    for first, end in _ranges(offsets):
        while queue.cursor < first and queue.cursor in queue.cancelled:
            queue.advance(1)
        cursor = queue.cursor
        if first <= cursor < end:
            taken += offsets_of(cursor, queue.advance(end - cursor))
    return taken


def _take_from_waiting_rows(queue: Queue, offsets: tuple[int, ...]) -> list[int]:
    """Removes and returns those of the sorted offsets that wait below the queue's cursor."""
    wanted_count = sum(
        offset < queue.cursor and not queue.settled.holds_all(offset, 1) for offset in offsets
    )
    found: dict[int, None] = {}  # `among` adds the offsets that it finds.
    matches = []
    for row_id, row in queue.waiting.items():  # The oldest rows come first.
        if len(found) == wanted_count:
            break
        if bits := among(row, offsets, found):
            matches.append((row_id, row, bits))
    for row_id, row, bits in matches:
        queue.waiting.remove(row_id, row, bits)
    if matches:
        queue.withdrawals += 1  # The leader's index of the rows follows this count.
    return list(found)


def _ranges(offsets: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yields the first and the end offset of each range of the sorted offsets."""
    first = 0
    end = 0
    for offset in offsets:
        if offset > end:
            if first < end:
                yield first, end
            first = offset
        end = offset + 1
    if first < end:
        yield first, end
