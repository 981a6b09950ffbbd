"""A browser's session outlives any one node, and a sign-out holds or says that it may not."""

import asyncio
from dataclasses import replace

import pytest

from node.api.auth import login_copies, logins
from node.api.auth.credentials import BearerToken, Password
from node.api.auth.failed_logins import USER_FAILURES_BURST
from node.api.auth.options import AuthMode, HttpLoginOptions, ProviderOptions
from node.api.auth.permissions import AuthMethod
from node.api.auth.providers import configured
from node.api.auth.providers.provider import ENTRY_STAMP, PASSWORD_STAMP, LoginDenied, principal_of
from node.base.background.timing import retry
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.logins import connection, hashed_fixture, who
from tests.simulation.api.secured import Secured, caller, refused, root
from tests.simulation.harness import ROOT_TOKEN, simulated

__all__ = ["hashed_fixture"]

pytestmark = [pytest.mark.longer, pytest.mark.usefixtures("hashed")]

ADA = Password("ada", "the old password")


class Browsers(Secured):
    def callers(self, node_id):
        return self.cluster.nodes[node_id].services.api.callers

    async def sign_in(self, node_id, credentials=ADA, lifetime_s=3_600):
        return await self.callers(node_id).log_in(connection(credentials), lifetime_s)

    async def resume(self, node_id, secret):
        context = connection(None)
        await self.callers(node_id).resume("GetSession", secret, context)
        return context

    async def name_at(self, node_id, secret):
        return (await self.resume(node_id, secret)).principal.name

    async def sign_out(self, node_id, secret):
        """Returns the nodes that may still accept the session."""
        return (await self.callers(node_id).log_out(secret, connection(None))).unreached

    async def restart(self, node_id):
        node = self.cluster.nodes[node_id]
        await node.crash()
        node.start()
        await self.cluster.until(lambda: node.is_up and node.services, "the node is up")
        await retry(lambda: who(node.services.api, ADA), on=RequestRefused)

    async def assert_ended(self, secret, why, nodes=(1, 2, 3)):
        for node_id in nodes:
            with refused("UNAUTHENTICATED", f"the session has ended: .*{why}"):
                await self.resume(node_id, secret)


@simulated(auth=AuthMode.REQUIRED, until_s=3_600).extend
async def browsers(cluster):
    setup = Browsers(cluster)
    request = pb.CreateUserRequest(name="ada", password=ADA.password)
    await setup.manage.security.create_user(request, root())
    yield setup


@browsers
async def test_a_session_survives_its_node_and_a_rolling_restart(s, *, monkeypatch):
    monkeypatch.setattr(login_copies, "_PAGE_BYTES", 1)
    *kept, left = [await s.sign_in(1) for _ in range(4)]
    await s.cluster.nodes[1].crash()
    assert await s.name_at(2, kept[0]) == "ada"
    assert await s.sign_out(3, left) == []
    s.cluster.nodes[1].start()
    for node_id in (2, 3, 1):
        await s.restart(node_id)
    for node_id, secret in enumerate(kept, start=1):
        assert await s.name_at(node_id, secret) == "ada"
    await s.assert_ended(left, "signed out")


@browsers
async def test_a_sign_out_names_the_node_that_it_missed_and_reaches_it_later(s):
    secret = await s.sign_in(1)
    s.cluster.network.isolate(1, (2, 3))
    assert await s.sign_out(2, secret) == [1]
    await s.assert_ended(secret, "signed out", nodes=(2, 3))
    await s.cluster.nodes[2].crash()
    s.cluster.network.heal()
    await asyncio.sleep(5)
    await s.assert_ended(secret, "signed out", nodes=(1, 3))
    assert await s.sign_out(3, secret) == []


@browsers
async def test_a_node_that_has_missed_a_sign_in_fetches_it(s):
    s.cluster.network.isolate(3, (1, 2))
    secret = await s.sign_in(1)
    with refused("NO_LEADER", "may hold the session"):
        await s.resume(3, secret)
    assert await s.sign_out(3, secret) == [1, 2]  # Both hold the session.
    await s.cluster.nodes[1].crash()
    s.cluster.network.heal()
    assert await s.name_at(3, secret) == "ada"


@browsers
async def test_the_last_node_keeps_its_sessions_and_opens_new_ones(s):
    earlier = await s.sign_in(1)
    await s.reach_all_nodes()
    for node_id in (1, 2):
        await s.cluster.nodes[node_id].crash()
    await asyncio.sleep(10)
    assert await s.name_at(3, earlier) == "ada"
    assert await s.name_at(3, await s.sign_in(3)) == "ada"
    assert await s.name_at(3, await s.sign_in(3, BearerToken(ROOT_TOKEN))) == "root"
    assert await s.sign_out(3, earlier) == [1, 2]


@browsers
async def test_a_node_with_an_old_catalog_ends_no_session(s):
    s.cluster.network.isolate(3, (1, 2))
    await asyncio.sleep(10)
    await s.user("new")
    secret = await s.sign_in(1, BearerToken(s.tokens["new"].secret))
    s.cluster.network.heal()
    await asyncio.sleep(10)
    assert [await s.name_at(node_id, secret) for node_id in (1, 2, 3)] == ["new"] * 3


