"""Compares the topics of a mirror with those of its source."""

import asyncio
from contextlib import suppress

from node.api.records import decode_delivery
from node.partition.imports import StateImport
from node.partition.mirrors.table import MirrorTable
from node.store.replica.fetching import Fetcher
from node.store.tiering.errors import NotCached
from node.v1.wire_pb2 import Delivery
from tests.simulation.whole.ledger import now

_CATCH_UP_S_MAX = 60.0  # The undo logs alone take up to 30 s to empty.


async def differences(source, standby, facts):
    """Waits until the standby has every topic and command, and returns what differs then."""
    deadline = now() + _CATCH_UP_S_MAX
    fetcher = Fetcher(kept_max=100_000)  # All remote records must be readable at one instant.
    while True:
        if isinstance(pairs := _pairs(source, standby), str):
            obstacle = pairs
        else:
            try:
                return _compare(pairs, facts)
            except NotCached as miss:
                obstacle = str(miss)
                with suppress(NotCached):
                    for one in [miss, *_misses(pairs)]:
                        began_at = now()
                        await fetcher.fetch(one)
                        deadline += now() - began_at
                    continue
        assert not standby.failures, standby.failures
        if now() > deadline:
            return [obstacle]
        await asyncio.sleep(0.1)


def _misses(pairs):
    """Yields the remote reads that are lacking. One comparison for each would be quadratic."""
    for store in (store for _, *stores in pairs for store in stores):
        try:
            for row in store.live_rows(store.machine.first_offset):
                try:
                    store.batch(row)
                except NotCached as miss:
                    yield miss
        except NotCached as miss:
            yield miss


def _compare(pairs, facts):
    found = []
    records = [(_records(original), _records(copy)) for _, original, copy in pairs]
    for (name, original, copy), stored in zip(pairs, records, strict=True):
        facts["mirror: partitions compared"] += 1
        for theirs, ours in (stored, (_state(original), _state(copy))):
            if keys := sorted(k for k in theirs | ours if theirs.get(k) != ours.get(k)):
                first = f"{theirs.get(keys[0])!r:.400} and {ours.get(keys[0])!r:.400}"
                found.append(f"{name} differs in {keys[:5]}: {first}")
    return found


async def catch_up(source, standby, until):
    """Returns a time at which the source had nothing that the standby lacks now, or else 0."""
    while now() < until:
        began_at, pairs = now(), _pairs(source, standby, are_equal=False)
        if not isinstance(pairs, str):
            wanted = {name: original.machine.applied_index for name, original, _ in pairs}
            while now() < until:
                await asyncio.sleep(0.05)
                if _has_applied(standby, wanted):
                    return began_at
        await asyncio.sleep(0.05)
    return 0.0


def _has_applied(standby, indexes):
    topics, _ = _topics(standby)
    for (name, partition), index in indexes.items():
        if name not in topics or partition >= len(topics[name].group_ids):
            return False
        copy = standby.leader(topics[name].group_ids[partition])
        if copy is None or copy.store.machine.mirror.source_index < index:
            return False
    return True


def _pairs(source, standby, *, are_equal=True):
    """Returns a place and both leaders' stores for each partition, or else why it is too early."""
    (originals, described), (copies, copied) = _topics(source), _topics(standby)
    if names := sorted({name for name, _ in described.items() ^ copied.items()}):
        return f"{names[0]} is {described.get(names[0])}, and its copy {copied.get(names[0])}"
    if not originals:
        return "no running node has a topic"
    pairs = []
    for name, topic in originals.items():
        for partition, ids in enumerate(zip(topic.group_ids, copies[name].group_ids, strict=True)):
            original, copy = source.leader(ids[0]), standby.leader(ids[1])
            if original is None or copy is None:
                return f"{name}/{partition} has no leader"
            index, table = original.store.machine.applied_index, copy.store.machine.mirror
            if are_equal and (table.copy_index or table.source_index != index):
                return f"{name}/{partition} is at {index}, and its copy at {table}"
            if are_equal and table.undo_log and table.undo_log.has_removals:
                return f"{name}/{partition} has deferred removals"
            pairs.append(((name, partition), original.store, copy.store))
    return pairs


def _topics(cluster):
    """Returns the topics by name, and what a copy must preserve of each."""
    if not cluster.brokers():
        return {}, {}
    catalog = max((one.catalog for one in cluster.brokers()), key=lambda one: one.version)
    rows = [*catalog.topics(), *(one.topic for one in catalog.shared.rows())]
    topics = {one.name: one for one in rows if one.name.startswith("default/")}
    return topics, {name: _description(catalog, topic) for name, topic in topics.items()}


def _description(catalog, topic):
    subscriptions = tuple(
        (one.name, one.source_id if topic.mirror else one.subscription_id, one.kind, one.settings)
        for one in catalog.subscriptions_of(topic.number)
    )
    shape = topic.partitions, topic.slot_map, topic.is_shared
    return topic.source_id if topic.mirror else topic.topic_id, shape, topic.settings, subscriptions


def _records(store):
    """Returns the records that have not been removed, including those of open transactions."""
    machine, found = store.machine, {}
    for row in store.live_rows(machine.first_offset):
        if row.base_offset >= machine.next_offset:
            break
        for each in decode_delivery(Delivery(base_offset=row.base_offset, batch=store.batch(row))):
            if machine.stored_bits(each.offset, 1):
                found[each.offset] = row.append_time_ms, each.record.SerializeToString()
    return found


def _state(store):
    """Returns the segments of a checkpoint, without what describes the replica's own log."""
    machine = store.machine
    names = machine.segment_names()
    state = machine.restored(0, machine.whole_state())
    machine.become(machine, names)  # Its next checkpoint must still have all changes.
    state.mirror = MirrorTable(decisions=state.mirror.decisions, former_ids=state.mirror.former_ids)
    state.imports, state.stored_bytes_ever = StateImport(), 0
    state.compacted.forget_sizes()
    own = {b"holes": [hole[:2] for hole in state.holes], b"remote": None}  # Each site offloads.
    return dict(state.whole_state()) | own
