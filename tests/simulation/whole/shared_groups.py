"""Draws the limits of shared groups for a run, and checks their pages at its end."""

import asyncio
from collections import Counter, defaultdict

from cluster import pages
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.cli.backup import small_topics
from node.log.produce import parked, send_queue
from node.store.metadata import instances
from node.store.metadata.shared import apply, rows
from node.store.metadata.shared.model import slot_of_instance
from node.store.metadata.topics.model import namespace_of
from node.store.replica import (
    instance,
    instance_cache,
    instance_index,
    retained_entries,
    shared_store,
)
from node.store.replica.instance import segment_name
from node.store.replica.retained_entries import RETAINED, Reference, RetainedEntry
from node.store.shared import reconciler
from node.store.storage import keys
from node.store.storage.log_meta import unseal
from node.store.storage.record_index import decode_row
from node.v1.shared_pb2 import InstanceHead, SharedGroupState
from tests.simulation.whole.ledger import now

_SETTLE_S_MAX = 30.0
# With these, a few topics share groups, leave the caches and are unloaded within seconds.
_LIMITS = (
    (apply, "SHARED_GROUPS", (1, 2, 3)),
    (apply, "CONSECUTIVE_TOPICS", (1, 2)),
    (rows, "CACHED_TOPICS_MAX", (1, 3, 100)),
    (pages, "CHANGED_PAGES_MAX", (5, 50, 4_096)),
    (instance_cache, "LOADS_PER_CHECKPOINT", (1, 4, 128)),
    (instance_cache, "SPARE_INSTANCES", (0, 1, 64)),
    (instances, "IDLE_S", (0.05, 0.3, 1.0)),
    (instances, "BRIEF_IDLE_S", (0.05, 0.5)),
    (instance, "_COMPLETE_BYTES", (12 << 10, 40 << 20)),  # Only one then fits the budget.
    (reconciler, "FORGET_NOTICES_MIN", (1, 4, 128)),
    (small_topics, "LISTED_MAX", (0, 2, 64)),
    (small_topics, "PACK_TOPICS", (2, 512)),
    (shared_store, "COMMANDS_PER_TURN", (1, 128)),
    (shared_store, "COMMANDS_PER_CHECKPOINT", (3, 4_096)),
    (parked, "UNATTENDED_COMMANDS_MAX", (5, 1_000)),
    (instance_cache, "REUSE_MS", (0, 0, 60_000)),
    (send_queue, "_BUSY_S", (0.001, 0.1)),
    (retained_entries, "REFERENCED_BYTES_MIN", (1, 1, 100, 4 << 10)),
    (retained_entries, "_STEP_ENTRIES", (2, 64)),
    (instance_index, "_POINT_DELETES_MAX", (2, 512)),
)


def draw_limits(patch, random, limits=_LIMITS):
    """Returns the limits as a text."""
    for module, name, values in limits:
        patch.setattr(module, name, random.choice(values))
    return ", ".join(f"{name} {getattr(module, name)}" for module, name, _ in limits)


def group_ids(cluster):
    """Returns the shared groups that any running node knows."""
    pools = filter(None, (broker.catalog.shared_groups() for broker in cluster.brokers()))
    return max((pool.group_ids for pool in pools), key=len, default=())


async def check(world):
    """Waits until all replicas have equal pages, and deleted topics have left none."""
    cluster, deadline = world.cluster, now() + _SETTLE_S_MAX
    while violations := await page_violations(cluster, world.facts):
        if now() > deadline:
            break
        await asyncio.sleep(1.0)
    world.violations += violations


async def page_violations(cluster, facts):
    found = []
    for slot, group_id in [(None, CONTROLLER_GROUP_ID), *enumerate(group_ids(cluster))]:
        replicas = [(one, one.cluster.host.groups.get(group_id)) for one in cluster.brokers()]
        replicas = [(broker, group) for broker, group in replicas if group is not None]
        await asyncio.gather(*(b.cluster.checkpoint(g, lambda: None) for b, g in replicas))
        indexes = {n for _, g in replicas for n in (g.applied_index, g.checkpoint_index)}
        if len(indexes) != 1:
            return [("replicas do not come to rest", f"group {group_id} is at {indexes}")]
        stored = [_stored_pages(broker, group) for broker, group in replicas]
        if slot is None:
            states = [one | _topic_rows(b) for one, (b, _) in zip(stored, replicas, strict=True)]
        else:
            states = [
                _comparable(one, g.machine) for one, (_, g) in zip(stored, replicas, strict=True)
            ]
        for other in states[1:]:
            if names := sorted({name for name, _ in states[0].items() ^ other.items()}):
                found.append(("replicas differ", f"group {group_id}: {names[:5]}"))
        catalog = replicas[0][0].catalog
        if slot is None:
            wrong = _wrong_catalog_pages(catalog, stored[0])
        else:
            wrong = _wrong_instance_pages(catalog, slot, states[0])
            wrong += _unattended(cluster.leader(group_id))
            for one, (broker, group) in zip(stored, replicas, strict=True):
                wrong += _wrong_entries(broker.engine, group, one)
        found += [("pages are left or missing", f"group {group_id}: {wrong[:5]}")] * bool(wrong)
    facts["shared topics compared"] = cluster.brokers()[0].catalog.shared.counters.topics
    return found


