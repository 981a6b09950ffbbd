"""Bridges the time between the change of a password or token and that of its file or function.

The two cannot change at the same instant, and either may come first. Meanwhile a rejection is
retriable, so producers, readers and consumers treat it as an outage. Most of their attempts fail
here, because a node limits the failed logins of an address, which other clients may share.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from time import monotonic

from grpc import StatusCode

from quorumq.channel import CallFailed
from quorumq.errors import Metadata

WAIT_S_MAX = 600.0  # Kubernetes updates a mounted Secret within about two minutes.
PROBE_EVERY_S = 5.0  # A node allows one failed login per second.
RETRY_AFTER_MS = 1000

_log = logging.getLogger("quorumq")


@dataclass(slots=True)
class _Hold:
    """Keeps rejected credentials from one node."""

    credentials: Metadata = field(repr=False)
    details: str
    trailers: Metadata
    until: float


class CredentialWait:
    """Tracks the rejections of one client. `source` is empty if its credentials cannot change."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._was_accepted = False
        self._since: float | None = None  # the first rejection since the last acceptance
        self._holds: dict[str, _Hold] = {}  # by endpoint

    def accepted(self) -> None:
        self._was_accepted = True
        if self._since is not None:
            _log.info("The credentials are accepted again")
            self._since = None
            self._holds.clear()

    def rejected(self, endpoint: str, credentials: Metadata, rejection: CallFailed) -> bool:
        """Returns whether the client waits. If so, `withhold` repeats `rejection` for a while."""
        if not (self._source and self._was_accepted):
            return False
        now = monotonic()
        if self._since is None:
            self._since = now
            _log.warning(
                "The credentials were rejected. Waiting up to 10 minutes for valid ones in %s: %s",
                self._source,
                rejection.details,
            )
        if now - self._since >= WAIT_S_MAX:
            return False
        until = now + PROBE_EVERY_S
        self._holds[endpoint] = _Hold(credentials, rejection.details, rejection.trailers, until)
        return True

    def withhold(self, endpoint: str, credentials: Metadata, *, is_renewal_spent: bool) -> None:
        """Raises the node's last rejection, unless the credentials are worth trying.
        `is_renewal_spent` says that changed credentials have been rejected too."""
        hold = self._holds.get(endpoint)
        if hold is None or (hold.credentials != credentials and not is_renewal_spent):
            return
        if monotonic() < hold.until:
            raise CallFailed(StatusCode.UNAUTHENTICATED, hold.details, hold.trailers)
        hold.until = monotonic() + PROBE_EVERY_S
