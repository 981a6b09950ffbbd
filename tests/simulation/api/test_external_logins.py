"""Runs external logins on virtual time, with a provider in memory instead of a socket."""

import asyncio
from collections import Counter

import pytest

from node.api.auth.credentials import Password
from node.api.auth.failed_logins import USER_FAILURES_BURST
from node.api.auth.options import AuthMode, HttpLoginOptions, ProviderOptions
from node.api.auth.permissions import AuthMethod
from node.api.auth.providers import accounts, configured
from node.api.auth.providers.accounts import ANSWER_REUSE_S
from node.api.auth.providers.calls import CALLS_MAX
from node.api.auth.providers.provider import LoginDenied, ProviderFailed, principal_of
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import messaging_pb2
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.logins import connection, hashed_fixture, who
from tests.simulation.api.secured import TOPIC, Secured, refused, root
from tests.simulation.harness import ROOT_TOKEN, simulated
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import MqttCluster

__all__ = ["hashed_fixture"]

pytestmark = pytest.mark.longer

RECHECK_S = 20
IDLE_S_MAX = 20
SECRET = "external secret"
ADA = Password("ada", SECRET)
_SERVICE = HttpLoginOptions(user_path="", method="post", ca_file=None, credentials_file=None)
_SECURITY = {"providers": ProviderOptions(http=_SERVICE, recheck_s=RECHECK_S)}


class MemoryProvider:
    """Accepts SECRET from every name that is not `disabled`."""

    method = AuthMethod.HTTP
    title = "the provider"

    def __init__(self):
        self.groups = ["writers"]
        self.disabled = set()
        self.failure_s = None  # If it is set, calls fail after so long.
        self.asked = []
        self.running = self.running_max = 0

    async def log_in(self, credentials, _trace):
        self.asked.append(credentials)
        self.running += 1
        self.running_max = max(self.running, self.running_max)
        try:
            await self.probe()
        finally:
            self.running -= 1
        if credentials.password != SECRET or credentials.user in self.disabled:
            raise LoginDenied
        return principal_of(self.method, credentials.user, self.groups)

    async def probe(self):
        failure_s = self.failure_s
        await asyncio.sleep(failure_s or 0.02)
        if failure_s is not None:
            raise ProviderFailed("no answer in time")


@pytest.fixture(name="provider", autouse=True)
def provider_fixture(monkeypatch):
    provider = MemoryProvider()
    monkeypatch.setattr(configured, "providers_of", lambda _options, _guard: [provider])
    monkeypatch.setattr(accounts, "IDLE_S_MAX", IDLE_S_MAX)
    return provider


@simulated(
    kind=MqttCluster, nodes=2, auth=AuthMode.REQUIRED, security=_SECURITY, until_s=3_600
).extend
async def external(cluster):
    setup = Secured(cluster)
    await setup.topic(TOPIC)
    await setup.grant("group:http:writers", "admin cluster")
    yield setup


def device(s, name="ada", client_id="device", **options):
    return s.cluster.connect(client_id, 2, user=name, password=SECRET.encode(), **options)


def warnings_of(s):
    return s.cluster.nodes[2].services.warnings.current()


def grpc_connection():
    """Returns a function that makes the contexts of one connection's calls."""
    first = connection(ADA)
    return lambda: RequestContext(origin=first.origin, credentials=first.credentials)


async def follow(s, context):
    async for _ in s.api.fetch(messaging_pb2.ReadRequest(topic=TOPIC, follow=True), context):
        pass


@external
async def test_local_passwords_and_tokens_never_reach_the_provider(s, *, provider, hashed):
    create = s.manage.security.create_user
    await create(pb.CreateUserRequest(name="alice", password="local secret"), root())
    assert await who(s.api, Password("alice", "local secret")) == "alice"
    await s.user("passwordless")
    token = s.tokens["passwordless"].secret
    request = pb.CreateTokenRequest(user="alice", access_key=True)
    key = await s.manage.security.create_token(request, root())
    names = ("alice", "ALICE", "ａlice", " alice", "Root", "anonymous", "passwordless", "", "a\0")
    passwords = (
        "",
        "\0",
        "\ud800",
        token,
        f"Bearer {token}",
        ROOT_TOKEN,
        key.secret,
        "eyJa.eyJb.c",
    )
    for credentials in (
        *(Password(name, SECRET) for name in (*names, token, key.token.token_id)),
        *(Password("ada", password) for password in passwords),
    ):
        with refused("UNAUTHENTICATED", "the user name or password is wrong"):
            await who(s.api, credentials)
    assert provider.asked == []
    assert await who(s.api, ADA) == "http:ada"
    with refused("PERMISSION_DENIED"):
        provider.groups = []
        request = pb.CreateTokenRequest(user="http:bob")
        await s.api.security.create_token(request, connection(Password("bob", SECRET)))
    assert SECRET not in (s.folder / "audit").read_text()


@external
async def test_a_name_is_not_sent_while_the_catalog_may_lack_a_user(s, *, provider):
    assert await who(s.api, ADA) == "http:ada"
    await s.cluster.nodes[1].crash()
    await asyncio.sleep(ANSWER_REUSE_S)
    assert await who(s.api, ADA) == "http:ada"
    with refused("NO_LEADER"):
        await who(s.api, Password("bob", SECRET))
    assert {one.user for one in provider.asked} == {"ada"}


