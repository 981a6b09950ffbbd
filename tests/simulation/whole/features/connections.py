"""Lists the connections of AMQP and Kafka clients, and as a fault closes some of them."""

from quorumq import QuorumqError
from quorumq.errors import NotFound


async def operate(world, random):
    closes = world.has_faults and random.random() < 0.7
    await world.some_time(random, latest=0.1 if closes else 0.9)
    while world.is_running:
        with world.tolerating(QuorumqError):
            listed = await world.client.admin.list_connections(most_held_first=True)
            for node in listed.unlisted_nodes:
                if not world.facts["nodes joining"]:  # A new member is not yet connected.
                    world.tolerate(node.message)
            for connection in listed.connections if closes else ():
                if world.is_running and random.random() < (
                    0.7 if connection.held_messages else 0.3
                ):
                    await _close(world, connection)
        if not closes:
            return
        await world.pause(random)


async def _close(world, connection):
    world.evicted_ports.add(connection.port)
    try:
        closed = await world.client.admin.close_connection(connection.connection_id)
    except NotFound:  # The client has left.
        return
    world.facts[f"{closed.protocol} connection closed by an operator"] += 1
    world.facts["message returned by closing its connection"] += closed.held_messages
    world.acted_on("connections", *connection.sources)
