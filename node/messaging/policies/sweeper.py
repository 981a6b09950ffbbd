"""Wakes the parked shared topics that a change of policies or of the clock affects.

A parked topic is saved and unloaded, so it would not notice a new limit. The catalog therefore
records a *sweep*, which goes through the shared topics in the order of their names. Each step
leaves a *notice* for every affected topic, which makes the leader of its shared group load it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from itertools import chain, islice

from cluster.api import Cluster
from cluster.controller.commands import Done
from cluster.interfaces import CorruptRow
from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, poll_until
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.policies.matching import (
    MATCHED_PER_TURN,
    UNMATCHED,
    PolicySet,
    Subject,
    policies_of,
    stored_policy,
)
from node.store.metadata.policies.precedence import RETENTION_FIELDS
from node.store.metadata.policies.subjects import queue_subject, topic_subject
from node.store.metadata.sweeps.model import AdvanceSweep, Sweep
from node.store.metadata.topics.model import Topic, namespace_of
from quorumq.v1.policies_pb2 import Policy

logger = logging.getLogger(__name__)

# Only these settings act on a queue or topic that nobody uses.
REMOVING_FIELDS = (
    *("message_ttl_ms", "length_max", "length_bytes_max", "overflow", "idle_expiry_ms"),
    "dead_letter_exchange",  # Kept dead letters move on.
    *RETENTION_FIELDS,
)
TOPICS_PER_STEP = 64  # Every node decodes these to apply the step.
_TURNS_PER_STEP = 32
_PAUSE_S = 0.02  # between two turns
# A step waits while a shared group has this many notices, but briefly, as it may have no leader.
_NOTICES_MAX = 512
_NOTICES_WAIT_S = 2.0
_SWEEP_KEY = 0  # The catalog has at most one sweep.
_FINISHED = ""  # in place of the last name examined


class PolicySweeper:
    """Runs while this node leads the controller. The catalog records how far it has come."""

    def __init__(self, cluster: Cluster, access: CatalogAccess, tasks: TaskGroup) -> None:
        self._access = access
        self._catalog = access.catalog
        self._has_work = asyncio.Event()
        cluster.on_change(lambda _changes: self._has_work.set() if self._catalog.sweeps else None)
        tasks.start(while_leading(cluster.machine, self._run), name="policy sweeps")

    async def _run(self) -> None:
        while True:
            self._has_work.clear()
            if (sweep := self._catalog.sweeps.get(_SWEEP_KEY)) is None:
                await self._has_work.wait()
                continue
            try:
                await self._take_step(sweep)
            except (RequestRefused, CorruptRow) as error:
                logger.warning("waking the topics that a policy affects was interrupted: %s", error)
                await asyncio.sleep(SLOW_RETRY_S)

    async def _take_step(self, sweep: Sweep) -> None:
        await poll_until(self._has_room_for_notices, RETRY_S, Deadline(_NOTICES_WAIT_S))
        after, topics = await self._next_topics(sweep)
        step = AdvanceSweep(
            version=sweep.version, before=sweep.after, after=after, topics=tuple(topics)
        )
        await self._access.command(lambda: step, Done, Deadline(HOLD_S))

    def _has_room_for_notices(self) -> bool:
        counters = self._catalog.shared.counters
        pairs = zip(counters.first_notices, counters.next_notices, strict=True)
        return all(end - first < _NOTICES_MAX for first, end in pairs)

    async def _next_topics(self, sweep: Sweep) -> tuple[str, list[int]]:
        """Returns the last name examined, or _FINISHED, and the topics to wake up to there."""
        catalog = self._catalog
        after = sweep.after
        to_wake = list[int]()
        changed = _ChangedPolicies(sweep)
        if not (sweep.wakes_all or changed.removing or policies_of(catalog).sets(*REMOVING_FIELDS)):
            return _FINISHED, to_wake  # No policy removes anything.
        for _ in range(_TURNS_PER_STEP):
            await asyncio.sleep(_PAUSE_S)
            names = chain.from_iterable(catalog.shared.names(p, after) for p in changed.prefixes)
            page = list(islice(names, MATCHED_PER_TURN))
            for name in page:
                after = name
                topic = catalog.topic_by_name(name)
                if topic is not None and (sweep.wakes_all or self._is_affected(topic, changed)):
                    to_wake.append(topic.number)
                    if len(to_wake) == TOPICS_PER_STEP:
                        return after, to_wake
            if len(page) < MATCHED_PER_TURN:
                return _FINISHED, to_wake
        return after, to_wake

    def _is_affected(self, topic: Topic, changed: _ChangedPolicies) -> bool:
        catalog = self._catalog
        queues = (queue_subject(catalog, row) for row in catalog.queues_of(topic.number))
        subjects = chain([topic_subject(catalog, topic)], queues)
        return any(changed.affect(subject, policies_of(catalog)) for subject in subjects)


class _ChangedPolicies:
    """Matches resources against the policies whose change has caused a sweep."""

    def __init__(self, sweep: Sweep) -> None:
        decoded = (stored_policy(row.kind, row.name, row.value) for row in sweep.policies)
        policies = list(filter(None, decoded))
        self.removing = PolicySet(one for one in policies if _removes([one]))
        self._all = PolicySet(policies)
        prefixes = {f"{namespace_of(row.name)}/" for row in sweep.policies}
        self.prefixes = [""] if sweep.wakes_all else sorted(prefixes)

    def affect(self, subject: Subject | None, current: PolicySet) -> bool:
        """Returns whether the change may remove data of a resource. Even a policy without such
        settings counts if it may have hidden the removing policy that applies now."""
        if self.removing.matching(subject) != UNMATCHED:
            return True
        return self._all.matching(subject) != UNMATCHED and _removes(current.matching(subject))


def _removes(policies: Iterable[Policy | None]) -> bool:
    return any(one.settings.HasField(name) for one in policies if one for name in REMOVING_FIELDS)
