"""Counts the passwords that three nodes send to a provider, on virtual time."""

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest

from node.api.auth.credentials import Password
from node.api.auth.options import AuthMode, HttpLoginOptions, ProviderOptions
from node.api.auth.permissions import AuthMethod
from node.api.auth.providers import configured
from node.api.auth.providers.password_guard import (
    COUNTED_PAUSE_S,
    FORMER_PASSWORD_S,
    PAUSES_S,
    AccountState,
    PasswordGuard,
    Revision,
)
from node.api.auth.providers.provider import (
    ENTRY_STAMP,
    PASSWORD_STAMP,
    LoginDenied,
    PasswordWithheld,
    principal_of,
)
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.adapters import api_of
from tests.simulation.api.logins import connection, who
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation

pytestmark = pytest.mark.longer

RECHECK_S = 10
OLD = Password("ada", "old")
NEW = Password("ada", "new")
_SERVICE = HttpLoginOptions(user_path="", method="post", ca_file=None, credentials_file=None)
_SECURITY = {"providers": ProviderOptions(http=_SERVICE, recheck_s=RECHECK_S)}
with_nodes = simulated(nodes=3, auth=AuthMode.REQUIRED, security=_SECURITY, until_s=3_600)


def now():
    return asyncio.get_running_loop().time()


class Account:
    """Holds the provider's side of ada, for all nodes."""

    def __init__(self):
        self.password = OLD.password
        self.stamp = ""
        self.delay_s = 0.3
        self.sent = 0
        self.failed_at = []


class NodeProvider:
    method = AuthMethod.HTTP
    title = "the provider"

    def __init__(self, account, guard):
        self._account = account
        self._guard = guard

    async def log_in(self, credentials, _trace):
        async with self._guard.attempt(credentials.user, credentials.password):
            self._account.sent += 1
            await asyncio.sleep(self._account.delay_s)
            if credentials.password != self._account.password:
                self._account.failed_at.append(now())
                raise LoginDenied
        return await self.look_up(credentials.user)

    async def look_up(self, name):
        return replace(principal_of(self.method, name, []), proof=self._account.stamp)


@pytest.fixture(name="account")
def account_fixture(monkeypatch):
    account = Account()
    monkeypatch.setattr(configured, "providers_of", lambda _, guard: [NodeProvider(account, guard)])
    return account


class Clients:
    """Keeps one gRPC connection to each node."""

    def __init__(self, cluster, credentials):
        self._cluster = cluster
        self._origins = {node_id: connection(credentials).origin for node_id in cluster.nodes}
        self._credentials = credentials

    async def admitted(self, node_ids=(1, 2, 3)):
        return sum(await asyncio.gather(*map(self._is_admitted, node_ids)))

    async def keep_calling(self, duration_s, node_ids=(1, 2, 3)):
        """Returns how many of the last calls were admitted."""
        end = now() + duration_s
        while now() < end:
            await asyncio.sleep(1)
            count = await self.admitted(node_ids)
        return count

    async def _is_admitted(self, node_id):
        context = RequestContext(
            origin=self._origins[node_id], credentials=lambda: self._credentials
        )
        try:
            await api_of(self._cluster, node_id).security.who_am_i(pb.WhoAmIRequest(), context)
        except RequestRefused as refusal:
            assert refusal.reason in ("UNAUTHENTICATED", "NO_LEADER")  # noqa: PT017
            return False
        return True


@pytest.mark.exhaustive
@with_nodes
async def test_an_outdated_client_is_passed_on_at_growing_intervals(cluster, *, account):
    account.password = NEW.password
    clients = Clients(cluster, OLD)
    await clients.keep_calling(PAUSES_S[0] + 10)
    await cluster.nodes[1].crash()
    await clients.keep_calling(PAUSES_S[1], (2, 3))
    intervals_s = [later - earlier for earlier, later in pairwise(account.failed_at)]
    assert intervals_s == pytest.approx(PAUSES_S[:2], abs=5)
    assert await who(api_of(cluster, 2), NEW) == "http:ada"


@pytest.mark.exhaustive
@with_nodes
async def test_a_pause_ends_and_an_acceptance_resets_it_on_all_nodes(cluster, *, account):
    clients = Clients(cluster, NEW)
    assert await clients.admitted() == 0
    account.password = NEW.password
    assert await clients.keep_calling(PAUSES_S[0] + 5) == 3
    account.password = OLD.password
    assert await clients.keep_calling(RECHECK_S + PAUSES_S[0] + 5) == 0
    assert len(account.failed_at) == 3


