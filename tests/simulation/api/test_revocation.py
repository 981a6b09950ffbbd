"""Checks that access ends when it is revoked, and that security state survives failures."""

import asyncio
import json

import pytest

from node.api.auth.credentials import Origin, Password
from node.api.auth.failed_logins import USER_FAILURES_BURST
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.store.metadata.security.model import TOKENS_PER_USER_MAX
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import security_pb2 as security
from tests.simulation.api.secured import QUEUE, TOPIC, batch, caller, refused, root, secured
from tests.simulation.api.subscriber import subscribe
from tests.simulation.harness import ROOT_TOKEN

WHO = security.WhoAmIRequest()


async def read(s, who):
    async for _ in s.api.fetch(pb.ReadRequest(topic=TOPIC, follow=True), who()):
        pass


async def consume(s, who):
    async with subscribe(s.api, pb.OpenSession(**QUEUE, window_records=1), who()) as subscriber:
        async for _ in subscriber:
            pass


async def poll(s, who):
    request = pb.PullRequest(topic=TOPIC, subscription="empty", request_id="1", wait_ms=60_000)
    await s.api.receive(request, who())


async def produce(s, who):
    async with s.produce_stream(who) as (requests, responses, call):
        requests.put_nowait(batch())
        assert not (await responses.get()).produced.HasField("error")
        await call


async def revoke_token(s):
    request = security.RevokeTokenRequest(token_id=s.tokens["user"].token.token_id)
    await s.manage.security.revoke_token(request, root())


async def disable_user(s):
    request = security.AlterUserRequest(name="user", disabled=True)
    await s.manage.security.alter_user(request, root())


async def replace_user(s):
    await s.manage.security.delete_user(security.DeleteUserRequest(name="user"), root())
    await s.user("user", "admin shop/*")


async def revoke_right(s):
    assert (await s.revoke("user", "admin shop/*")).removed == 1


async def deny_right(s):
    await s.grant("user", "deny admin shop/jobs")


async def let_expire(s):
    await asyncio.sleep(20)


@pytest.mark.longer
@pytest.mark.parametrize(
    "end", [revoke_token, disable_user, replace_user, revoke_right, deny_right, let_expire]
)
@secured
async def test_every_kind_of_stream_ends_within_five_seconds(s, *, end):
    config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE, "subject_filter": "nothing"}
    request = admin.CreateSubscriptionRequest(topic=TOPIC, name="empty", config=config)
    await s.manage.admin.create_subscription(request, root())
    user = await s.user("user", "admin shop/*", ttl_ms=30_000)
    bystander = await s.user("bystander", "admin shop/*")
    kinds = (read, consume, poll, produce)
    streams = [asyncio.create_task(run(s, user)) for run in kinds]
    others = [asyncio.create_task(run(s, bystander)) for run in kinds]
    done, _ = await asyncio.wait(streams, timeout=10)
    assert not done
    await end(s)
    await asyncio.wait(streams, timeout=5)
    reason = "PERMISSION_DENIED" if end in (revoke_right, deny_right) else "UNAUTHENTICATED"
    if end is let_expire:  # The caller of a poll may have a new token for the next one.
        assert streams.pop(kinds.index(poll)).exception() is None
    assert [stream.exception().reason for stream in streams] == [reason] * len(streams)
    assert all(stream.cancel() for stream in others)
    await asyncio.wait(others)


@pytest.mark.longer
@secured
async def test_a_produce_stream_outlives_the_loss_of_one_of_its_topics(s):
    await s.topic("shop/mail")
    user = await s.user("user", "produce shop/jobs", "produce shop/mail")
    async with s.produce_stream(user) as (requests, responses, _):

        async def fails(topic):
            requests.put_nowait(batch(topic))
            return (await responses.get()).produced.HasField("error")

        assert [await fails(TOPIC), await fails("shop/mail")] == [False, False]
        await s.revoke("user", "produce shop/mail")
        await asyncio.sleep(5)
        assert [await fails(TOPIC), await fails("shop/mail")] == [False, True]


