"""Compares the replicas of a standby with their source, and restarts a site."""

from node.partition.imports import StateImport
from node.partition.mirrors.table import MirrorTable
from tests.simulation.mirrors.harness import has_final_progress


def state_of(local):
    """Returns the segments of a checkpoint, without what describes the replica's own log."""
    machine = local.store.machine
    names = machine.segment_names()
    state = machine.restored(0, machine.whole_state())
    machine.become(machine, names)  # Its next checkpoint must still have all changes.
    state.mirror, state.imports = MirrorTable(decisions=state.mirror.decisions), StateImport()
    state.stored_bytes_ever = 0
    state.compacted.forget_sizes()
    return dict(state.whole_state()) | {b"holes": [hole[:2] for hole in state.holes]}


async def compare(source, standby, *names):
    await standby.caught_up()
    for name in names:
        original, copy = (
            site.catalog.topic_by_name(f"default/{name}").group_ids[0] for site in (source, standby)
        )

        def is_level(original=original, copy=copy):
            machines = [one.store.machine for one in replicas(standby, copy)]
            index = source.cluster.leader(original).store.machine.applied_index
            return all(m.mirror.source_index == index and has_final_progress(m) for m in machines)

        await standby.cluster.until(is_level, f"copy of {name}")
        for local in replicas(standby, copy):
            assert state_of(local) == state_of(source.cluster.leader(original))
        assert await standby.read(name) == await source.read(name)


def replicas(site, group_id):
    return [broker.router.local(group_id) for broker in site.cluster.brokers()]


async def restart(site):
    for node in site.cluster.nodes.values():
        await node.crash()
        node.start()
    brokers = site.cluster.brokers
    await site.cluster.until(lambda: all(b.router.is_catalog_current for b in brokers()), "nodes")
