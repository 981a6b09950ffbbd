"""Checks who may see and close which connections, and that closing is audited."""

import json

from node.api.auth.options import AuthMode
from quorumq.v1 import connections_pb2 as pb
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.secured import Secured, refused, root


@with_amqp(nodes=1, auth=AuthMode.REQUIRED)
async def test_users_see_their_own_connections_and_the_consumers_of_their_queues(cluster):
    setup = Secured(cluster)
    api = setup.manage.admin
    ada = await setup.user("ada", "admin default/*")
    bob = await setup.user("bob", "describe default/jobs queue")
    monitor = await setup.user("monitor", "describe cluster")
    channel = await cluster.channel(password=setup.tokens["ada"].secret)
    for queue in ("jobs", "secret"):
        await channel.declare(queue)
        await channel.consume(queue)
    await cluster.connect(password=setup.tokens["bob"].secret)

    async def users(who, **wanted):
        found = await api.list_connections(pb.ListConnectionsRequest(filter=wanted), who())
        return [one.user for one in found.connections]

    async def queues(who, **wanted):
        found = await api.list_consumers(pb.ListConsumersRequest(filter=wanted), who())
        assert who is monitor or not any(one.connection.sources for one in found.consumers)
        return [one.queue for one in found.consumers]

    assert await users(monitor) == ["ada", "bob"]
    assert await users(bob) == ["bob"]
    assert await users(bob, user="ada") == await users(bob, queue="jobs") == []
    assert await queues(monitor) == await queues(ada) == ["jobs", "secret"]
    assert await queues(bob, namespace="default", queue="jobs") == ["jobs"]
    assert await queues(bob, topic="jobs", subscription="queue") == ["jobs"]
    assert await queues(bob) == await queues(bob, namespace="default", queue="secret") == []

    (own,) = (await api.list_connections(pb.ListConnectionsRequest(), ada())).connections
    describe = pb.DescribeConnectionRequest(connection_id=own.connection_id)
    assert len((await api.describe_connection(describe, ada())).consumers) == 2
    with refused("SESSION_NOT_FOUND"):
        await api.describe_connection(describe, bob())
    close = pb.CloseConnectionRequest(connection_id=own.connection_id, reason="stuck")
    for who in (ada, monitor):
        with refused("PERMISSION_DENIED"):
            await api.close_connection(close, who())
    await api.close_connection(close, root())
    entries = map(json.loads, (setup.folder / "audit").read_text().splitlines())
    *denied, _, closed = (one for one in entries if one["operation"] == "CloseConnection")
    assert [one["principal"] for one in denied] == ["ada", "monitor"]
    assert (closed["principal"], closed["outcome"]) == ("root", "OK")
    assert closed["request"] == {"connection_id": own.connection_id, "reason": "stuck"}