@pytest.mark.longer
@secured
async def test_the_root_token_follows_its_file(s):
    stream = asyncio.create_task(read(s, root))
    await asyncio.sleep(0.1)
    (s.folder / "root.token").write_text("\ufeff" + "n" * 40 + "\r\n")
    await asyncio.wait([stream], timeout=5)
    assert stream.exception().reason == "UNAUTHENTICATED"
    assert (await s.api.security.who_am_i(WHO, caller("n" * 40)())).principal == "root"
    (s.folder / "root.token").write_text("short")
    await asyncio.sleep(2)
    for token in (ROOT_TOKEN, "n" * 40, "short", ""):
        with refused("UNAUTHENTICATED"):
            await s.api.security.who_am_i(WHO, caller(token)())


@pytest.mark.longer
@secured
async def test_without_a_controller_known_callers_work_and_others_may_retry(s):
    user = await s.user("user", "describe shop/jobs")
    await s.api.security.who_am_i(WHO, user())
    for node_id in (1, 3):
        await s.cluster.nodes[node_id].crash()
    await asyncio.sleep(5)
    assert (await s.api.security.who_am_i(WHO, root())).unrestricted
    await s.api.admin.get_metadata(admin.GetMetadataRequest(topics=[TOPIC]), user())
    with refused("NO_LEADER", "lacks the right"):
        await s.api.publish(batch(), user())
    with refused("NO_LEADER", "token is unknown"):
        await s.api.security.who_am_i(WHO, caller("unknown")())


@pytest.mark.longer
@pytest.mark.parametrize("end", [revoke_token, disable_user, revoke_right])
@secured
async def test_a_restart_does_not_undo_a_revocation(s, *, end):
    user = await s.user("user", "admin shop/*")
    await end(s)
    node = s.cluster.nodes[2]
    await node.broker.controller.refresh()
    await node.crash()
    s.cluster.network.isolate(2, among=s.cluster.nodes)
    node.start()
    await s.cluster.until(lambda: "user" in node.broker.controller.catalog.users, "replay")
    request = admin.GetMetadataRequest(topics=[TOPIC])
    with refused("NO_LEADER"):
        await s.api.admin.get_metadata(request, user())
    assert (await s.api.security.who_am_i(WHO, root())).unrestricted
    s.cluster.network.heal()
    await node.broker.controller.refresh()
    with refused("(PERMISSION_DENIED|UNAUTHENTICATED)"):
        await s.api.admin.get_metadata(request, user())


@pytest.mark.longer
@secured
async def test_failed_attempts_are_limited_per_host(s):
    user, guess = await s.user("user"), caller(s.tokens["user"].secret[:-4] + "AAAA")
    for _ in range(USER_FAILURES_BURST):
        with refused("UNAUTHENTICATED"):
            await s.api.security.who_am_i(WHO, guess())
    with refused("THROTTLED") as caught:
        await s.api.security.who_am_i(WHO, guess())
    await s.api.security.who_am_i(WHO, user())
    with refused("UNAUTHENTICATED"):
        await s.api.security.who_am_i(WHO, caller("guess", host="10.0.0.2")())
    await asyncio.sleep(caught.value.error.retry_after_ms / 1000)
    with refused("UNAUTHENTICATED"):
        await s.api.security.who_am_i(WHO, guess())


@pytest.mark.longer
def test_a_throttled_host_cannot_test_guesses_against_a_remembered_password(monkeypatch):
    hashed = []

    async def without_a_thread(function, *arguments):
        hashed.append(function)
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", without_a_thread)

    async def scenario(s):
        def login(password, connection):
            context = RequestContext(
                origin=lambda: Origin("host", connection),
                credentials=lambda: Password("user", password),
            )
            return s.api.security.who_am_i(WHO, context)

        request = security.CreateUserRequest(name="user", password="the password")
        await s.manage.security.create_user(request, root())
        hashed.clear()
        await login("the password", "first")
        await login("the password", "second")
        assert len(hashed) == 1
        await asyncio.gather(*(login(str(n), "third") for n in range(100)), return_exceptions=True)
        assert len(hashed) == 1 + USER_FAILURES_BURST
        with refused("THROTTLED"):
            await login("the password", "third")
        await login("the password", "first")
        last = json.loads((s.folder / "audit").read_text().splitlines()[-1])
        assert (last["principal"], last["outcome"]) == ("user", "THROTTLED")
        for password in ("a guess on a shared connection", "the password"):
            with refused("THROTTLED"):
                await login(password, "first")

    secured.run(scenario)


