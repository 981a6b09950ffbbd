"""The errors with which a group rejects a request. A rejected request appended nothing."""

from __future__ import annotations


class RaftRefused(Exception):
    """The base class of rejections."""


class NotLeader(RaftRefused):
    """This replica is not the leader, or the request was decided in a different term."""


class Transferring(RaftRefused):
    """A leadership transfer is in progress. Retry shortly on the new leader."""


class Throttled(RaftRefused):
    """The group has reached `uncommitted_bytes_max`. Retry after a commit."""


class ChangeRefused(RaftRefused):
    """A membership change cannot start now, is invalid, or would change nothing."""


class Compacted(Exception):
    """The index has been compacted out of the log, so the reader needs a checkpoint."""
