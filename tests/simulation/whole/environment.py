"""Provides the simulated cluster with all protocols, its faults, and a repeatable process."""

import asyncio
import math
import os
import secrets
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from random import Random

import pytest

from cluster.api import DuplicateNode
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.encryption.keys import Key
from node.cli.backup import locks
from node.protocols.http.exchange import Exchange
from node.store.storage.engine_sealed import SealedEngine
from node.store.storage.page_tree import hide_names
from tests.simulation.amqp10.harness import Amqp10Cluster
from tests.simulation.broker_faults import Faults
from tests.simulation.disk_copies import clones_of
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.protocol_servers import SERVERS, ProtocolNode
from tests.simulation.whole import disk_faults, engine_keys, shared_groups


class WholeNode(ProtocolNode):
    """Can encrypt its disk, and ends the direct calls into it when it stops."""

    def __init__(self, cluster, node_id):
        super().__init__(cluster, node_id)
        self._requests = {}

    @property
    def is_listening(self):
        return self.is_up and self.amqp is not None

    @asynccontextmanager
    async def request(self):
        """Ends a direct call into the node with TimeoutError if the node stops meanwhile."""
        async with asyncio.timeout(None if self.is_listening else 0) as limit:
            self._requests[limit] = None
            try:
                await asyncio.sleep(0.0002)
                yield
            finally:
                del self._requests[limit]

    @property
    def _small_disk(self):
        disks = self.cluster.small_disks
        return None if disks is None else disks[self.parent_id or self.node_id]

    def _new_disk(self, broker):
        return self._small_disk.watch(broker) if self._small_disk else super()._new_disk(broker)

    def start(self):
        if self._small_disk:
            self._small_disk.attach(self.node_id, self.engine)
        with self._opened_disk(self.runs + 1):
            super().start()
        self.engine.sync_at_once()

    def _sync_start(self):
        """`start` does that, when `engine` is the disk again."""

    async def salvage(self):
        with self._opened_disk(self.runs):
            return await super().salvage()

    @contextmanager
    def _opened_disk(self, run):
        """Lets the broker see an encrypted engine, while faults still reach the disk below it."""
        disk, first = self.engine, self.cluster.first_encrypted_run
        if 0 < first <= run:
            key = Key(self.node_id.to_bytes(32))
            self.engine = SealedEngine(disk, key, has_clear_text=first > 1)
            engine_keys.watch(self.engine, self.cluster.violations)
            if first > 1:
                hide_names(self.engine)
        try:
            yield
        finally:
            self.engine = disk

    async def crash(self, **options):
        self._break_requests()
        await super().crash(**options)

    async def stop(self):
        self._break_requests()
        await super().stop()

    def _break_requests(self):
        for limit in self._requests:
            if not limit.expired():
                limit.reschedule(0)


class WholeCluster(Amqp10Cluster, KafkaCluster):
    node_type = WholeNode
    protocols = tuple(SERVERS)

    def __init__(self, random, *, nodes):
        self.faults = None
        self.first_encrypted_run = 0  # of each node, or 0 for none
        self.small_disks = None  # by machine; see small_disks.py
        self.violations = []
        self.store_users = []  # These clusters share the remote store.
        super().__init__(
            random,
            nodes=nodes,
            checkpoint_entries_max=random.choice([20, 1_000]),
            sync_delay_s=lambda: random.uniform(0.0001, getattr(self.faults, "sync_s_max", 0.002)),
        )
        host = replace(self.options.host, dead_after_ms=2_000)
        self.options = replace(self.options, host=host, retention_interval_ms=1_000)
        self.service_options = replace(self.service_options, records_history=True)

    def topic_names(self):
        """Returns those that any running node knows."""
        catalogs = [one.catalog for one in self.brokers()]
        shared = {row.topic.name for one in catalogs for row in one.shared.rows()}
        return shared | {topic.name for one in catalogs for topic in one.topics()}

    def use_store(self, store, users):
        self.remote, self.store_users = store, users
        users.append(self)
        for node in self.nodes.values():
            node.remote = store

    def take_after(self, other):
        """Prepares a standby or a restore of the other cluster, with which it shares a store."""
        self.workers = other.workers
        self.use_store(other.remote, other.store_users)
        self.options = replace(self.options, remote_cache_bytes=other.options.remote_cache_bytes)


