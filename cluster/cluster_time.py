"""Derives the time of day that the nodes share from system clocks that may jump.

    system clock ──► SteadyClock of each node ──► heartbeats ──► median: ClusterTime

The median hides a wrong clock on a minority of the nodes. If most clocks jump together, nothing
tells an error from the correction of one. The cluster then ignores the jump for a minute, follows
it, and waits for a grace period before the skipped time counts toward deleting anything.

What is published during that minute is dated by the later of the two times, so that it does not
age when the cluster follows.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from cluster.interfaces import Clock, NodeBeat
from cluster.machine_median import OWN, machine_median

logger = logging.getLogger(__name__)

STEP_MS_MAX = 2_000  # A clock that changes by more than this at once has jumped.
IGNORE_JUMP_MS = 60_000
_PEER_KEPT_MS = 60_000  # The clock of a node that is silent for longer may have been set since.


class SavedTime(NamedTuple):
    """Holds the state of a SteadyClock that survives a restart."""

    time_ms: int
    unconfirmed_ms: int
    grace_left_ms: int
    is_downtime: bool


class SteadyClock:
    """Follows the system clock of one node, but a jump only once it has lasted IGNORE_JUMP_MS.

    A base is a time minus the monotonic clock. `unconfirmed_ms` is how far the clock has moved
    forward by jumps whose grace period still runs. `is_downtime` means that this happened while the
    node was stopped, so that the time may really have passed.
    """

    def __init__(self, clock: Clock, *, grace_ms: int) -> None:
        self._clock = clock
        self._grace_ms = grace_ms
        self.base_ms = self.system_base_ms = clock.wall_ms() - clock.monotonic_ms()
        self.unconfirmed_ms = 0
        self.is_downtime = False
        self._jumped_at_ms = self._confirm_at_ms = 0  # monotonic

    def save(self) -> SavedTime:
        now_ms = self._clock.monotonic_ms()
        left_ms = max(0, self._confirm_at_ms - now_ms)
        return SavedTime(self.base_ms + now_ms, self.unconfirmed_ms, left_ms, self.is_downtime)

    def resume(self, saved: SavedTime) -> None:
        """Treats a downtime that is longer than the grace period as a forward jump."""
        now_ms = self._clock.monotonic_ms()
        self.unconfirmed_ms, self.is_downtime = saved.unconfirmed_ms, saved.is_downtime
        self._confirm_at_ms = now_ms + min(saved.grace_left_ms, self._grace_ms)
        gap_ms = self.base_ms + now_ms - saved.time_ms
        if gap_ms > self._grace_ms:
            self.is_downtime |= not self.unconfirmed_ms
        if not 0 <= gap_ms <= self._grace_ms:
            self._note_jump(gap_ms, now_ms)

    def tick(self) -> None:
        now_ms = self._clock.monotonic_ms()
        system_base_ms = self._clock.wall_ms() - now_ms
        if abs(system_base_ms - self.system_base_ms) > STEP_MS_MAX:
            self._jumped_at_ms = now_ms
        self.system_base_ms = system_base_ms
        jump_ms = system_base_ms - self.base_ms
        is_taken_back = jump_ms < 0 < self.unconfirmed_ms
        if abs(jump_ms) <= STEP_MS_MAX:
            self.base_ms = system_base_ms
        elif is_taken_back or now_ms - self._jumped_at_ms >= IGNORE_JUMP_MS:
            self.base_ms = system_base_ms
            self.is_downtime &= is_taken_back
            self._note_jump(jump_ms, now_ms)
        if now_ms >= self._confirm_at_ms:
            self.unconfirmed_ms, self.is_downtime = 0, False

    def _note_jump(self, jump_ms: int, now_ms: int) -> None:
        self.unconfirmed_ms += jump_ms
        if jump_ms > 0:
            self._confirm_at_ms = now_ms + self._grace_ms
        elif self.unconfirmed_ms <= (self._grace_ms if self.is_downtime else STEP_MS_MAX):
            self.unconfirmed_ms, self.is_downtime = 0, False


class IgnoredJump(NamedTuple):
    """Describes how far the system clocks are ahead of or behind the cluster's time, since the
    cluster time `began_ms`. They may jump again, so `least_ahead_ms` is the lowest `ahead_ms`."""

    ahead_ms: int = 0
    behind_ms: int = 0
    began_ms: int = 0
    least_ahead_ms: int = 0

    def precedes(self, date_ms: int) -> bool:
        """Returns whether something with this date was published after the jump."""
        return date_ms >= self.began_ms + self.least_ahead_ms - STEP_MS_MAX // 2

    def undated_ms(self, date_ms: int) -> int:
        """Converts the date of a publish to the cluster's time."""
        is_ahead = self.ahead_ms and self.precedes(date_ms)
        return date_ms - self.least_ahead_ms if is_ahead else date_ms

    def postponed_ms(self, time_ms: int) -> int:
        """Returns the cluster time at which `time_ms` has passed also by clocks that went back, or
        at which the cluster has followed them. 0 stands for no time."""
        followed_ms = self.began_ms + IGNORE_JUMP_MS + STEP_MS_MAX
        return time_ms and max(time_ms, min(time_ms + self.behind_ms, followed_ms))

    def updated(self, size_ms: int, now_ms: int) -> IgnoredJump:
        """Takes the present distance of the system clocks, which is negative if they are behind."""
        if size_ms > 0 and self.ahead_ms:
            return self._replace(ahead_ms=size_ms, least_ahead_ms=min(size_ms, self.least_ahead_ms))
        if size_ms > 0:
            return IgnoredJump(ahead_ms=size_ms, began_ms=now_ms, least_ahead_ms=size_ms)
        if size_ms < 0:
            began_ms = self.began_ms if self.behind_ms else now_ms
            return IgnoredJump(behind_ms=-size_ms, began_ms=began_ms)
        return NO_JUMP


