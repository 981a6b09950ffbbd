"""Holds what the steps of one update share. scheduler.py lists those steps."""

from __future__ import annotations

from dataclasses import dataclass

from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.scheduling.plan import UpdatePlan
from node.delivery.queue.scheduling.room import QueueRoom
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.targeting import Targeting
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings


@dataclass(slots=True)
class UpdateContext:
    """Lives for one update. A step adds leases to `leases`, and everything else to `plan`.

    The queue and the machine do not change until the plan is applied. A step must therefore remove
    the records that it uses from `backlog`, or a later step would use them again.
    """

    queue: Queue
    machine: PartitionMachine
    reader: BatchReader
    groups: GroupKeys
    backlog: BacklogIndex
    targeting: Targeting
    room: QueueRoom
    settings: QueueSettings
    now_ms: int
    classifies_all: bool  # New records are classified even if no consumer has credit.
    leases: LeaseBuilder
    plan: UpdatePlan