class WholeFaults(Faults):
    """Leaves the wall clocks to features/clock_jumps.py, whose jumps the ledger can judge."""

    def __init__(self, cluster, random, group_ids):
        super().__init__(cluster, random, group_ids)
        if len(cluster.nodes) == 1:
            self._chances = [(self.crash_a_leader, 2), (self.stop_a_node, 1), (self.slow_disks, 1)]
        self._chances = [one for one in self._chances if one[0] != self.move_a_clock]
        if len(cluster.nodes) > 1:
            self._chances.append((self.start_a_clone, 12))  # It takes little of the time.

    async def hang_a_disk(self):
        """Often lasts long enough for the node to withdraw."""
        machine = self.random.choice(list(self.cluster.machines.values()))
        with self.random.choice(disk_faults.FAULTS)(self.cluster, machine):
            await asyncio.sleep(self.random.choice([0.7, 1.5, 3.5]))

    async def start_a_clone(self):
        """Starts a snapshot of a running node, and perhaps again while that node restarts."""
        original = self._leading(self._group()) or self.random.choice(self._members())
        if original not in self._members():
            return
        site = await clones_of(self.cluster, [original.node_id])
        site.small_disks = None
        clone = site.nodes[original.node_id]
        if self.random.random() < 0.3:  # It has kept the settings of the original.
            clone.listens_elsewhere = clone.endpoint
            clone.endpoint = original.endpoint
        await self._run_until_refused(site, clone)
        if self.random.random() < 0.5 and original.is_up:
            await original.crash()
            await self._run_until_refused(site, clone)
            original.start()

    def _members(self):
        nodes = self.cluster.nodes.values()
        return [one for one in nodes if one.is_up and one.cluster_id and not one.is_retiring]

    async def _run_until_refused(self, site, clone):
        clone.start()
        try:
            await self.cluster.until(lambda: site.failures, "refusal of a clone", within_s=5)
            await self.cluster.until(lambda: _is_flushed(clone.engine), "flush of a refusal")
        finally:
            await clone.crash()
        assert all(isinstance(error, DuplicateNode) for _, error in site.failures), site.failures
        assert not clone.admitted_by, f"{clone.admitted_by} admitted a clone of {clone.node_id}"
        site.failures.clear()

    def _group(self):
        """Shared groups are also created during the traffic, as are all groups of a standby."""
        if (dedicated := self.group_ids) is None:
            topics = (topic for one in self.cluster.brokers() for topic in one.catalog.topics())
            dedicated = sorted({n for topic in topics for n in topic.group_ids})
        known = [*dedicated, *shared_groups.group_ids(self.cluster)]
        return self.random.choice(known or [CONTROLLER_GROUP_ID])


def _is_flushed(engine):
    return engine.durable_number == engine.commit_number


async def _without_thread(function, /, *args, **named):
    await asyncio.sleep(0)
    return function(*args, **named)


@contextmanager
def repeatable_process(seed):
    """Removes threads and unseeded tokens, which backups, HTTP and message ids use."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(secrets, "token_bytes", Random(seed).randbytes)
        patch.setattr(asyncio, "to_thread", _without_thread)
        patch.setattr(Exchange, "convert", lambda _self, _size, work: _without_thread(work))
        patch.setattr(os, "fsync", lambda _descriptor: None)  # The backup store never crashes.
        patch.setattr(locks, "STALE_AFTER_S", math.inf)  # The lock of a backup uses real time.
        yield patch