@with_nodes
async def test_a_login_that_is_not_in_use_is_not_repeated(cluster, *, account):
    clients = Clients(cluster, OLD)
    assert await clients.admitted() == 3
    account.password = NEW.password
    await asyncio.sleep(3 * RECHECK_S)
    assert account.failed_at == []
    assert await clients.admitted() == 0, "the recheck that was left out comes first"
    assert len(account.failed_at) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("kind", "failures"), [(PASSWORD_STAMP, 0), (ENTRY_STAMP, 1)])
@with_nodes
async def test_a_recheck_sends_no_password_while_the_stamp_stays(
    cluster, *, account, kind, failures
):
    account.stamp = f"{kind}1"
    sessions = {
        node_id: await api_of(cluster, node_id).callers.log_in(connection(OLD), 3_600)
        for node_id in cluster.nodes
    }

    async def resume(node_id):
        callers = api_of(cluster, node_id).callers
        await callers.resume("GetSession", sessions[node_id], connection(None))

    async def keep_using():
        for _ in range(3 * RECHECK_S):
            await asyncio.sleep(1)
            await asyncio.gather(*map(resume, sessions))

    await keep_using()
    assert account.sent == 3
    if kind == ENTRY_STAMP:
        account.stamp = f"{kind}with another telephone number"
        await keep_using()
        assert account.sent == 6
    account.stamp = f"{kind}2"
    account.password = NEW.password
    await asyncio.sleep(3 * RECHECK_S)
    for node_id in sessions:
        with pytest.raises(RequestRefused):
            await resume(node_id)
    assert len(account.failed_at) == failures


@with_nodes
async def test_a_node_whose_request_hangs_does_not_block_the_others(cluster, *, account):
    account.delay_s = 60
    hanging = asyncio.create_task(who(api_of(cluster, 1), OLD))
    await cluster.until(lambda: account.sent, "the first request")
    account.delay_s = 0
    async with asyncio.timeout(3):
        assert await who(api_of(cluster, 2), OLD) == "http:ada"
    hanging.cancel()


async def is_sent(guard, state, *, is_right):
    try:
        async with guard.attempt("ada", "secret", state):
            if not is_right:
                raise LoginDenied
    except LoginDenied as denial:
        return not isinstance(denial, PasswordWithheld)
    return True


def test_a_refusal_that_the_directory_still_counts_is_not_repeated():
    async def scenario(_random):
        guard = PasswordGuard()
        counting = AccountState(Revision("1"), counts_failures=True)
        assert await is_sent(guard, AccountState(Revision("1")), is_right=False)
        await asyncio.sleep(COUNTED_PAUSE_S - 1)
        assert not await is_sent(guard, counting, is_right=False)
        assert await is_sent(guard, AccountState(Revision("1")), is_right=False)
        assert await is_sent(guard, replace(counting, revision=Revision("2")), is_right=False)
        await asyncio.sleep(COUNTED_PAUSE_S + 1)
        assert await is_sent(guard, replace(counting, revision=Revision("2")), is_right=False)

    run_simulation(scenario, 1, until_s=3 * COUNTED_PAUSE_S)


@pytest.mark.parametrize(
    ("revision", "age_s", "is_expected"),
    [
        (Revision("later", 8), 0, False),
        (Revision("later"), 0, False),
        (Revision("later", 8), FORMER_PASSWORD_S + 1, True),
        (Revision("later", 7), 0, True),  # An administrator has only postponed the expiry.
        (Revision("later", 9), 0, True),
        (Revision("later", 8), None, True),
    ],
)
def test_a_former_password_is_withheld_while_it_would_still_bind(revision, age_s, is_expected):
    async def scenario(_random):
        guard = PasswordGuard()
        assert await is_sent(guard, AccountState(Revision("first", 7)), is_right=True)
        await asyncio.sleep(2 * FORMER_PASSWORD_S)
        state = AccountState(revision, former_password_age_s=age_s)
        assert await is_sent(guard, state, is_right=True) == is_expected

    run_simulation(scenario, 1, until_s=3 * COUNTED_PAUSE_S)
