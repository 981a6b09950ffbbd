"""Gives the drivers in node/protocols/ the types with which they copy from other brokers."""

from node.messaging.mirrors.progress import Progress
from node.messaging.mirrors.run import NOTHING_MATCHES, MirrorRun, SourceError, problem_of
from node.messaging.policies.arrivals import Backlog

__all__ = ["NOTHING_MATCHES", "Backlog", "MirrorRun", "Progress", "SourceError", "problem_of"]
