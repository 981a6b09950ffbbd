"""Checks that logins, rights, quotas and revocation apply to Redis connections."""

import asyncio

import pytest

from node.auth.options import AuthMode, SecurityOptions
from node.protocols.redis.connection import LOGIN_S_MAX
from quorumq.v1 import connections_pb2
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import ROOT_TOKEN, Secured, root
from tests.simulation.redis.harness import ErrorReply, simulate

ADD = ("XADD", "s", "*", "f", "v")


@pytest.fixture
def run(tmp_path, monkeypatch):
    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", at_once)  # Virtual time would outrun a thread.
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    security = SecurityOptions(mode=AuthMode.REQUIRED, root_token_file=tmp_path / "root.token")
    return lambda scenario: simulate(
        lambda cluster: scenario(cluster, Secured(cluster, tmp_path)), nodes=1, security=security
    )


async def codes(client, *lines):
    replies = await client.pipeline(*(line.split() for line in lines))
    return [str(one).split()[0] if isinstance(one, ErrorReply) else "" for one in replies]


def test_a_connection_has_the_rights_of_its_latest_login(run):
    async def scenario(cluster, setup):
        request = pb.CreateUserRequest(name="ada", password="correct-horse")
        await setup.manage.security.create_user(request, root())
        await setup.grant("ada", "consume default/s")
        await setup.topic("secret", partitions=2)
        client, silent, add = cluster.connect(), cluster.connect(), " ".join(ADD)
        before = await codes(client, "PING", "HELLO 3", "MULTI", "AUTH ada wrong", add)
        assert before == ["NOAUTH", "NOAUTH", "NOAUTH", "WRONGPASS", "NOAUTH"]
        assert await codes(client, f"AUTH :token {ROOT_TOKEN}", add, "AUTH x y", add) == [
            *("", "", "WRONGPASS", "")
        ]
        await client.call("HELLO", 3, "AUTH", "ada", "correct-horse", "SETNAME", "reader")
        denied = (add, "DEL s", "FLUSHDB", "XLEN secret", "EXISTS secret", "XADD new * f v")
        assert await codes(client, "XLEN s", *denied) == ["", *["NOPERM"] * len(denied)]
        assert await client.call("KEYS", "*") == [b"s"]
        wanted = connections_pb2.ListConnectionsRequest(filter={"protocol": "redis", "user": "ada"})
        (listed,) = (await setup.manage.admin.list_connections(wanted, root())).connections
        assert listed.client_name == "reader"
        assert await codes(client, "RESET", "XLEN s") == ["", "NOAUTH"]
        await asyncio.sleep(LOGIN_S_MAX + 1)
        assert (client.is_closed, silent.is_closed) == (True, True)

    run(scenario)


def test_a_quota_slows_a_pipeline_and_a_deleted_user_is_disconnected(run):
    async def scenario(cluster, setup):
        await setup.topic("s")
        await setup.user("bob", "produce default/s", "consume default/s")
        await setup.quota(principal="bob", produce_bytes_per_s=10_000)
        client, now = cluster.connect(), asyncio.get_running_loop().time
        await client.call("AUTH", setup.tokens["bob"].secret)
        began = now()
        ids = await client.pipeline(*[["XADD", "s", "*", "value", bytes(5_000)]] * 12)
        assert all(isinstance(one, bytes) for one in ids)
        assert now() - began > 3
        blocked = client.send("XREAD", "BLOCK", 0, "STREAMS", "s", "$")
        await setup.manage.security.delete_user(pb.DeleteUserRequest(name="bob"), root())
        await cluster.until(lambda: client.is_closed, "the revocation")
        assert blocked.done()

    run(scenario)
