"""A deny entry on an LDAP group is refused if the nodes search for no groups."""

from dataclasses import replace

from node.api.auth.options import AuthMode, LdapOptions, ProviderOptions
from node.base import config
from tests.simulation.api.secured import Secured, refused
from tests.simulation.harness import simulated

_SETTINGS = {"ldap_servers": "ldap://127.0.0.1", "ldap_user_dn": "uid=${username},ou=people"}
_WITHOUT_GROUPS = LdapOptions.of(config.load({"node_id": 1, "data_dir": "unused", **_SETTINGS}, {}))


def with_directory(options):
    security = {"providers": ProviderOptions(ldap=options)}
    return simulated(nodes=1, auth=AuthMode.REQUIRED, security=security)


@with_directory(_WITHOUT_GROUPS)
async def test_a_deny_of_a_group_needs_a_group_base(cluster):
    setup = Secured(cluster)
    with refused("BAD_REQUEST", "without ldap_group_base"):
        await setup.grant("group:ldap:interns", "deny consume pay")
    await setup.grant("group:ldap:interns", "consume shop")
    await setup.grant("ldap:carol", "deny consume pay")


@with_directory(replace(_WITHOUT_GROUPS, group_base="ou=groups"))
async def test_a_deny_of_a_group_is_stored_with_a_group_base(cluster):
    assert (await Secured(cluster).grant("group:ldap:interns", "deny consume pay")).added == 1