def _stored_pages(broker, group):
    return {name[len(pages.PAGE) :]: row for name, row in group.snapshots.pages(broker.engine)}


def _topic_rows(broker):
    """A stored row may have an earlier replication factor, which every read replaces."""
    return {b"t" + one.topic.name.encode(): repr(one) for one in broker.catalog.shared.rows()}


def _comparable(stored, shared):
    """Drops what depends on a replica's timing: the bytes that its checkpoints have saved, which
    segments have a page of their own, and the rows and entries that it has yet to delete."""
    own = SharedGroupState.FromString(unseal(stored[b"g"]))
    own.ClearField("saved_bytes")
    state = {**stored, b"g": own.SerializeToString()}
    for name, row in stored.items():
        if name[:1] == b"i" and len(name) == 9:
            head, number = InstanceHead.FromString(unseal(row)), int.from_bytes(name[1:])
            state[name] = head.applied_index
            for part, data in zip(head.names, head.segments, strict=True):
                state[segment_name(number, part)] = data
            for part in head.paged_names:
                state[segment_name(number, part)] = unseal(stored[segment_name(number, part)])
        elif name[:1] == b"i" and name[9:10] == b"r" and name[:9] in stored:
            machine = shared.instance(int.from_bytes(name[1:9])).machine
            if decode_row(name, row).next_offset <= machine.first_offset:
                command = name[:9] + keys.REFERENCE + name[10:]
                del state[name]
                del state[command if command in state else name[:9] + keys.ENTRY + name[10:]]
        elif name[:1] in (RETAINED, instance.UNSWEPT):
            del state[name]
    return state


def _wrong_entries(engine, group, stored):
    """Each reference must be listed for an entry that exists, and the history has no others."""
    references = {
        name: Reference.decode(unseal(row))
        for name, row in stored.items()
        if keys.record_page_kind(name) == keys.REFERENCE
    }
    retained = [
        RetainedEntry.decode(name, unseal(row))
        for name, row in stored.items()
        if name[:1] == RETAINED
    ]
    listed = {(by.page_name, one.reference_of(by)) for one in retained for by in one.referrers}
    prefix = keys.group_key(group.group_id, keys.ENTRY)
    entries = {int.from_bytes(key[-8:]) for key, _ in engine.scan(prefix, keys.prefix_end(prefix))}
    unused = entries - {reference.entry_index for reference in references.values()}
    history = range(group.machine.live_index(), group.log.first_index)
    wrong = [(name, "not listed") for name, _ in references.items() - listed]
    wrong += [(one.entry_index, "deleted") for one in retained if one.entry_index not in entries]
    return wrong + [(index, "leaked") for index in unused if index in history]


def _wrong_catalog_pages(catalog, stored):
    topics, counters = list(catalog.shared.rows()), catalog.shared.counters
    expected = {b"c" + namespace_of(one.topic.name).encode() for one in topics}
    for one in topics:
        expected |= {b"t" + one.topic.name.encode(), b"#" + one.topic.number.to_bytes(8)}
        expected |= {b"s" + row.number.to_bytes(8) for row in one.subscriptions}
        expected |= {b"q" + row.name.encode() for row in one.objects if row.name != one.topic.name}
    for slot, ends in enumerate(zip(counters.first_notices, counters.next_notices, strict=True)):
        expected |= {b"n" + slot.to_bytes() + number.to_bytes(8) for number in range(*ends)}
    wrong = sorted(expected ^ {name for name in stored if name[:1] in b"ct#sqn"})
    counts = Counter(namespace_of(one.topic.name) for one in topics)
    is_counted = all(catalog.shared.count_in(name) == count for name, count in counts.items())
    totals = len(topics), sum(len(one.subscriptions) for one in topics)
    return wrong + [counters] * (
        not is_counted or totals != (counters.topics, counters.subscriptions)
    )


def _wrong_instance_pages(catalog, slot, state):
    kinds = defaultdict(set)
    for name in state:
        if name[:1] in b"bidw":
            number = int.from_bytes(name[-8:] if name[:1] == b"d" else name[1:9])
            kinds[number].add(name[:1] + name[9:10] * (name[:1] == b"i"))
    for number in SharedGroupState.FromString(state[b"g"]).awake:
        kinds[number].add(b"awake")
    wrong = []
    for number, has in kinds.items():
        topic = catalog.topic(number)
        is_here = topic and topic.is_shared and slot_of_instance(topic.group_ids[0]) == slot
        is_paired = (b"d" in has) == (b"w" in has) and (b"ir" in has) == bool(has & {b"ie", b"ik"})
        if not (is_here and is_paired) or (has & {b"is", b"ir"} and b"i" not in has):
            wrong.append((number, topic and topic.name, sorted(has)))
    return wrong


def _unattended(leader):
    """An instance that is neither loaded nor parked would never do its next work."""
    if leader is None:
        return ["no leader"]
    return [
        (number, "awake") for number in leader.store.awake if number not in leader.store.cache.held
    ]
