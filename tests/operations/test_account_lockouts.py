"""Changes passwords at a real slapd, under three nodes whose clients keep the old one."""

import asyncio

import pytest

from node.api.auth.credentials import Password
from node.api.auth.providers.provider import LoginDenied, ProviderFailed
from node.local_cluster import LocalCluster
from tests.logins.nodes import ROOT_TOKEN, identities, until_all_see
from tests.logins.providers import log_in, provider_with
from tests.logins.slapd import PASSWORD, PEOPLE, SERVICE_DN, SERVICE_PASSWORD, running_slapd
from tests.tiers import tiered

BOB = f"uid=bob,{PEOPLE}"
NEW = "a new password"
WITHOUT_SERVICE_ACCOUNT = {
    "ldap_user_base": None,
    "ldap_user_dn": f"uid=${{username}},{PEOPLE}",
    "ldap_bind_dn": None,
    "ldap_bind_password_file": None,
}


@pytest.mark.parametrize(
    ("has_policy", "way"),
    tiered([(True, {}), (False, {}), (True, WITHOUT_SERVICE_ACCOUNT)]),
    ids=["password time", "entry time", "no service account"],
)
async def test_a_new_password_ends_the_logins_and_locks_nothing(tmp_path, has_policy, way):
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    own = {"auth_mode": "required", "auth_root_token_file": str(tmp_path / "root.token")}
    async with running_slapd(tmp_path, has_policy=has_policy) as slapd:
        settings = {name: value for name, value in (slapd.settings | way).items() if value}
        async with (
            LocalCluster(3, settings=settings | own | {"auth_recheck_ms": 500}) as cluster,
            identities(cluster, "bob", PASSWORD) as ask,
        ):
            await until_all_see(ask, [])
            slapd.change_password(BOB, PASSWORD, NEW)
            await until_all_see(ask, "UNAUTHENTICATED")
            for _ in range(5):  # A node reuses a refusal for two seconds.
                await asyncio.sleep(1)
                assert await ask() == ["UNAUTHENTICATED"] * 3
            assert await log_in(settings, "bob", NEW) == ("ldap:bob",)


async def test_a_lookup_shows_a_new_password_and_sends_none(tmp_path):
    async with running_slapd(tmp_path, has_policy=True) as slapd:
        provider = provider_with(slapd.settings)
        first = await provider.log_in(Password("Bob", PASSWORD), print)
        assert await provider.look_up("bob") == first
        slapd.change_password(BOB, PASSWORD, NEW)
        changed = await provider.look_up("bob")
        assert changed.proof != first.proof
        for number in range(3):
            with pytest.raises(LoginDenied):
                await log_in(slapd.settings, "bob", f"guess {number}")
        with pytest.raises(LoginDenied, match="INVALID_CREDENTIALS"):
            await log_in(slapd.settings, "bob", NEW)
        assert await provider.look_up("bob") == changed, "anyone can cause a lockout"


async def test_a_refused_password_is_tried_as_soon_as_it_has_been_set(tmp_path):
    async with running_slapd(tmp_path, has_policy=True) as slapd:
        provider = provider_with(slapd.settings)
        for reason in ("INVALID_CREDENTIALS", "not sent again"):
            with pytest.raises(LoginDenied, match=reason):
                await provider.log_in(Password("bob", NEW), print)
        slapd.change_password(BOB, PASSWORD, NEW)
        assert (await provider.log_in(Password("bob", NEW), print)).name == "ldap:bob"


async def test_an_outdated_file_does_not_lock_the_service_account(tmp_path):
    async with running_slapd(tmp_path, has_policy=True) as slapd:
        provider = provider_with(slapd.settings)
        slapd.change_password(SERVICE_DN, SERVICE_PASSWORD, NEW)
        lookups = (provider.look_up("bob") for _ in range(8))
        failures = await asyncio.gather(*lookups, return_exceptions=True)
        assert all(isinstance(one, ProviderFailed) for one in failures)
        slapd.change_password(SERVICE_DN, NEW, SERVICE_PASSWORD)
        with pytest.raises(ProviderFailed, match="unless ldap_bind_password_file is modified"):
            await provider.probe()
        (tmp_path / "service.password").touch()
        await provider.probe()
