"""ACL entries on the tags of an HTTP login service match in any letter case, and so do deny
entries on the other names of login providers."""

from dataclasses import replace

import pytest

from node.api.auth.permissions import AuthMethod, Principal
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import TOPIC, batch, entry, refused, root, secured

pytestmark = pytest.mark.longer


def member_of(group):
    return replace(root(), principal=Principal("http:ada", AuthMethod.HTTP, (group,)))


@secured
async def test_entries_match_a_tag_in_any_case(s):
    await s.grant("group:http:Admin", "admin cluster")
    await s.grant("group:http://example.org/Ops", "admin cluster")
    await s.api.publish(batch(), member_of("group:http:admin"))
    with refused("PERMISSION_DENIED"):
        await s.api.publish(batch(), member_of("group:http://example.org/ops"))

    await s.grant("group:http:ADMIN", f"deny produce {TOPIC}")
    await s.reach_all_nodes()
    for tag in ("admin", "Admin"):  # A schedule keeps the spelling that its creator had.
        with refused("PERMISSION_DENIED"):
            await s.api.publish(batch(), member_of(f"group:http:{tag}"))
    listed = await s.api.security.list_acls(
        pb.ListAclsRequest(principal="group:http:admin"), root()
    )
    assert (len(listed.entries), len(listed.denies)) == (1, 1)

    lockout = pb.GrantAccessRequest(entries=[entry("group:http:Admin", "deny admin cluster")])
    with refused("PERMISSION_DENIED", "only root may add it"):
        await s.api.security.grant_access(lockout, member_of("group:http:admin"))


def known_as(name):
    is_group = name.startswith("group:")
    principal = Principal("ldap:eve" if is_group else name, AuthMethod.LDAP, (name,) * is_group)
    return replace(root(), principal=principal)


@pytest.mark.parametrize("prefix", ["http:", "ldap:", "group:ldap:"])
@secured
async def test_only_a_deny_entry_covers_the_other_spellings_of_a_name(s, *, prefix):
    await s.grant(f"{prefix}Carol B", "admin cluster")
    with refused("PERMISSION_DENIED"):
        await s.api.publish(batch(), known_as(f"{prefix}carol b"))

    await s.grant("*", f"produce {TOPIC}")
    await s.grant(f"{prefix}CAROL B", f"deny produce {TOPIC}")
    await s.reach_all_nodes()
    for spelling in "CAROL B", "Carol B", "carol b", "carol  b", "\uff43arol b":
        with refused("PERMISSION_DENIED"):
            await s.api.publish(batch(), known_as(prefix + spelling))
    await s.api.publish(batch(), known_as(f"{prefix}carol"))
    await s.api.publish(batch(), known_as("oidc:carol b"))

    lockout = pb.GrantAccessRequest(entries=[entry(f"{prefix}carol b", "deny admin cluster")])
    with refused("PERMISSION_DENIED", "only root may add it"):
        await s.api.security.grant_access(lockout, known_as(f"{prefix}Carol B"))
