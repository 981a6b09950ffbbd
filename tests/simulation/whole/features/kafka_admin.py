"""Sets a Kafka config and, among other faults, moves a leadership with Kafka requests."""

from contextlib import suppress

from tests.simulation.kafka.admin import SET, alter, elect, overrides, reassign
from tests.simulation.kafka.harness import KafkaCluster


async def operate(world, random):
    if random.random() < 0.5:
        return
    await world.some_time(random)
    name = random.choice(world.layout.queues).name

    async def connect():
        return KafkaCluster.connect(world.cluster, (await world.some_node(random)).node_id)

    async def check_config():
        client = await connect()
        if (found := await overrides(client, name)).get("segment.ms") != "60000":
            world.violations.append(("Kafka config lost", f"{name} has {found}"))
        client.close()

    client = await connect()
    with world.tolerating(ConnectionError):
        # A cluster with older nodes does not store the config.
        if code := await alter(client, ("segment.ms", SET, "60000"), name=name):
            world.tolerate(code)
        elif "segment.ms" in await overrides(client, name):
            world.facts["Kafka config set"] += 1
            world.acted_on("kafka_admin", name)
            world.after_drain.append(check_config)
    if world.has_faults:
        nodes = [random.choice(one.workers).node_id for one in world.cluster.machines.values()]
        random.shuffle(nodes)
        with suppress(ConnectionError):
            if await reassign(client, {0: nodes}, name, allow_replication_factor_change=False) == [
                0
            ]:
                world.facts["leader elected by Kafka"] += await elect(client, 0, name=name) == {
                    0: 0
                }
    client.close()
