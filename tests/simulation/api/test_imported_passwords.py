"""Checks logins with password hashes from RabbitMQ, and their replacement."""

import asyncio

import pytest

from cluster.controller.commands import Done
from node.api.auth import scram
from node.api.auth.credentials import Password
from node.store.metadata.security.commands import ChangeUser
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.logins import connection, hashed_fixture, who  # noqa: F401
from tests.simulation.api.secured import refused, root, secured

# RabbitMQ's maintainers published this hash of the password "simon".
SIMON = "md5:ytUIm8s3AnKsXQjptplKFytfVxI="


async def import_user(s, name, password_hash):
    await s.manage.security.create_user(pb.CreateUserRequest(name=name), root())
    request = pb.AlterUserRequest(name=name, password_hash=password_hash)
    return (await s.manage.security.alter_user(request, root())).user


@pytest.mark.usefixtures("hashed")
@secured
async def test_the_first_login_replaces_the_hash_and_stays_valid(s):
    user = await import_user(s, "simon", SIMON)
    assert (user.has_password, user.has_imported_hash) == (True, True)
    controller = s.cluster.nodes[2].broker.controller
    with refused("UNAUTHENTICATED"):
        await who(s.api, Password("simon", "Simon"))
    import_id = controller.catalog.users["simon"].import_id

    apis = [node.services.api for node in s.cluster.nodes.values()]
    logins = [(api, connection(Password("simon", "simon"))) for api in apis]
    for _ in range(2):  # The second round checks the principals of the first.
        await asyncio.gather(*(a.security.who_am_i(pb.WhoAmIRequest(), c) for a, c in logins))
    (user,) = (await s.api.security.list_users(pb.ListUsersRequest(), root())).users
    assert (user.has_password, user.has_imported_hash) == (True, False)
    stored = controller.catalog.users["simon"]
    assert scram.matches("simon", stored.scram_sha256)
    assert scram.matches("simon", stored.scram_sha512)

    request = pb.AlterUserRequest(name="simon", password="a better one")
    await s.api.security.alter_user(request, root())
    late = ChangeUser(name="simon", sets_password=True, import_id=import_id, is_upgrade=True)
    assert isinstance(await controller.propose(late), Done)
    with refused("UNAUTHENTICATED", "password was changed"):
        await s.api.security.who_am_i(pb.WhoAmIRequest(), logins[1][1])
    assert await who(s.api, Password("simon", "a better one")) == "simon"

    for wrong in ({"password_hash": "md5:AAAA"}, {"password_hash": SIMON, "password": ""}):
        with refused("BAD_REQUEST", "password_hash"):
            await s.api.security.alter_user(pb.AlterUserRequest(name="simon", **wrong), root())
    assert SIMON not in (s.folder / "audit").read_text()

    await import_user(s, "alone", SIMON)
    await s.api.security.list_users(pb.ListUsersRequest(), root())
    for node_id in (1, 3):
        await s.cluster.nodes[node_id].crash()
    assert await who(s.api, Password("alone", "simon")) == "alone"
