"""The leader's view of one replica's log, and the flow control for sending to it.

PROBE       next_index is a guess. One AppendEntries may be sent.
PROBE_SENT  The probe is in flight. Sending pauses until any reply, even to a heartbeat.
REPLICATE   Pipelining: next_index runs ahead of match_index, within the in-flight limits.
HELD        Like REPLICATE, but the host dropped a message. Sending pauses until a reply.
SNAPSHOT    The needed entries are compacted. Sending pauses until a checkpoint is installed.

PROBE --success--> REPLICATE --rejection, loss--> PROBE --compacted--> SNAPSHOT --installed--> PROBE
"""

from __future__ import annotations

import sys
from enum import Enum


class ProgressState(Enum):
    PROBE = "probe"
    PROBE_SENT = "probe sent"
    REPLICATE = "replicate"
    HELD = "held"
    SNAPSHOT = "snapshot"


PROBING = (ProgressState.PROBE, ProgressState.PROBE_SENT)
REPLICATING = (ProgressState.REPLICATE, ProgressState.HELD)


class Progress:
    """The replication state of one replica. Invariant: match_index < next_index.

    `recent_active` is set if the replica has responded since the last quorum check.

    A *paced* replica gets only as many bytes as the leader has appended since, plus those that its
    owner allows.
    """

    __slots__ = (
        "_allowed_bytes",
        "acked_round",
        "inflight",
        "inflight_bytes",
        "is_paced",
        "match_index",
        "match_watched",
        "may_lag",
        "next_index",
        "quiesced",
        "recent_active",
        "sent_bytes",
        "sent_watched",
        "snapshot_index",
        "stalled",
        "state",
    )

    def __init__(self, next_index: int, *, match_index: int = 0) -> None:
        self.state = ProgressState.PROBE
        self.match_index = match_index
        self.next_index = next_index
        self.inflight: list[tuple[int, int]] = []  # (last index, data bytes) per message
        self.inflight_bytes = 0
        self.recent_active = False
        self.snapshot_index = 0
        self.acked_round = 0  # the latest ReadIndex round that it answered
        self.quiesced = False
        self.may_lag = False  # as in its latest successful AppendEntriesReply
        self.match_watched = 0  # match_index and the last index sent, as of the last `watch`
        self.sent_watched = 0
        self.stalled = False
        self.sent_bytes = 0  # the data of all entries sent, including repeats
        self.is_paced = False
        self._allowed_bytes = 0  # how far `sent_bytes` may then exceed the leader's appends

    def pace(self, appended_bytes: int) -> None:
        """Paces the replica, beginning with an allowance of zero."""
        self.is_paced = True
        self._allowed_bytes = self.sent_bytes - appended_bytes

    def unpace(self) -> None:
        self.is_paced = False

    def allow(self, size: int) -> None:
        if self.is_paced:
            self._allowed_bytes += size

    def allowance(self, appended_bytes: int) -> int:
        """Returns the bytes that may be sent now. An entry that exceeds them leaves a debt."""
        if not self.is_paced:
            return sys.maxsize
        return self._allowed_bytes + appended_bytes - self.sent_bytes

    def become_probe(self) -> None:
        if self.state is ProgressState.SNAPSHOT:
            self.next_index = max(self.match_index + 1, self.snapshot_index + 1)
        else:
            self.next_index = self.match_index + 1
        self._reset(ProgressState.PROBE)

    def become_replicate(self) -> None:
        self._reset(ProgressState.REPLICATE)
        self.next_index = self.match_index + 1

    def become_snapshot(self, snapshot_index: int) -> None:
        self._reset(ProgressState.SNAPSHOT)
        self.snapshot_index = snapshot_index

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.inflight.clear()
        self.inflight_bytes = 0
        self.snapshot_index = 0
        self.sent_watched = 0
        self.stalled = False

    def watch(self) -> None:
        """Samples the progress once per heartbeat interval or write, to detect lost appends.

        The replica is `stalled` if entries were in flight for a whole interval and none was
        acknowledged. A shorter delay is normal: a follower answers heartbeats immediately, but
        appends only after its fsync.
        """
        self.stalled = (
            self.state in REPLICATING
            and self.match_index == self.match_watched
            and self.match_index < self.sent_watched
        )
        self.match_watched = self.match_index
        self.sent_watched = self.next_index - 1

    def sent(self, last_index: int, data_bytes: int) -> None:
        """Records that an AppendEntries ending at `last_index` was sent."""
        self.sent_bytes += data_bytes
        if self.state is ProgressState.REPLICATE:
            self.next_index = last_index + 1
            self.inflight.append((last_index, data_bytes))
            self.inflight_bytes += data_bytes
        else:
            self.state = ProgressState.PROBE_SENT

    def not_sent(self, prev_index: int) -> None:
        """Rewinds after the host dropped the AppendEntries following `prev_index` and all later
        ones. A dropped probe is retried like a lost one."""
        if self.state in REPLICATING and prev_index + 1 < self.next_index:
            self.next_index = prev_index + 1
            while self.inflight and self.inflight[-1][0] > prev_index:
                self.inflight_bytes -= self.inflight.pop()[1]
            self.state = ProgressState.HELD

    def heard(self) -> None:
        """Resumes sending after the replica has answered a heartbeat."""
        if self.state is ProgressState.PROBE_SENT:
            self.state = ProgressState.PROBE
        elif self.stalled:
            self.become_probe()  # it is reachable, so the unacknowledged appends were lost
        elif self.state is ProgressState.HELD:
            self.state = ProgressState.REPLICATE

    def matched(self, index: int) -> bool:
        """Records that the replica's log is durable up to `index`. Returns whether match_index
        advanced."""
        advanced = index > self.match_index
        if self.state is ProgressState.HELD:
            self.state = ProgressState.REPLICATE
        if advanced:
            self.match_index = index
            self.stalled = False
        if index >= self.next_index:
            self.next_index = index + 1
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.pop(0)[1]
        assert self.match_index < self.next_index, (
            f"match {self.match_index} >= next {self.next_index}"
        )
        return advanced

    def refused(self, *, prev_index: int, probe_index: int) -> bool:
        """Handles a rejection of the AppendEntries following `prev_index`.

        `probe_index` is the next guess for prev_log_index. Returns False if the rejection is stale.
        """
        if prev_index <= self.match_index:
            return False
        if self.state in REPLICATING:
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or self.next_index - 1 != prev_index:
            return False
        self.next_index = max(min(prev_index, probe_index + 1), self.match_index + 1)
        self.state = ProgressState.PROBE
        return True
