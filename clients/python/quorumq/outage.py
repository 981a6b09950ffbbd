"""Notes since when a consumer has been unable to receive records, for the client's status."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from quorumq.errors import ConnectionLost, QuorumqError, RequestTimeout, Unavailable, Unreachable

# An outage counts only after this time, which is enough to move to another node or elect a leader.
TOLERATED_S = 5.0

_SILENCE = (Unreachable.reason, ConnectionLost.reason, RequestTimeout.reason)


class Outage:
    """Of one consumer.

    Nodes report partitions without a leader one by one, and a new stream does not report their
    recovery. Such a report therefore only sets `may_lack_leaders`, and the status then asks for the
    topic's metadata.
    """

    def __init__(self, topic: str) -> None:
        self.may_lack_leaders = False
        self._topic = topic
        self._now = asyncio.get_running_loop().time
        self._errors: dict[str, QuorumqError] = {}  # by endpoint, since the last open stream
        self._disconnected_at = 0.0
        self._leaderless_since: float | None = None

    def stream_failed(self, endpoint: str, error: QuorumqError) -> None:
        if not self._errors:
            self._disconnected_at = self._now()
        self._errors[endpoint] = error

    def stream_opened(self) -> None:
        self._errors.clear()

    def note_leaders(self, *, has_any: bool) -> None:
        if has_any:
            self.may_lack_leaders = False
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._now()

    @property
    def error(self) -> QuorumqError | None:
        """The cause of an outage that has lasted for too long."""
        began_by = self._now() - TOLERATED_S
        if self._errors and self._disconnected_at <= began_by:
            return most_telling(self._errors.values())
        if self._leaderless_since is not None and self._leaderless_since <= began_by:
            return Unavailable(f"no partition of {self._topic} has a leader", reason="NO_LEADER")
        return None


def most_telling(errors: Iterable[QuorumqError]) -> QuorumqError:
    """Chooses among the errors of several nodes, so that the reason does not alternate.

    An answer of the cluster says more than a foreign node or a TLS problem, and those say more than
    silence.
    """

    def rank(error: QuorumqError) -> tuple[bool, str]:
        return isinstance(error, Unreachable), error.reason

    answers: list[QuorumqError] = []
    silence = "no node has answered"
    for error in errors:
        if error.reason in _SILENCE:
            silence = error.message
        else:
            answers.append(error)
    return min(answers, key=rank) if answers else Unreachable(silence)
