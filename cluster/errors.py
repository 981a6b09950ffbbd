"""Defines the failures of a proposal. They are apart from the code that raises them, so that a
module can handle them without importing Raft."""

from __future__ import annotations

from cluster.raft.errors import RaftRefused as RaftRefused
from cluster.raft.errors import Throttled as Throttled


class ProposalLost(Exception):
    """Another entry was committed in this proposal's place, so it is certainly not stored."""


class ProposalOutcomeUnknown(Exception):
    """This replica cannot determine whether the proposal is or will be stored."""


class ControllerUnavailable(Exception):
    """No controller leader answered in time. The command may still take effect."""