NO_JUMP = IgnoredJump()


class _Bases(NamedTuple):
    """Holds three times of a node, each minus the local monotonic clock."""

    system_ms: int
    steady_ms: int
    confirmed_ms: int


class ClusterTime:
    """Combines the steady clocks of the nodes. The owner calls `tick` regularly.

    `jump_ms` is how far the system clocks are from the confirmed time. It is 0 unless a jump is
    being ignored or its grace period runs. `unconfirmed_ms` is `now_ms()` minus `confirmed_ms()`.
    """

    def __init__(self, clock: Clock, *, grace_ms: int) -> None:
        self.own = SteadyClock(clock, grace_ms=grace_ms)
        self.jump_ms = self.unconfirmed_ms = 0
        self.ignored = NO_JUMP
        self.machines: dict[int, int] = {}  # see machine_median
        self._clock = clock
        self._grace_ms = grace_ms
        self._base_ms = self.own.base_ms
        self._peers: dict[int, tuple[int, _Bases]] = {}  # with the monotonic time of the heartbeat

    @property
    def may_be_downtime(self) -> bool:
        """Whether all of `jump_ms` may be time for which the nodes were stopped."""
        return (
            self.own.is_downtime
            and not _as_jump_ms(self.jump_ms - self.unconfirmed_ms)
            and self.jump_ms > 0
        )

    def now_ms(self) -> int:
        return self._base_ms + self._clock.monotonic_ms()

    def confirmed_ms(self) -> int:
        """Returns the time by which data may be deleted for its age."""
        return self.now_ms() - self.unconfirmed_ms

    def date_ms(self) -> int:
        """Returns the time from which a TTL or a delay that begins now must count."""
        self.offset_ms()  # This notices a jump since the last tick.
        return self.now_ms() + self.ignored.ahead_ms

    def now_like_ms(self, time_ms: int) -> int:
        """Returns the present by the clock from which `time_ms` seems to come: `now_ms()`, or the
        system clocks if their jump is being ignored and they are closer to it."""
        system_ms = self.date_ms() - self.ignored.behind_ms
        now_ms = self.now_ms()
        return system_ms if abs(time_ms - system_ms) < abs(time_ms - now_ms) else now_ms

    def now_after_ms(self, date_ms: int) -> int:
        """Returns the present for comparison with a time that was derived from `date_ms()`."""
        return self.now_like_ms(date_ms) if self.ignored.ahead_ms else self.now_ms()

    def has_passed(self, time_ms: int) -> bool:
        """Returns whether a time of any of the clocks has passed. 0 stands for never."""
        return 0 < time_ms <= self.now_ms() - self.ignored.behind_ms

    def real_wait_ms(self, wait_ms: float) -> float:
        """Returns how soon the confirmed time may have advanced by this much."""
        if self.unconfirmed_ms <= 0:
            return wait_ms
        confirmed_in_ms = self.own.save().grace_left_ms + 5 * STEP_MS_MAX
        return min(wait_ms, max(wait_ms - self.unconfirmed_ms, confirmed_in_ms))

    def offset_ms(self) -> int:
        """Returns the system clock minus `now_ms()`."""
        system_base_ms = self._clock.wall_ms() - self._clock.monotonic_ms()
        if not -STEP_MS_MAX <= system_base_ms - self.own.system_base_ms <= STEP_MS_MAX:
            self.tick()  # After a wake-up, requests can be served before the next tick.
        return system_base_ms - self._base_ms

    def resume(self, saved: SavedTime) -> None:
        self.own.resume(saved)
        self.tick()

    def heard(self, node_id: int, beat: NodeBeat) -> None:
        now_ms = self._clock.monotonic_ms()
        system_ms = beat.wall_ms - now_ms
        steady_ms = system_ms - beat.ignored_jump_ms
        self._peers[node_id] = now_ms, _Bases(system_ms, steady_ms, steady_ms - beat.unconfirmed_ms)

    def own_times_ms(self) -> tuple[int, int, int]:
        """Returns `wall_ms`, `ignored_jump_ms` and `unconfirmed_ms` for a heartbeat."""
        own = self.own
        wall_ms = own.system_base_ms + self._clock.monotonic_ms()
        return wall_ms, own.system_base_ms - own.base_ms, own.unconfirmed_ms

    def tick(self) -> None:
        own, oldest_ms = self.own, self._clock.monotonic_ms() - _PEER_KEPT_MS
        own.tick()
        nodes = {n: bases for n, (heard_ms, bases) in self._peers.items() if heard_ms >= oldest_ms}
        nodes[OWN] = _Bases(own.system_base_ms, own.base_ms, own.base_ms - own.unconfirmed_ms)
        # Of two clocks the earlier one wins, because a late time deletes data.
        system_ms, self._base_ms, confirmed_ms = self._medians(nodes)
        if system_ms == self._base_ms == confirmed_ms and not self.jump_ms:
            self.ignored = NO_JUMP
            self.unconfirmed_ms = 0
            return
        self.ignored = self.ignored.updated(_as_jump_ms(system_ms - self._base_ms), self.now_ms())
        self.unconfirmed_ms = _as_jump_ms(self._base_ms - confirmed_ms)
        jump_ms = _as_jump_ms(system_ms - confirmed_ms) or self.unconfirmed_ms
        if _as_jump_ms(jump_ms - self.jump_ms):
            self._log(jump_ms)
        self.jump_ms = jump_ms

    def _medians(self, nodes: dict[int, _Bases]) -> list[int]:
        """Returns the median of each base. Unless a clock has jumped, the three are the same."""
        columns = list(zip(*nodes.values(), strict=True))
        medians = {
            values: machine_median(dict(zip(nodes, values, strict=True)), self.machines)
            for values in set(columns)
        }
        return [medians[values] for values in columns]

    def _log(self, jump_ms: int) -> None:
        if not jump_ms:
            logger.info("the cluster's time agrees with the system clocks again")
        elif jump_ms < 0:
            text = "the clocks jumped back by %d s; the cluster follows if that lasts for %d s"
            logger.warning(text, -jump_ms // 1000, IGNORE_JUMP_MS // 1000)
        else:
            logger.warning(
                "the clocks jumped forward by %d s%s; retention and expiry ignore that time for"
                " about %d s, so correct the clocks now if they are wrong",
                jump_ms // 1000,
                ", or the node was stopped for that long" if self.own.is_downtime else "",
                (self._grace_ms + (0 if self.unconfirmed_ms else IGNORE_JUMP_MS)) // 1000,
            )


def _as_jump_ms(difference_ms: int) -> int:
    return difference_ms if abs(difference_ms) > STEP_MS_MAX else 0
