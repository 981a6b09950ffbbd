"""Runs real nodes that ask both a slapd and an HTTP service."""

import asyncio
from base64 import b64encode
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import grpc
import pytest_asyncio

import quorumq
from node.local_cluster import LocalCluster
from quorumq.v1.security_pb2 import WhoAmIRequest
from quorumq.v1.security_pb2_grpc import SecurityServiceStub
from tests.integration.watching import until_none
from tests.logins import slapd, user_service

ROOT_TOKEN = "r" * 32


class Account(NamedTuple):
    name: str
    password: str
    principal: str


# Both are in the group `writers` of their provider, which may do everything.
ACCOUNTS = {
    "ldap": Account("alice", slapd.PASSWORD, "ldap:alice"),
    "http": Account("carol", user_service.PASSWORD, "http:carol"),
}


class ExternalLogins(NamedTuple):
    cluster: LocalCluster
    directory: slapd.Slapd
    service: user_service.UserService
    root: quorumq.Client
    settings: dict[str, object]

    @property
    def node(self):
        return self.cluster.nodes[1]


@asynccontextmanager
async def external_logins(folder, nodes=1, *, recheck_ms=300_000, **options):
    """Takes the options of LocalCluster. The nodes require a login, but no TLS."""
    (folder / "root.token").write_text(ROOT_TOKEN)
    async with (
        slapd.running_slapd(folder) as directory,
        user_service.running_user_service() as service,
    ):
        settings = directory.settings | {
            "auth_mode": "required",
            "auth_root_token_file": str(folder / "root.token"),
            "audit_file": str(folder / "audit"),
            "auth_http_user_path": service.url,
            "auth_recheck_ms": recheck_ms,
        }
        async with (
            LocalCluster(nodes, settings=settings, **options) as cluster,
            quorumq.connect(cluster.servers, token=ROOT_TOKEN, tls=False) as root,
        ):
            for provider in ACCOUNTS:
                await root.security.grant(f"group:{provider}:writers", "admin", cluster=True)
            yield ExternalLogins(cluster, directory, service, root, settings)


@asynccontextmanager
async def identities(cluster, name, password):
    """Yields a function that asks all nodes at once, each on a connection that stays open.

    It returns the account's groups for each node, or the reason of its refusal.
    """

    async def ask(stub):
        try:
            return list((await stub.WhoAmI(WhoAmIRequest(), metadata=login)).groups)
        except grpc.aio.AioRpcError as error:
            return error.code().name

    login = [("authorization", f"Basic {b64encode(f'{name}:{password}'.encode()).decode()}")]
    async with AsyncExitStack() as stack:
        channels = (
            grpc.aio.insecure_channel(one.client_endpoint) for one in cluster.nodes.values()
        )
        stubs = [SecurityServiceStub(await stack.enter_async_context(one)) for one in channels]
        yield lambda: asyncio.gather(*map(ask, stubs))


async def until_all_see(ask, expected):
    async def others():
        return [one for one in await ask() if one != expected]

    await until_none(others)


def logins_fixture(nodes=1, **options):
    """Returns a fixture with the ExternalLogins that the tests of a file share."""

    @pytest_asyncio.fixture(scope="module", loop_scope="session")
    async def running(tmp_path_factory):
        async with external_logins(tmp_path_factory.mktemp("logins"), nodes, **options) as started:
            yield started

    return running
