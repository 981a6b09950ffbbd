"""Checks that a client with outdated credentials does not lock out others at its address."""

import asyncio
from contextlib import asynccontextmanager, suppress

from node.api.auth.credentials import BearerToken, Password, ScramProof
from node.api.auth.failed_logins import USER_FAILURES_BURST, USER_FAILURES_PER_S
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.logins import hashed_fixture, who  # noqa: F401
from tests.simulation.api.secured import refused, root, secured


@asynccontextmanager
async def failing(api, credentials):
    """Presents each of the credentials five times a second, and yields the reasons so far."""
    reasons = []

    async def poll(presented):
        while True:
            try:
                await who(api, presented)
            except RequestRefused as error:
                reasons.append(error.reason)
            await asyncio.sleep(0.2)

    polling = asyncio.gather(*map(poll, credentials))
    await asyncio.sleep(4)
    yield reasons
    polling.cancel()
    with suppress(asyncio.CancelledError):
        await polling


@secured
async def test_valid_credentials_are_served_beside_outdated_ones(s, *, hashed):
    request = pb.CreateUserRequest(name="ada", password="the new password")
    await s.manage.security.create_user(request, root())
    hashed.clear()
    outdated = [Password("ada", "the old password"), Password("gone", "x"), BearerToken("old")]
    async with failing(s.api, outdated):
        assert len(hashed) == 2
        assert await who(s.api, Password("ada", "the new password")) == "ada"
        await s.user("bob")  # The token has not reached the other node yet.
        assert await who(s.api, BearerToken(s.tokens["bob"].secret)) == "bob"

    with refused("UNAUTHENTICATED", "password is wrong"):
        await who(s.api, outdated[0])
    request = pb.AlterUserRequest(name="ada", password="the old password")
    await s.manage.security.alter_user(request, root())
    assert await who(s.api, outdated[0]) == "ada"

    verifier = s.cluster.nodes[2].broker.controller.catalog.users["ada"].scram_sha256
    async with failing(s.api, [ScramProof("ada", "")] * 3) as reasons:
        assert len(reasons) <= USER_FAILURES_BURST + 4 * USER_FAILURES_PER_S
        assert await who(s.api, outdated[0]) == "ada"
        assert await who(s.api, ScramProof("ada", verifier)) == "ada"
