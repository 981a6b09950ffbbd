"""Logs in to three nodes through Samba. `test_active_directory.py` runs this file in namespaces."""

import asyncio
from uuid import uuid4

import pytest
import pytest_asyncio

from node.api.auth.providers.provider import LoginDenied
from node.local_cluster import LocalCluster
from tests.logins.nodes import ROOT_TOKEN, identities, until_all_see
from tests.logins.providers import log_in
from tests.logins.samba import FAILURES_MAX, PASSWORD, running_samba

SECOND = "Second-pass-2"
PRIMARY = ["group:ldap:Domain Users", "group:ldap:Users"]  # The second lists the first.


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def samba(tmp_path_factory):
    async with running_samba(tmp_path_factory.mktemp("samba")) as started:
        yield started


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def nodes(samba, tmp_path_factory):
    token_file = tmp_path_factory.mktemp("nodes") / "root.token"
    token_file.write_text(ROOT_TOKEN)
    own = {"auth_mode": "required", "auth_root_token_file": str(token_file), "auth_recheck_ms": 500}
    async with LocalCluster(3, settings=samba.settings | own) as started:
        yield started


@pytest.fixture
async def name(samba):
    created = uuid4().hex[:10]
    await samba.tool("user", "create", created, PASSWORD)
    return created


async def test_a_reset_ends_the_access_although_the_old_password_still_binds(samba, nodes, name):
    async with identities(nodes, name, PASSWORD) as ask:
        assert await ask() == [PRIMARY] * 3
        await samba.tool("user", "setpassword", name, f"--newpassword={SECOND}")
        assert await log_in(samba.settings, name, PASSWORD) == (f"ldap:{name}", *PRIMARY)
        await until_all_see(ask, "UNAUTHENTICATED")
        async with identities(nodes, name, SECOND) as ask_with_new:
            assert await ask_with_new() == [PRIMARY] * 3
        assert await ask() == ["UNAUTHENTICATED"] * 3
        await samba.tool("user", "setpassword", name, f"--newpassword={PASSWORD}")
        await until_all_see(ask, PRIMARY)
    assert await samba.failures_of(name) == 0


@pytest.mark.parametrize(
    ("change", "reverse", "reason"),
    [
        (("disable",), ("enable",), "the account is disabled"),
        (("setexpiry", "--days=0"), ("setexpiry", "--noexpiry"), "the account has expired"),
    ],
)
async def test_status_and_groups_reach_a_client(samba, nodes, name, *, change, reverse, reason):
    async with identities(nodes, name, PASSWORD) as ask:
        assert await ask() == [PRIMARY] * 3
        await samba.tool("group", "addmembers", "writers", name)
        await until_all_see(ask, [*PRIMARY, "group:ldap:writers"])
        await samba.tool("user", *change, name)
        await until_all_see(ask, "UNAUTHENTICATED")
        with pytest.raises(LoginDenied, match=reason):
            await log_in(samba.settings, name, PASSWORD)
        await samba.tool("user", *reverse, name)
        await until_all_see(ask, [*PRIMARY, "group:ldap:writers"])


async def test_an_outdated_client_fails_once_at_the_directory(samba, nodes, name):
    async with identities(nodes, name, "Outdated-pass-0") as ask:
        for _ in range(20):  # This outlasts the first pause.
            assert await ask() == ["UNAUTHENTICATED"] * 3
            await asyncio.sleep(1)
    assert await samba.failures_of(name) == 1
    async with identities(nodes, name, PASSWORD) as ask:
        assert await ask() == [PRIMARY] * 3


async def test_a_lockout_by_somebody_else_ends_no_login(samba, nodes, name):
    async with identities(nodes, name, PASSWORD) as ask:
        assert await ask() == [PRIMARY] * 3
        for number in range(FAILURES_MAX):
            with pytest.raises(LoginDenied, match="the password is wrong"):
                await log_in(samba.settings, name, f"guess {number}")
        with pytest.raises(LoginDenied, match="the account is locked"):
            await log_in(samba.settings, name, PASSWORD)
        for _ in range(4):  # Each second has a recheck.
            await asyncio.sleep(1)
            assert await ask() == [PRIMARY] * 3
