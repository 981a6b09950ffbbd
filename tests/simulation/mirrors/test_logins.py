"""Checks that a login which cannot be used stops a mirror at most, and never a node."""

import pytest

from node.base.rpc.errors import bad_request
from quorumq.v1.mirrors_pb2 import MirrorSecrets
from tests.simulation.mirrors.harness import Link, two_sites
from tests.simulation.mirrors.queues import create_queue, refusal, send

pytestmark = pytest.mark.longer


@two_sites(nodes=1)
async def test_secrets_that_do_not_fit_the_login_are_refused(_source, standby):
    await standby.mirror(allow_plaintext=True)
    assert await refusal(standby.alter(secrets=MirrorSecrets(password="p"))) == "BAD_REQUEST"


@pytest.mark.parametrize(
    "error",
    [
        bad_request("secrets", "cannot be used"),
        pytest.param(ValueError("planted"), marks=pytest.mark.logs_exception("planted")),
    ],
    ids=["refused", "unexpected"],
)
def test_a_channel_that_cannot_be_created_is_a_problem_of_the_mirror(monkeypatch, error):
    connect, failures = Link.connect, []

    def failing_connect(*arguments):
        if failures:
            raise failures[0]
        return connect(*arguments)

    async def scenario(source, standby):
        await create_queue(source, "jobs", "dedicated")
        await standby.mirror()
        await standby.caught_up()
        failures.append(error)
        await standby.alter(bytes_per_s=1 << 30)
        await send(source, "jobs", range(2))
        await standby.until(lambda one: one.problems and all(part.lag_ms for part in one.parts))
        failures.clear()
        await standby.alter(bytes_per_s=0)
        await standby.promote()
        assert len(await standby.read("jobs")) == 2

    monkeypatch.setattr(Link, "connect", failing_connect)
    two_sites.run(scenario, nodes=1)
