"""Checks that a change of rights which its node repeats does not undo a later one."""

import asyncio

import pytest

from node.base.rpc.errors import ignoring
from node.store.metadata.security import commands as s
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import TOPIC, entry, root, secured
from tests.simulation.catalog_delays import DelayedCommand, controller_followers

pytestmark = pytest.mark.longer

ENTRIES = [entry("ada", f"read {TOPIC}")]


def grant(security):
    return security.grant_access(pb.GrantAccessRequest(entries=ENTRIES), root())


def revoke(security):
    return security.revoke_access(pb.RevokeAccessRequest(entries=ENTRIES), root())


def enable(security):
    return security.alter_user(pb.AlterUserRequest(name="ada", disabled=False), root())


def disable(security):
    return security.alter_user(pb.AlterUserRequest(name="ada", disabled=True), root())


def create(security):
    return security.create_user(pb.CreateUserRequest(name="bob"), root())


def delete(security):
    return security.delete_user(pb.DeleteUserRequest(name="bob"), root())


async def listed(security):
    users = await security.list_users(pb.ListUsersRequest(), root())
    return users, await security.list_acls(pb.ListAclsRequest(), root())


@pytest.mark.parametrize(
    ("kind", "change", "undo"),
    [
        (s.AddAcls, grant, revoke),
        (s.RemoveAcls, revoke, grant),
        (s.ChangeUser, enable, disable),
        (s.AddUser, create, delete),
    ],
)
@secured
async def test_a_repeat_changes_nothing(setup, *, monkeypatch, kind, change, undo):
    cluster = setup.cluster
    await setup.user("ada", f"read {TOPIC}")
    slow, fast = (cluster.nodes[one].services.api.security for one in controller_followers(cluster))
    if kind is not s.AddUser:
        await undo(fast)
    before = await listed(fast)
    delayed = DelayedCommand(monkeypatch, kind, loses_reply=True)
    pending = asyncio.create_task(change(slow))
    await delayed.stopped.wait()
    assert await listed(fast) != before
    await undo(fast)
    delayed.resume.set()
    with ignoring("USER_NOT_FOUND"):  # The response describes the user, which may be gone.
        await pending
    assert await listed(fast) == before