@pytest.mark.exhaustive
@external
async def test_a_login_takes_one_call_and_a_message_none(s, *, provider):
    client = await device(s)
    call = grpc_connection()
    for _ in range(RECHECK_S - 2):
        await client.publish("a")
        await s.api.security.who_am_i(pb.WhoAmIRequest(), call())
        await asyncio.sleep(1)
    assert provider.asked == [Password("ada", SECRET, "device"), ADA]
    await client.disconnect()
    await asyncio.sleep(IDLE_S_MAX + 20)
    provider.asked.clear()
    await asyncio.sleep(RECHECK_S + 5)
    assert provider.asked == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("failure_s", [0, 5])
@external
async def test_only_new_logins_notice_that_the_provider_is_down(s, *, provider, failure_s):
    client = await device(s)
    call = grpc_connection()
    reading = asyncio.create_task(follow(s, call()))
    session = await s.manage.callers.log_in(connection(ADA), 3_600)
    local = await s.user("local")
    counters = s.cluster.nodes[2].broker.counters
    assert warnings_of(s) == []
    provider.failure_s = failure_s
    for _ in range(60):
        await asyncio.sleep(1)
        began = asyncio.get_running_loop().time()
        await client.publish("a")
        resumed = connection(None)
        await s.api.callers.resume("GetSession", session, resumed)
        for context in (call(), local(), resumed):
            await s.api.security.who_am_i(pb.WhoAmIRequest(), context)
        assert asyncio.get_running_loop().time() - began < 0.5
    for _ in range(2 * USER_FAILURES_BURST):
        with refused("THROTTLED", "the provider cannot check the login now"):
            await who(s.api, ADA)
    for version, unavailable in ((4, 3), (5, 0x89)):
        with pytest.raises(MqttFailure) as caught:
            await device(s, client_id="new", version=version)
        assert caught.value.reason == unavailable
    assert warnings_of(s) == ["the provider cannot check logins: no answer in time"]
    assert counters.failing_login_providers_now == 1
    provider.failure_s = None
    await asyncio.sleep(20)
    assert (warnings_of(s), counters.failing_login_providers_now) == ([], 0)
    assert not reading.done()
    reading.cancel()
    await client.ping()


@external
async def test_a_defect_of_a_provider_s_library_is_a_failure_without_its_text(s, *, provider):
    async def log_in(credentials, _trace):
        raise ValueError(credentials.password)

    provider.log_in = log_in
    with refused("THROTTLED"):
        await who(s.api, ADA)
    assert warnings_of(s) == ["the provider cannot check logins: the call ended with ValueError"]


@pytest.mark.exhaustive
@external
async def test_the_warning_ends_without_a_further_login(s, *, provider):
    provider.failure_s = 0
    with refused("THROTTLED"):
        await who(s.api, ADA)
    await asyncio.sleep(60)
    assert warnings_of(s)
    provider.failure_s = None
    await asyncio.sleep(11)
    assert warnings_of(s) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", ["disabled", "left the group", "became local"])
@external
async def test_a_change_reaches_open_connections_in_the_stated_time(s, *, provider, change):
    client = await device(s)
    call = grpc_connection()
    reading = asyncio.create_task(follow(s, call()))
    session = await s.manage.callers.log_in(connection(ADA), 3_600)
    await asyncio.sleep(2 * RECHECK_S + 5)
    await client.ping()
    if change == "disabled":
        provider.disabled.add("ada")
    elif change == "left the group":
        provider.groups = []
    else:
        await s.user("Ada")
    is_known = change == "left the group"
    async with asyncio.timeout(RECHECK_S + 3):
        await client.closing()
        with refused("THROTTLED" if is_known else "UNAUTHENTICATED"):
            await reading
    await asyncio.sleep(2)
    with refused("UNAUTHENTICATED"):
        await s.api.callers.resume("GetSession", session, connection(None))
    with refused("PERMISSION_DENIED" if is_known else "UNAUTHENTICATED"):
        await follow(s, call())


@external
async def test_guesses_are_limited_and_a_repeated_one_counts_once(s, *, provider):
    for _ in range(5 * USER_FAILURES_BURST):
        with refused("UNAUTHENTICATED"):
            await who(s.api, Password("ada", "old"))
        await asyncio.sleep(0.1)
    assert len(provider.asked) <= 4
    provider.asked.clear()
    guesses = (who(s.api, Password("ada", f"guess {n}")) for n in range(200))
    refusals = await asyncio.gather(*guesses, return_exceptions=True)
    assert {one.reason for one in refusals} == {"UNAUTHENTICATED", "THROTTLED"}
    assert len(provider.asked) <= USER_FAILURES_BURST + CALLS_MAX
    with refused("THROTTLED", "too many failed attempts"):
        await who(s.api, ADA)


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [500, 10_000])
@external
async def test_devices_that_reconnect_at_once_do_not_flood_the_provider(s, *, provider, count):
    async def reconnect(name):
        while True:
            try:
                return await who(s.api, Password(name, SECRET))
            except RequestRefused as refusal:
                if not refusal.error.retriable:
                    raise
            await asyncio.sleep(1)

    await asyncio.gather(*(reconnect("shared") for _ in range(count)))
    assert len(provider.asked) == 1
    provider.failure_s = 0
    devices = asyncio.gather(*(reconnect(f"device{n}") for n in range(count)))
    await asyncio.sleep(5)
    assert len(provider.asked) <= 6 * CALLS_MAX
    provider.failure_s = None
    await asyncio.sleep(0.1)
    provider.asked.clear()
    assert len(set(await devices)) == count
    assert provider.running_max == CALLS_MAX
    assert Counter(one.user for one in provider.asked)[f"device{count - 1}"] == 1
