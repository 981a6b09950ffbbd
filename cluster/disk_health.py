"""Makes a node whose disk hangs behave like one that is down, and one with a slow disk not lead.

A node with a hanging disk still answers, so the others would keep waiting for it. It therefore
repeats what they see of a frozen process, in the same two steps:

    WORKING --> HANGING     Its heartbeats tell the peers to count it as down. They elect leaders.
    HANGING --> WITHDRAWN   It closes its connections to peers and clients, and refuses new ones.

The first step costs no more than an election, so a single long flush disconnects nobody. The node
returns when a flush is quick again. If only the engine's background writes block, flushes still
succeed, but the node accepts no entries. After a long time, that counts as a hanging flush.

No duration alone shows that a disk is at fault, because a shared volume or a heavy load delays all
nodes, and nothing is gained if they all withdraw. Heartbeats therefore carry each node's flush
time, and a node acts only while a majority of the machines is much faster. An idle node has no
current flush time, so both sides of such a difference make empty flushes while it lasts.

If most disks are slow, the cluster has to work at their pace. The host then keeps sending during a
flush (`is_slow_like_others`), and the timeouts that wait for writes grow with the flush times
(`write_ticks`, `allowing_for_writes`).

A lack of CPU must not look like a bad disk. A running flush is timed in ticks, which a starved
process does not get, and a finished one by the thread that has made it.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum, auto
from statistics import median_low

from cluster.host_options import HostOptions
from cluster.load import LoadMeter
from cluster.peers import Peers
from cluster.raft.configuration import Configuration, quorum_index
from cluster.withdrawal import FLUSH_OVERDUE, Withdrawal

logger = logging.getLogger(__name__)

_SLOWER_FACTOR = 5
_RECENT_FLUSHES = 9
_PROBE_TICKS = 5
_STALL_MS = 5_000  # A longer flush is reported even if the other disks are no better.
_WARNING_MS = 250  # So are flushes that usually take this long, until they take half as long.
_RECHECK_MS = 5_000  # An idle node measures such a disk this often, to notice its recovery.
_SUDDEN_FLUSH_MS_MAX = 2_500  # A longer flush may never end, unless those before it were slow too.
_FLUSHES_PER_WRITE = 2  # A write waits for the running flush, and then for its own.
_SLOW_AFTER_MS = 10_000
_RECOVERY_MS = 30_000
_RELAPSE_WEIGHT = 3  # A disk does not recover while it is slow for a quarter of the time.
_REPEATED_HANG_MS = 60_000
_PRESSURE_MS_MAX = 30_000  # A healthy disk can need seconds to work off a backlog of compactions.
# These count election timeouts. Peers close their connections to a frozen node after four.
_HANGING_AFTER, _WITHDRAWN_AFTER = 2, 5


class _State(Enum):
    WORKING = auto()
    HANGING = auto()
    WITHDRAWN = auto()


class DiskHealth:
    """Judges this node's disk by the flushes that the host reports.

    `slow` is set while the node should lead nothing. `changed` is called when that or `hangs` has
    changed.
    """

    def __init__(
        self, peers: Peers, load: LoadMeter, options: HostOptions, changed: Callable[[], None]
    ) -> None:
        self.withdrawal = Withdrawal()
        self.slow = asyncio.Event()
        self.hangs = False  # The state is not WORKING. Every send reads this.
        # Flushes are long enough to delay heartbeats, but no other leader would be much faster.
        self.is_slow_like_others = False
        self._peers = peers
        self._load = load
        self._changed = changed
        self._tick_ms = options.tick_ms
        self._slow_ms_min = options.flush_slow_ms
        self._election_ms = options.peer_silence_ticks * options.tick_ms
        self._noticeable_ms = self._election_ms // 5  # Raft's timeouts allow for shorter flushes.
        self._is_any_noticeable = False  # among this disk and those of the live peers
        self._has_warned = False  # of flushes that take _WARNING_MS
        self._state = _State.WORKING
        self._time = asyncio.get_running_loop().time
        self._now_ms = 0  # counted in ticks, like all times here that end in `_ms`
        self._began_at_ms = 0  # of the latest flush
        self._flushing_since: float | None = None  # the event loop's time
        self._recent_ms = deque([0.0], maxlen=_RECENT_FLUSHES)
        self._usual_ms = 0  # their median at the latest tick
        self._last_wait_ms = 0  # for the latest flush that has ended
        self._pressure_ms = 0  # for how long the engine has refused entries without a break
        self._behind_ms = 0  # for how long the peers have been much faster than an overdue flush
        self._hang_ended_at_ms = -_REPEATED_HANG_MS
        self._slowness_ms = 0  # rises while the disk is much slower, and falls otherwise

    @property
    def is_overdue(self) -> bool:
        """Whether the running flush takes as long as a hanging one, whatever other disks do."""
        return self._running_ms() >= _HANGING_AFTER * self._election_ms

    @property
    def flush_ms(self) -> int:
        """The flush time that heartbeats report: the longest of the usual one, the latest one, and
        the age of the running flush.

        That age is not counted in ticks, or a starved node would look faster than it is.
        """
        age_s = 0.0 if self._flushing_since is None else self._time() - self._flushing_since
        # A node whose peers are about to be stuck as well must not take them for faster.
        pressure_ms = self._pressure_ms - _PRESSURE_MS_MAX // 2
        return max(self._finished_ms(), round(1000 * age_s), pressure_ms)

    @property
    def are_most_slow(self) -> bool:
        """Whether the flushes of most machines take long enough for a warning."""
        return self._prevailing_ms() >= _WARNING_MS

    def write_ticks(self, configuration: Configuration) -> int:
        """Returns how long this node and a quorum of a group need to make a write durable, or 0 if
        that is too short to matter."""
        if not self._is_any_noticeable:
            return 0
        # `quorum_index` finds the highest number that a quorum reaches, so these are negated.
        negated_ms = {}
        for voter in configuration.all_voters():
            node_id = self._peers.node_of(voter)
            voter_ms = 0 if node_id == self._peers.node_id else self._peers.flush_ms_of(node_id)
            negated_ms[voter] = -sys.maxsize if voter_ms is None else -voter_ms
        quorum_ms = -quorum_index(configuration, negated_ms)
        if quorum_ms == sys.maxsize:
            return 0  # Without a live quorum, there is nothing to wait for.
        return self._write_ms(max(self.flush_ms, quorum_ms)) // self._tick_ms

    def allowing_for_writes(self, timeout_s: float, writes: int = 2) -> float:
        """Lengthens a timeout by the time of consecutive writes, while most disks are slow.

        An attempt that is given up too soon is repeated, and its repetition is no faster. A request
        usually waits for two writes: that of the partition's previous command, and its own.
        """
        if not self._is_any_noticeable:
            return timeout_s
        flush_ms = min(self._prevailing_ms(), _STALL_MS)
        return timeout_s + writes * self._write_ms(flush_ms) / 1000

    @property
    def wants_flush(self) -> bool:
        """Whether an idle node should flush now, only to measure it."""
        since_ms = self._now_ms - self._began_at_ms
        if since_ms < _PROBE_TICKS * self._tick_ms:
            return False
        is_in_doubt = self._has_warned or self._finished_ms() >= self._noticeable_ms
        if is_in_doubt and since_ms >= self._last_wait_ms + _RECHECK_MS:
            return True
        all_ms = [self._usual_ms, round(self._recent_ms[-1]), *self._peers.flush_times_ms()]
        return self.hangs or self._is_much_slower(max(all_ms), min(all_ms))

    def warnings(self) -> Iterator[str]:
        """Yields what `cluster health` says about this disk. Each text continues "node N: "."""
        if self._running_ms() >= _STALL_MS:
            yield f"{FLUSH_OVERDUE} for {self._running_ms() // 1000} s"
        elif self.slow.is_set():
            yield (
                "its disk has been much slower than those of the other nodes, so it leads only what"
                f" they cannot. A flush now takes {self._usual_ms} ms"
            )
        elif self._has_warned:
            yield f"its disk is slow: a flush takes {self._usual_ms} ms, and all writes wait for it"

    def flush_began(self) -> None:
        self._flushing_since = self._time()
        self._began_at_ms = self._now_ms

    def flush_ended(self, duration_ms: float) -> None:
        self._last_wait_ms = wait_ms = self._now_ms - self._began_at_ms
        self._flushing_since = None
        self._recent_ms.append(duration_ms)
        if wait_ms >= _STALL_MS:
            logger.warning("the disk flushes again")
        if self._pressure_ms > _PRESSURE_MS_MAX:
            return
        if not self.hangs:
            self._behind_ms = 0
        elif wait_ms < _HANGING_AFTER * self._election_ms:
            self._enter(_State.WORKING)

    def tick(self, *, is_under_pressure: bool) -> None:
        self._now_ms += self._tick_ms
        self._usual_ms = round(median_low(self._recent_ms))
        self._pressure_ms = self._pressure_ms + self._tick_ms if is_under_pressure else 0
        running_ms = self._running_ms()
        if _STALL_MS <= running_ms < _STALL_MS + self._tick_ms:
            text = "the disk has not finished a flush for %d s: this node stores nothing until then"
            logger.error(text, _STALL_MS // 1000)
        self._check_hang(running_ms)
        if self._slowness_ms or self._usual_ms >= self._slow_ms_min:
            self._check_slowness()
        self._check_pace(running_ms)
        self._check_warning()

    def _check_pace(self, running_ms: int) -> None:
        own_ms = self.flush_ms
        longest_ms = max([own_ms, *self._peers.flush_times_ms()])
        self._is_any_noticeable = longest_ms >= self._noticeable_ms
        if own_ms < self._noticeable_ms:
            self.is_slow_like_others = False
            return
        may_hang = running_ms >= max(_SUDDEN_FLUSH_MS_MAX, _SLOWER_FACTOR * self._finished_ms())
        others_ms = self._peers.majority_flush_ms()
        is_worse = others_ms is not None and own_ms >= _SLOWER_FACTOR * others_ms
        self.is_slow_like_others = not (may_hang or is_worse)

    def _check_warning(self) -> None:
        limit_ms = max(_WARNING_MS, self._slow_ms_min)
        if not self._has_warned and self._usual_ms >= limit_ms:
            text = "the disk is slow: a flush takes %d ms, and all writes wait for it"
            logger.warning(text, self._usual_ms)
            self._has_warned = True
        elif self._has_warned and self._usual_ms < limit_ms // 2:
            logger.warning("the disk is no longer slow: a flush takes %d ms", self._usual_ms)
            self._has_warned = False

    def _check_hang(self, running_ms: int) -> None:
        if self._state is _State.WITHDRAWN:
            return  # It hears no peers.
        wait_ms = max(running_ms, self._pressure_ms - _PRESSURE_MS_MAX)
        if self.hangs:  # It stays so between two long flushes.
            wait_ms = max(wait_ms, self._last_wait_ms)
        if wait_ms < self._election_ms or not self._is_outpaced(wait_ms):
            self._behind_ms = 0
            self._enter(_State.WORKING)
            return
        # When a stall of all disks ends, one of them is the last. That must not count in full.
        counted_ms = self._election_ms + self._behind_ms
        self._behind_ms += self._tick_ms
        if counted_ms >= _WITHDRAWN_AFTER * self._election_ms:
            self._enter(_State.WITHDRAWN)
        elif counted_ms >= _HANGING_AFTER * self._election_ms:
            self._enter(_State.HANGING)

    def _enter(self, state: _State) -> None:
        if state is self._state:
            return
        self._state = state
        self.hangs = state is not _State.WORKING
        if state is _State.HANGING:
            logger.warning("the disk hangs: the other nodes count this one as down")
        elif state is _State.WITHDRAWN:
            logger.error("the disk still hangs: this node refuses clients and peers until it works")
        else:
            logger.warning("this node no longer counts as down because of its disk")
            self._note_end_of_hang()
        self.withdrawal.set(state is _State.WITHDRAWN)
        self._changed()

    def _note_end_of_hang(self) -> None:
        """A disk that hangs again and again would lose and regain its leaderships each time."""
        if self._now_ms - self._hang_ended_at_ms < _REPEATED_HANG_MS:
            self._become_slow()
        self._hang_ended_at_ms = self._now_ms
        self._behind_ms = 0

    def _check_slowness(self) -> None:
        if self.hangs:
            return
        if not self._is_outpaced(self._usual_ms):
            self._slowness_ms = max(0, self._slowness_ms - self._tick_ms)
        elif self.slow.is_set():
            risen_ms = self._slowness_ms + _RELAPSE_WEIGHT * self._tick_ms
            self._slowness_ms = min(risen_ms, _RECOVERY_MS)
        elif not self._load.current.is_short_of_cpu:  # The flushing thread then waits for a core.
            self._slowness_ms += self._tick_ms
            if self._slowness_ms >= _SLOW_AFTER_MS:
                self._become_slow()
        if self.slow.is_set() and not self._slowness_ms:
            logger.warning("the disk keeps up with the others again: this node takes leaderships")
            self.slow.clear()
            self._changed()

    def _become_slow(self) -> None:
        self._slowness_ms = _RECOVERY_MS
        if not self.slow.is_set():
            logger.warning("the disk is much slower than the others: leaderships are handed over")
            self.slow.set()
            self._changed()

    def _running_ms(self) -> int:
        return 0 if self._flushing_since is None else self._now_ms - self._began_at_ms

    def _finished_ms(self) -> int:
        """The usual time alone would show a sudden slowdown only after several flushes."""
        return max(self._usual_ms, round(self._recent_ms[-1]))

    def _prevailing_ms(self) -> int:
        """Returns the time in which a majority of the machines flush, or 0 if there is none."""
        return self._peers.majority_flush_ms(self.flush_ms) or 0

    def _write_ms(self, flush_ms: int) -> int:
        return _FLUSHES_PER_WRITE * flush_ms if flush_ms >= self._noticeable_ms else 0

    def _is_outpaced(self, own_ms: int) -> bool:
        """Returns whether enough machines for a majority flush much faster than this."""
        if own_ms < self._slow_ms_min:
            return False
        others_ms = self._peers.majority_flush_ms()
        return others_ms is not None and self._is_much_slower(own_ms, others_ms)

    def _is_much_slower(self, one_ms: int, other_ms: int) -> bool:
        return one_ms >= max(self._slow_ms_min, _SLOWER_FACTOR * other_ms)