@pytest.mark.exhaustive
@secured
async def test_users_rights_and_quotas_survive_checkpoints_and_a_lost_disk(s):
    users = [await s.user(f"user{n:02}", f"produce shop/t{n}") for n in range(40)]
    await s.quota(principal="user00", connections_max=7)
    await s.manage.security.delete_user(security.DeleteUserRequest(name="user01"), root())
    await s.cluster.nodes[2].crash(wipe=True)
    for node_id in (1, 3):
        await s.cluster.nodes[node_id].crash()
    for node in s.cluster.nodes.values():
        node.start()
    catalog = s.cluster.nodes[2].broker.controller.catalog
    await s.cluster.until(lambda: len(catalog.users) == 39, "the users", within_s=120)
    told = await s.api.security.who_am_i(WHO, users[39]())
    assert (told.principal, [one.topic for one in told.acls]) == ("user39", ["shop/t39"])
    assert len(catalog.tokens) == len(catalog.acls) == 39
    assert catalog.quotas["user00", ""].connections_max == 7
    with refused("UNAUTHENTICATED"):
        await s.api.security.who_am_i(WHO, users[1]())


@pytest.mark.exhaustive
@secured
async def test_expired_tokens_make_room_for_new_ones(s):
    await s.user("user")
    request = security.CreateTokenRequest(user="user", ttl_ms=60_000)
    for _ in range(TOKENS_PER_USER_MAX - 1):
        await s.api.security.create_token(request, root())
    with refused("QUOTA", "100 tokens"):
        await s.api.security.create_token(request, root())
    await asyncio.sleep(60)
    await s.api.security.create_token(request, root())
    assert len((await s.api.security.list_tokens(security.ListTokensRequest(), root())).tokens) == 2


@secured
async def test_the_audit_log_has_changes_and_denials_but_no_secrets(s):
    user = await s.user("user")
    secret = s.tokens["user"].secret
    (s.folder / "audit").rename(s.folder / "audit.1")
    with pytest.raises(RequestRefused):
        await s.api.security.revoke_token(security.RevokeTokenRequest(token_id=secret), root())
    await s.grant("user", "consume shop/* queue")
    with pytest.raises(RequestRefused):
        await s.api.admin.delete_topic(admin.DeleteTopicRequest(name=TOPIC), user())
    await s.api.admin.list_topics(admin.ListTopicsRequest(), user())
    text = (s.folder / "audit").read_text()
    entries = [json.loads(line) for line in text.splitlines()]
    assert [(one["principal"], one["operation"], one["outcome"]) for one in entries] == [
        ("root", "RevokeToken", "STARTED"),
        ("root", "RevokeToken", "TOKEN_NOT_FOUND"),
        ("root", "GrantAccess", "STARTED"),
        ("root", "GrantAccess", "OK"),
        ("user", "DeleteTopic", "PERMISSION_DENIED"),
    ]
    assert entries[3]["request"]["entries"][0]["action"] == "ACL_ACTION_CONSUME"
    assert (entries[4]["host"], entries[4]["node_id"]) == ("10.0.0.1", 2)
    assert entries[4]["credential"] == s.tokens["user"].token.token_id
    everything = text + (s.folder / "audit.1").read_text()
    assert f'"created": "{s.tokens["user"].token.token_id}"' in everything
    assert secret[-43:] not in everything
    assert ROOT_TOKEN not in everything
