"""Switches a topic to LogAppendTime, and follows it as a Kafka consumer that names a zone."""

import asyncio
from contextlib import suppress

from node.protocols.kafka.errors import KafkaCode
from tests.kafka.parity.batches import records_in
from tests.simulation.kafka.admin import SET, alter
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import fetch, values_in

_FETCH_S = 3.0


def prepare(world, random):
    world.cluster.has_zones = random.random() < 0.5


async def operate(world, random):
    # The other topics remove what their queue has settled, and a redrive removes records.
    kept = [q for q in world.layout.queues if q.kind == "subscription" and q.role == "work"]
    if not kept or world.skips("kafka_zones", random, 0.5):
        return
    queue, seen = random.choice(kept), {}
    await world.some_time(random)
    client = KafkaCluster.connect(world.cluster, (await world.some_node(random)).node_id)
    with world.tolerating(ConnectionError):
        change = ("message.timestamp.type", SET, "LogAppendTime")
        if code := await alter(client, change, name=queue.name):
            world.tolerate(code)
    client.close()

    async def check():
        async with world.client.reader(queue.name, follow=False) as reader:
            stored = {one.offset: one.value async for one in reader if one.partition == 0}
        read = {offset: value for offset, value in stored.items() if offset <= max(seen)}
        if not (read.items() <= seen.items() if queue.is_compacted else read == seen):
            world.violations.append(("readers disagree", f"a zone read {seen}, native {read}"))

    await _follow(world, random, queue.name, seen)
    if seen:
        world.after_drain.append(check)


async def _follow(world, random, name, seen):
    zone, node_id, offset, clients = f"zone-{random.randint(1, 3)}", 0, 0, {}
    while world.is_running:
        if node_id not in world.cluster.nodes:
            node_id = (await world.some_node(random)).node_id
        if node_id not in clients or clients[node_id].is_closed:
            clients[node_id] = KafkaCluster.connect(world.cluster, node_id)
        client, node_id = clients[node_id], 0
        with suppress(ConnectionError, TimeoutError):
            async with asyncio.timeout(_FETCH_S):
                (found,) = await fetch(client, offset, topic=name, rack_id=zone, isolation_level=1)
            if found.error_code == KafkaCode.OFFSET_OUT_OF_RANGE:
                world.violations.append(("false range", f"offset {offset} of {name}"))
            values = {} if found.error_code else values_in(found)
            for record in records_in(found.records, offset):
                offset = record.offset + 1
                if record.offset in values:  # It is no abort marker.
                    seen[record.offset] = record.value
                    world.facts["read with LogAppendTime"] += record.timestamp_type
                    world.acted_on("kafka_zones", name)
            world.facts["sent to another replica"] += found.preferred_read_replica >= 0
            here = next(n for n, one in clients.items() if one is client)
            node_id = max(0, found.preferred_read_replica) or (0 if found.error_code else here)
        await asyncio.sleep(0.05)
    for client in clients.values():
        client.close()
