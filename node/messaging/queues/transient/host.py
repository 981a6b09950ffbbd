"""Defines what a transient queue needs from the node that holds it."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Protocol

from cluster.load import LoadMeter
from node.base.background.timing import Timers
from node.base.counters import NodeCounters
from node.messaging.queues.transient.budget import (
    TransientBudget,
)
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.settings import QueueSettings
from node.messaging.queues.transient.spill import SpillStore
from node.partition.accounts.account import Cause
from node.partition.queues.update import LetterRoute
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record


class Ending(Enum):
    """The reason why a queue ends. Each value is the name of an event in the event log."""

    IDLE_EXPIRY = "IdleExpiry"
    AUTO_DELETE = "AutoDelete"
    CONNECTION_CLOSED = "ConnectionClosed"
    RELEASED = "Released"
    NODE_LOST = "NodeLost"


class InMemoryQueueHost(Protocol):
    """The resources and services that all transient queues of a node share."""

    budget: TransientBudget
    spill: SpillStore
    counters: NodeCounters
    running_clock: Timers
    load: LoadMeter

    def has_dead_letter_room(self, queue: TransientTarget, route: LetterRoute) -> bool:
        """Returns whether `dead_letter` can accept a message of any size."""

    def dead_letter_wait_reason(self, queue: TransientTarget, route: LetterRoute) -> str:
        """Returns why the latest attempt on this route has failed, or an empty string."""

    def dead_letter(
        self,
        queue: TransientTarget,
        record: Record,
        reason: pb.DeathReason,
        route: LetterRoute,
        on_end: Callable[[bool], None] | None = None,
        explanation: str = "",
    ) -> None:
        """Sends a message to the queue's dead-letter exchange. It calls no queue before it returns.
        `on_end` receives whether a destination has stored the message."""

    def wall_ms(self) -> int:
        """Returns the cluster's time."""

    def report_drop(self, queue: QueueSettings, cause: Cause, messages: int) -> None:
        """Records that messages were removed without becoming dead letters."""

    def report_end(self, queue: QueueSettings, ending: Ending, messages: int) -> None:
        """Records that a queue is about to close, and how many messages it loses."""

    def queue_closed(self, target: TransientTarget) -> None:
        """Removes a closed queue from the node and from the catalog."""

    async def await_removals(self) -> None:
        """Waits briefly until no node routes to the queues that have closed."""
