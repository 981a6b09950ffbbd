"""Checks that wills and sessions depend on their user."""

import asyncio

import pytest

from jepsen.clients.mqtt_packets import message
from node.api.mqtt import client
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.sessions import service
from node.messaging.mqtt.sessions.names import session_spec
from node.messaging.mqtt.sessions.users import UserSessions
from quorumq.v1 import mqtt_pb2
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import refused, root
from tests.simulation.mqtt.users import ALL, QUOTA_EXCEEDED, refusal, topics, with_mqtt_users


async def delete(site, user):
    response = await site.manage.security.delete_user(pb.DeleteUserRequest(name=user), root())
    return response.deleted_mqtt_sessions


async def sessions(site):
    request = mqtt_pb2.ListMqttSessionsRequest()
    listed = await site.manage.mqtt_admin.list_mqtt_sessions(request, root())
    return [one.client_id for one in listed.sessions]


async def restart(site):
    await site.cluster.nodes[1].stop()
    site.cluster.nodes[1].start()
    await asyncio.sleep(2)


@pytest.mark.longer
@pytest.mark.parametrize("is_old", [False, True])
def test_a_will_needs_the_rights_that_its_user_has_when_it_is_due(monkeypatch, is_old):
    async def scenario(site):
        for user in ("kept", "rotated", "revoked", "denied", "disabled", "deleted", "replaced"):
            await site.user(user, f"produce {ALL}")
            will = message(user, b"gone", 1, retain=True, will_delay=10)
            (await site.connect(user, user, will=will, session_expiry=60)).drop()
        security, token = site.manage.security, site.tokens["rotated"].token
        await security.revoke_token(pb.RevokeTokenRequest(token_id=token.token_id), root())
        await site.revoke("revoked", f"produce {ALL}")
        await site.grant("*", "deny produce mqtt-topic:default/denied")
        await security.alter_user(pb.AlterUserRequest(name="disabled", disabled=True), root())
        await delete(site, "deleted")
        await delete(site, "replaced")
        if not is_old:
            await site.user("replaced", f"produce {ALL}")
        await restart(site)
        await asyncio.sleep(15)
        watcher = await site.connect("root", "watcher")
        await watcher.subscribe("#")
        assert await topics(watcher) == ["kept", "rotated"]

    if is_old:  # Earlier releases stored no author.
        monkeypatch.setattr(client, "authorship_of", lambda _principal: b"")
    with_mqtt_users.run(scenario)


@pytest.mark.longer
@with_mqtt_users
async def test_sessions_count_against_their_user_and_are_deleted_with_it(site):
    for user in ("ann", "bob"):
        await site.user(user, f"produce {ALL}")
    await site.quota(principal="*", mqtt_sessions_max=2)
    attempts = (site.resume("ann", f"a{number}") for number in range(5))
    outcomes = await asyncio.gather(*attempts, return_exceptions=True)
    assert [one.reason for one in outcomes if isinstance(one, Exception)] == [QUOTA_EXCEEDED] * 3
    first, second = await sessions(site)
    await restart(site)
    assert await refusal(site.resume("ann", "more")) == QUOTA_EXCEEDED
    await site.connect("ann", "unstored")
    await site.connect("ann", first, session_expiry=60)  # This replaces a session.
    await site.connect("ann", second)  # This ends one.
    connected = await site.resume("ann", "more")
    for user, client_id in (("bob", "b"), ("root", "r1"), ("root", "r2"), ("root", "r3")):
        await site.resume(user, client_id)
    assert await delete(site, "ann") == 2
    await connected.closing()
    assert await sessions(site) == ["b", "r1", "r2", "r3"]


@pytest.mark.longer
@with_mqtt_users
async def test_a_repeat_completes_a_deletion_also_of_sessions_from_before_the_upgrade(
    site, *, monkeypatch
):
    async def fail(_queue):
        raise RequestRefused("NO_LEADER", "the partition has no leader")

    with monkeypatch.context() as patch:
        patch.setattr(service, "session_spec", lambda client_id, _owner: session_spec(client_id))
        patch.setattr(UserSessions, "note_owner", lambda *_: None)
        for user in ("ann", "bob"):
            await site.user(user, f"produce {ALL}")
            await (await site.resume(user, user)).disconnect()
    with monkeypatch.context() as patch, refused("OUTCOME_UNKNOWN", "ann is disabled"):
        patch.setattr(site.cluster.nodes[1].services.mqtt.sessions.users, "ask_owner", fail)
        await delete(site, "ann")
    assert await refusal(site.resume("ann", "ann"))
    assert (await delete(site, "ann"), await sessions(site)) == (1, ["bob"])
    await site.quota(principal="bob", mqtt_sessions_max=1)
    assert await refusal(site.resume("bob", "more")) == QUOTA_EXCEEDED


@pytest.mark.exhaustive
@with_mqtt_users
async def test_a_user_with_a_thousand_sessions_is_deleted_in_one_call(site):
    await site.user("fleet", f"produce {ALL}")
    for number in range(1_000):
        await (await site.resume("fleet", str(number))).disconnect()
    assert (await delete(site, "fleet"), await sessions(site)) == (1_000, [])


@with_mqtt_users
async def test_a_member_that_resumed_a_share_without_its_right_reconnects_after_a_grant(site):
    await site.user("ann", f"produce {ALL}", f"consume {ALL}")
    await (await site.resume("ann", "a")).subscribe("$share/g/jobs/#")
    await site.revoke("ann", f"consume {ALL}")
    member = await site.resume("ann", "a")
    await member.publish("jobs/1")
    assert await topics(member) == []
    await site.grant("ann", f"consume {ALL}")
    await member.closing()
    assert await topics(await site.resume("ann", "a")) == ["jobs/1"]
