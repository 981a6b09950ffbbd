"""Builds the parts of one node that serve transactions."""

from __future__ import annotations

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.log.produce.service import ProduceService
from node.log.read.positions import PositionService
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.queues.transient.prepared import PreparedCopies
from node.messaging.routing.copies import CopySender
from node.messaging.transactions.buffered import BufferedCommits
from node.messaging.transactions.coordinators import Coordinators
from node.messaging.transactions.driver import CoordinatorDriver, RunningAttempts
from node.messaging.transactions.holds import CommitHolds
from node.messaging.transactions.inspection import OrphanSweeper, TransactionInspector
from node.messaging.transactions.participants import Participants
from node.messaging.transactions.planner import StepPlanner
from node.messaging.transactions.single_entry import SingleEntryCommits
from node.messaging.transactions.steps import StepRunner
from node.messaging.transactions.transient_copies import TransientCopies
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.coordinator_placement import CoordinatorPlacement, TopicPlanner
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.stored_keys import StoredKeys
from node.store.metadata.topics.model import TRANSACTIONS_TOPIC
from node.store.metadata.topics.producer_ids import ProducerIds


class TransactionService:
    """Connects the services of transactions. They check no rights or quotas."""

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
        stored_keys: StoredKeys,
        counters: NodeCounters,
        tasks: TaskGroup,
    ) -> None:
        random = cluster.platform.random
        access = CatalogAccess(cluster.controller, router.catalog)
        participants = Participants(router)
        attempts = RunningAttempts(cluster)
        coordinators = Coordinators(
            router,
            CoordinatorPlacement(router, access, plan_topic, TRANSACTIONS_TOPIC),
            CoordinatorDriver(router, access, participants, attempts, counters, tasks),
            ProducerIds(cluster),
            random,
        )
        self.router = router
        self.coordinators = coordinators
        self.inspector = TransactionInspector(router, coordinators)
        self.holds = CommitHolds(coordinators, self.inspector, access)
        single_entry = SingleEntryCommits(cluster, produce.node, participants)
        self.steps = StepRunner(
            router,
            coordinators,
            participants,
            single_entry,
            attempts,
            unroutable=copies.statistics.unroutable,
            planner=StepPlanner(router, access, positions, refused, random, copies, stored_keys),
            produce=produce,
            groups=copies.publisher.groups.requests,
            transient=TransientCopies(coordinators, copies, prepared, tasks),
            counters=counters,
            tasks=tasks,
        )
        self.buffered = BufferedCommits(
            self.steps, single_entry, coordinators, counters, random, tasks
        )
        tasks.start(OrphanSweeper(router, self.inspector, participants).run(), name="orphans")
