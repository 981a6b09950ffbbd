"""Lets protocol adapters spread long work over several iterations of the event loop."""

from node.base.records.steps import Steps, completed
from node.messaging.routing.paced_work import NotQuick, PacedWork

__all__ = ["NotQuick", "PacedWork", "Steps", "completed"]