@pytest.mark.exhaustive
@browsers
async def test_an_ended_session_says_why(s, *, monkeypatch):
    monkeypatch.setattr(logins, "LOGINS_MAX", 3)
    monkeypatch.setattr(logins, "PRINCIPAL_LOGINS_MAX", 2)
    of_root = await s.sign_in(1, BearerToken(ROOT_TOKEN), lifetime_s=60)
    oldest, *newer = [await s.sign_in(node_id) for node_id in (1, 2, 3)]
    assert await s.name_at(1, of_root) == "root"  # One principal does not displace others.
    await asyncio.sleep(60)
    await s.assert_ended(of_root, "time limit")
    await s.assert_ended(oldest, "too many newer sessions")
    for disabled in (True, False):
        request = pb.AlterUserRequest(name="ada", disabled=disabled)
        await s.manage.security.alter_user(request, root())
        await asyncio.sleep(2)
    await s.assert_ended(newer[0], "user ada is disabled")
    for unknown in ("", "2" + newer[1][1:], newer[1] + "x", "9" + newer[1][1:]):
        await s.assert_ended(unknown, "no node knows it")
    first, *_ = [await s.sign_in(1, one) for one in (BearerToken(ROOT_TOKEN), ADA) * 2]
    await s.assert_ended(first, "too many newer sessions", nodes=(1,))


@browsers
async def test_a_session_changes_its_password_only_with_the_current_one(s):
    await s.grant("ada", "admin cluster")
    secret = await s.sign_in(1)

    async def alter(**fields):
        request = pb.AlterUserRequest(name="ada", **fields)
        await s.api.security.alter_user(request, await s.resume(2, secret))

    hashed = {"password_hash": "sha256:" + "A" * 48}
    for change in ({"password": "a new password"}, {"password": ""}, hashed):
        with refused("PERMISSION_DENIED", "needs the current one"):
            await alter(**change)
    for guess in range(USER_FAILURES_BURST):
        with refused("PERMISSION_DENIED", "the current password is wrong"):
            await alter(password="a new password", current_password=f"guess {guess}")
    with refused("THROTTLED"):
        await alter(password="a new password", current_password="one more guess")
    await asyncio.sleep(5)
    await alter(password="a new password", current_password=ADA.password)
    await asyncio.sleep(1)
    await s.assert_ended(secret, "the password was changed")
    assert ADA.password not in (s.folder / "audit").read_text()


@browsers
async def test_a_program_proves_its_password_by_logging_in_or_by_giving_it(s):
    token = await s.manage.security.create_token(pb.CreateTokenRequest(user="ada"), root())
    request = pb.AlterUserRequest(name="ada", password="the second password")
    with refused("PERMISSION_DENIED"):
        await s.api.security.alter_user(request, caller(token.secret)())
    await s.api.security.alter_user(request, connection(ADA))
    request = pb.AlterUserRequest(
        name="ada", password="the third password", current_password=request.password
    )
    await s.api.security.alter_user(request, caller(token.secret)())
    assert await who(s.api, Password("ada", "the third password")) == "ada"


class Accounts:
    """A provider with one account. With a kind of `stamp`, it can be asked without the password."""

    method = AuthMethod.HTTP
    title = "the provider"

    def __init__(self, stamp):
        self.stamp = stamp
        self.password = CAROL.password
        self.calls = []

    async def log_in(self, credentials, _trace):
        self.calls.append("log_in")
        if credentials.password != self.password:
            raise LoginDenied
        return self._principal()

    async def look_up(self, _name):
        self.calls.append("look_up")
        return self._principal()

    def _principal(self):
        proof = self.stamp and f"{self.stamp}{len(self.password)}"
        return replace(principal_of(self.method, CAROL.user, ["staff"]), proof=proof)


CAROL = Password("carol", "an external secret")
RECHECK_S = 20
_SERVICE = HttpLoginOptions(user_path="", method="post", ca_file=None, credentials_file=None)


@pytest.fixture(params=["", ENTRY_STAMP, PASSWORD_STAMP])
def provider(request, monkeypatch):
    accounts = Accounts(request.param)
    monkeypatch.setattr(configured, "providers_of", lambda *_: [accounts])
    return accounts


@pytest.mark.exhaustive
@simulated(
    auth=AuthMode.REQUIRED,
    security={"providers": ProviderOptions(http=_SERVICE, recheck_s=RECHECK_S)},
    until_s=3_600,
)
async def test_an_external_account_outlives_its_node_but_not_its_password(cluster, *, provider):
    s = Browsers(cluster)
    secret = await s.sign_in(1, CAROL)
    await cluster.nodes[1].crash()
    for _ in range(2 * RECHECK_S + 10):
        await asyncio.sleep(1)
        names = await asyncio.gather(s.name_at(2, secret), s.name_at(3, secret))
        assert names == ["http:carol"] * 2
    recheck = "look_up" if provider.stamp else "log_in"
    assert provider.calls == ["log_in", recheck, recheck]

    (copy,) = cluster.nodes[2].services._logins._copies.open.values()
    assert bool(copy.sealed_password) == (provider.stamp != PASSWORD_STAMP)
    assert CAROL.password.encode() not in copy.SerializeToString()

    provider.password = "changed"
    await asyncio.sleep(10 * RECHECK_S)
    assert len(provider.calls) == 3  # Nothing is sent for a closed console.
    await s.assert_ended(secret, "no longer accepted", nodes=(2, 3))
    assert provider.calls[3:].count("log_in") == (provider.stamp != PASSWORD_STAMP)
