"""Connects the JMS client with TLS and a password, and checks that its user's rights apply."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.activemq.jms.programs import PASSED, run_scenarios, scenarios_in

PASSWORD = "a password for tests"
SCENARIOS = [
    *scenarios_in("Rights", "Replies"),
    "Connections.aClientIdHasOneConnection",
    "Topics.aDurableSubscriberResumesOnAnotherNode",
    "Transactions.receivingAndSendingCommitTogether",
]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secure() -> AsyncIterator[LocalCluster]:
    async with (
        LocalCluster(activemq=True, secure=True) as cluster,
        await connect(cluster.servers, **cluster.client_options) as root,
    ):
        for user, action in (("owner", "admin"), ("sender", "produce")):
            await root.security.create_user(user, password=PASSWORD)
            await root.security.grant(user, action, topic="default/t*")
        yield cluster


@pytest.mark.parametrize("api", ["jakarta", pytest.param("javax", marks=pytest.mark.exhaustive)])
def test_the_client_has_the_rights_of_its_user(secure, api) -> None:
    urls = [node.openwire_url for node in secure.nodes.values()]
    login = {"JMS_USER": "owner", "JMS_PASSWORD": PASSWORD, "JMS_CA_FILE": str(secure.tls.ca_file)}
    outcomes = run_scenarios(api, urls, SCENARIOS, **login)
    failures = [f"{name}: {outcomes[name]}" for name in SCENARIOS if outcomes[name] != PASSED]
    assert not failures, "\n".join(failures)
