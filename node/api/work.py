"""Lets protocol adapters spread long work over several iterations of the event loop."""

from node.routing.paced_work import NotQuick, PacedWork, Steps

__all__ = ["NotQuick", "PacedWork", "Steps"]
