"""Tests that a node honours a right that was granted while it lagged behind."""

from quorumq.v1 import security_pb2 as security
from quorumq.v1 import transactions_pb2 as transactions
from tests.simulation.api.secured import entry, refused, root, secured


@secured
async def test_a_lagging_node_honours_a_fresh_grant_on_a_transactional_id(s):
    ada, bob = await s.user("ada", "produce jobs"), await s.user("bob", "produce jobs")
    leader = s.api.admin.topology.controller
    lagging = leader % 3 + 1
    current, api = (s.cluster.nodes[n].services.api for n in (leader, lagging))

    def open_natively(name, context):
        request = transactions.OpenTransactionalProducerRequest(transactional_id=name)
        return api.transactions.open_transactional_producer(request, context)

    def open_as_kafka(name, context):
        return api.transactions.fenced.open(name, 10_000, None, context)

    for name, open_id in ("native", open_natively), ("kafka", open_as_kafka):
        await open_natively(name, ada())
        with refused("PERMISSION_DENIED"):
            await open_id(name, bob())
        s.cluster.network.block(leader, lagging)
        grant = security.GrantAccessRequest(
            entries=[entry("bob", f"produce transactional-id:{name}")]
        )
        await current.security.grant_access(grant, root())
        behind, ahead = (s.cluster.nodes[n].broker.catalog.version for n in (lagging, leader))
        assert behind < ahead
        s.cluster.network.heal()
        await open_id(name, bob())
