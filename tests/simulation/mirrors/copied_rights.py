"""Copies rows to a standby, and checks the rights that result."""

from node.api.auth.mirrored_rights import StandbyAuthorizer
from node.api.auth.permissions import AuthMethod, Permission, Principal
from tests.simulation.mirrors.harness import NAME


async def copy(site, name=NAME, **config):
    await site.mirror(name, include_security=True, **config)
    return await site.caught_up(name)


def may(site, user, action, topic=None):
    principal = Principal(user, AuthMethod.PASSWORD)
    return StandbyAuthorizer(site.catalog).allows(principal, Permission(action, topic))
