"""Builds the parts of one node that serve transactions."""

from __future__ import annotations

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.metadata.catalog_access import CatalogAccess
from node.metadata.partition_router import PartitionRouter
from node.metadata.topics.producer_ids import ProducerIds
from node.observability.counters import NodeCounters
from node.produce.service import ProduceService
from node.queues.refused_copies import RefusedCopies
from node.queues.transient.prepared import PreparedCopies
from node.read.positions import PositionService
from node.routing.copies import CopySender
from node.transactions.attempts import RunningAttempts
from node.transactions.coordinators import Coordinators
from node.transactions.driver import CoordinatorDriver
from node.transactions.fenced import FencedProducers
from node.transactions.holds import CommitHolds
from node.transactions.inspection import TransactionInspector
from node.transactions.orphans import OrphanSweeper
from node.transactions.participants import Participants
from node.transactions.placement import CoordinatorPlacement, TopicPlanner
from node.transactions.planner import StepPlanner
from node.transactions.steps import StepRunner
from node.transactions.transient_copies import TransientCopies


class TransactionService:
    """It checks no rights or quotas."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        *,
        plan_topic: TopicPlanner,
        produce: ProduceService,
        positions: PositionService,
        copies: CopySender,
        prepared: PreparedCopies,
        refused: RefusedCopies,
        counters: NodeCounters,
        tasks: TaskGroup,
    ) -> None:
        self.random = random = cluster.platform.random
        access = CatalogAccess(cluster.controller, router.catalog)
        participants, attempts = Participants(router), RunningAttempts(cluster)
        coordinators = Coordinators(
            router,
            CoordinatorPlacement(router, access, plan_topic),
            CoordinatorDriver(router, access, participants, attempts, counters, tasks),
            ProducerIds(cluster),
            random,
        )
        self.fenced = FencedProducers(router, coordinators)
        self.inspector = TransactionInspector(router, coordinators)
        self.holds = CommitHolds(coordinators, self.inspector)
        self.steps = StepRunner(
            router=router,
            coordinators=coordinators,
            participants=participants,
            attempts=attempts,
            planner=StepPlanner(router, access, positions, refused, random),
            produce=produce,
            transient=TransientCopies(router.catalog, coordinators, copies, prepared, tasks),
            counters=counters,
            tasks=tasks,
        )
        tasks.start(OrphanSweeper(router, self.inspector, participants).run(), name="orphans")
