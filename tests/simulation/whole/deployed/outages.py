"""Takes the majority from one queue, by dropping the Raft messages between its replicas."""

import asyncio

from cluster.group import Group
from tests.simulation.whole.deployed.history import Span
from tests.simulation.whole.ledger import now

_OUTAGE_S_MAX = 8.0  # The backups and listings of other features wait for the queue.


class Outages:
    """`queue` is the name of the one without a majority, or None."""

    def __init__(self, site, history):
        self.queue = None
        self._site = site
        self._history = history
        self._group_id = None
        deliver = Group.step

        def step(group, message):
            if group.group_id != self._group_id or not self._is_local(group):
                deliver(group, message)

        site.world.patch.setattr(Group, "step", step)

    def _is_local(self, group):
        return any(group in one.cluster.groups() for one in self._site.cluster.brokers())

    async def begin(self, queue):
        site = self._site
        self.end()
        is_replicated = len(site.cluster.machines) > 1
        if not (
            site.world.has_faults and is_replicated and queue in self._history.configuration.queues
        ):
            return
        await site.insist(site.client.admin.alter_topic, queue, placement="dedicated")
        await site.catch_up()
        topic = (await site.node()).broker.catalog.topic_by_name(f"default/{queue}")
        leader = topic and not topic.is_shared and site.cluster.leader(topic.group_ids[0])
        if not leader or len(leader.group.configuration.voters) == 1:
            return
        self.queue = queue
        self._group_id = topic.group_ids[0]
        self._history.outages[queue].append(Span(now()))
        self._timer = asyncio.get_running_loop().call_later(_OUTAGE_S_MAX, self.end)
        site.world.facts["deployment: queue without a majority"] += 1

    def end(self):
        if self.queue is not None:
            self._history.outages[self.queue][-1].ended_at = now()
            self._timer.cancel()
        self.queue = None
        self._group_id = None
