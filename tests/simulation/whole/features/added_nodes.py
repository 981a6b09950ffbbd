"""Grows a cluster of one node to three during the traffic, which replicates every topic."""

from node.store.metadata.read_only import read_only_refusal
from tests.simulation.whole.environment import WholeNode


async def operate(world, random):
    cluster = world.cluster
    is_drawn = not world.has_faults and len(cluster.nodes) == 1 and random.random() >= 0.8
    if not (is_drawn or "added_nodes" in world.required):
        return
    await world.upgraded.wait()
    await world.some_time(random)
    if not world.has_faults:  # A majority that starts during a short jump would follow it.
        await cluster.until(lambda: not world.clocks_ahead_ms, "the end of a clock jump")
    world.facts["nodes joining"] += 1
    for node_id in (2, 3):
        node = WholeNode(cluster, node_id)
        node.initial_peers = {**cluster.initial_peers, node_id: node.endpoint}
        node.clock.wall_offset_ms += world.clocks_ahead_ms  # It is set back with the others.
        cluster.nodes[node_id] = node
        node.start()
    catalog = cluster.nodes[1].broker.catalog

    def is_replicated():
        groups = [
            catalog.group(n)
            for topic in catalog.topics(with_internal=True)
            if read_only_refusal(catalog, topic.number) is None  # A copy waits for its promotion.
            for n in topic.group_ids
        ]
        return all(len(group.observed.voters) == 3 for group in groups)

    await cluster.until(is_replicated, "three replicas of every topic")
    world.facts["nodes joining"] -= 1
    world.facts["nodes added"] += 1
