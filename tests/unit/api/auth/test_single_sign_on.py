"""Checks sign-ins and renewals against a provider that misbehaves."""

import asyncio
import random
import time
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from yarl import URL

from cluster.api import PeerCalls, PeerError
from cluster.tasks import TaskGroup
from node.api.auth import login_renewals, oidc_client, single_sign_on
from node.api.auth.credentials import SignInCallback
from node.api.auth.failed_logins import FailedLogins
from node.api.auth.logins import LoginStore
from node.api.auth.oidc import OidcVerifier
from node.api.auth.options import OidcClientOptions, OidcOptions
from node.api.auth.providers import calls
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused
from node.base.tls.directory import TlsDirectory
from tests.integration.identity_provider import (
    AUDIENCE,
    CLIENT_ID,
    IdentityProvider,
    answering,
    dripping,
    hanging,
)

PAGE = "https://mq.example.com/"


class Network(dict):
    """Carries the calls between the nodes, which it holds by id."""

    async def call(self, node_id, method, request, **_options):
        await asyncio.sleep(0)
        if node_id not in self:
            raise PeerError("TIMEOUT", "it is cut off")
        return await self[node_id].calls.answer(method, request)


class Node:
    """Holds the parts of a node that single sign-on uses. Its clock is `ahead_s` ahead."""

    def __init__(self, provider, tasks, network, node_id=1, peers=()):
        self.provider = provider
        self.tasks = tasks
        self.ahead_s = 0
        self.node_id = node_id
        self.peers = list(peers)
        self.time = self
        self.external = None
        self.network = network
        network[node_id] = self
        self.client = OidcClientOptions(client_id=CLIENT_ID, secret_file=provider.secret_file)
        self.configure()

    def now_ms(self):
        return int((time.time() + self.ahead_s) * 1000)

    def is_alive(self, _node_id):
        return False  # It then pulls only at its start.

    def why_invalid(self, principal):
        return "the JWT has expired" if principal.expires_at_ms <= self.now_ms() else ""

    async def why_ended(self, principal):
        return self.why_invalid(principal)

    def configure(self, **changes):
        provider = self.provider
        options = OidcOptions(issuer=provider.url, audience=AUDIENCE, jwks_url="")
        options = replace(
            options, **{"ca_file": provider.tls.ca_file, "client": self.client} | changes
        )
        self.single_sign_on = self.sign_on = single_sign_on.SingleSignOn(
            options, OidcVerifier(options), FailedLogins(), self.now_ms, self.tasks, NodeCounters()
        )
        self.calls = PeerCalls(self.node_id, self.network)
        self.logins = LoginStore(self, self, self.tasks)

    async def sign_in(self):
        secret = self.logins.new_secret()
        back = self.provider.authorize(await self.sign_on.authorization_url(secret, PAGE))
        callback = SignInCallback(back.query["code"], back.query["state"], secret, PAGE)
        session = await self.sign_on.redeem(callback, "host")
        return await self.logins.create(session.principal, 6_000, session)


@pytest.fixture
async def provider(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    async with IdentityProvider(tmp_path).running() as running:
        yield running


@pytest.fixture
async def node(provider):
    tasks = TaskGroup("node")
    yield Node(provider, tasks, Network())
    await tasks.cancel_and_wait()


@pytest.fixture
async def nodes(provider):
    tasks = TaskGroup("nodes")
    network = Network()
    for node_id in (1, 2, 3):
        Node(provider, tasks, network, node_id, {1, 2, 3} - {node_id}).logins.start()
    await asyncio.sleep(0)
    yield network
    await tasks.cancel_and_wait()


@pytest.fixture
def renewal_is_due(monkeypatch):
    """Makes renewals due at once, until the returned function is called."""
    monkeypatch.setattr(login_renewals, "RENEW_AFTER_MS_MAX", 0)
    monkeypatch.setattr(login_renewals, "RETRY_MS", 6_000_000)
    monkeypatch.setattr(login_renewals, "_PATIENCE_MS", 600_000)  # A renewal is a real TLS request.
    return lambda: monkeypatch.setattr(login_renewals, "RENEW_AFTER_MS_MAX", 600_000)


async def test_only_tokens_for_this_client_and_this_sign_in_are_accepted(node, provider):
    cases = (
        ("id_claims", {"aud": "another-client"}, "Audience"),
        ("id_claims", {"aud": [CLIENT_ID, "other"], "azp": "other"}, "another client"),
        ("id_claims", {"nonce": "earlier"}, "another sign-in"),
        ("id_claims", {"nonce": None}, "another sign-in"),
        ("id_claims", {"iss": "https://other.example.com"}, "issuer"),
        ("id_claims", {"exp": 1}, "expired"),
        ("access_claims", {"aud": "another-service"}, "Audience"),
        ("response", {"id_token": None}, "ID token is invalid"),
        ("response", {"access_token": "opaque"}, "JWT is invalid"),
        ("signing_key", Ed25519PrivateKey.generate(), "Signature"),
    )
    for name, value, reason in cases:
        provider.reset()
        setattr(provider, name, value)
        with pytest.raises(RequestRefused, match=f"UNAUTHENTICATED.*{reason}"):
            await node.sign_in()


async def test_the_id_token_serves_if_the_client_is_the_audience(node, provider):
    node.configure(audience=CLIENT_ID)
    provider.response = {"access_token": "opaque"}
    principal = await node.logins.find(await node.sign_in())
    assert (principal.name, principal.groups) == ("oidc:id-ada", ("group:staff",))


async def test_the_secret_is_sent_as_the_provider_asks_and_is_read_again(node, provider):
    provider.metadata = {"token_endpoint_auth_methods_supported": ["client_secret_post"]}
    await node.sign_in()
    assert "client_secret" in provider.forms[0]
    provider.secret_file.write_text("wrong")
    with pytest.raises(RequestRefused, match=r"UNAUTHENTICATED.*invalid_client"):
        await node.sign_in()


@pytest.mark.parametrize(("method", "refusals"), [("basic", 0), ("post", 1)])
async def test_the_secret_is_sent_as_the_client_is_registered(node, provider, method, refusals):
    supported = ["client_secret_post", "client_secret_basic"]
    provider.metadata = {"token_endpoint_auth_methods_supported": supported}
    provider.secret_methods = (f"client_secret_{method}",)
    await node.sign_in()
    await node.sign_in()
    assert len(provider.forms) == 2 + refusals


async def test_the_id_token_has_the_groups_that_the_access_token_lacks(node, provider):
    provider.access_claims = {"groups": None}
    assert (await node.logins.find(await node.sign_in())).groups == ("group:staff",)


async def test_the_id_token_does_not_hide_that_the_groups_are_unknown(node, provider):
    node.configure(audience=CLIENT_ID)
    provider.access_claims = {"aud": CLIENT_ID, "groups": None, "hasgroups": True}
    provider.id_claims = {"groups": None}
    with pytest.raises(RequestRefused, match=r"UNAUTHENTICATED.*left out"):
        await node.sign_in()


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, ("group:new",)),
        ({"metadata": {"userinfo_endpoint": None}}, ("group:staff",)),
        ({"user_info": {"groups": []}}, ()),
        ({"user_info": {"groups": None}}, "has ended"),
        ({"user_info": {"hasgroups": True, "groups": None}}, "has ended"),
        ({"user_info": {"sub": "id-eve"}}, "has ended"),
    ],
)
async def test_a_renewal_without_an_id_token_asks_for_the_groups(
    node, provider, renewal_is_due, changes, outcome
):
    node.configure(audience=CLIENT_ID)
    vars(provider).update(changes)
    secret = await node.sign_in()
    renewal_is_due()
    provider.response = {"access_token": "opaque", "id_token": None, "expires_in": 5_000}
    provider.groups = ["new"]
    if isinstance(outcome, str):
        with pytest.raises(RequestRefused, match=outcome):
            await node.logins.find(secret)
        return
    principal = await node.logins.find(secret)
    assert (principal.name, principal.groups) == ("oidc:id-ada", outcome)
    assert principal.expires_at_ms > (time.time() + 4_000) * 1000


async def test_a_renewed_token_without_groups_lifts_no_deny_entry(node, provider, renewal_is_due):
    secret = await node.sign_in()
    renewal_is_due()
    provider.access_claims = provider.id_claims = {"groups": None}
    assert (await node.logins.find(secret)).groups == ("group:staff",)
    assert len(provider.forms) == 2


async def test_a_wrong_secret_of_the_node_ends_no_login(node, provider, renewal_is_due):
    secret = await node.sign_in()
    provider.client_secret = "rotated"
    assert (await node.logins.find(secret)).name == "oidc:id-ada"
    assert "invalid_client" in node.sign_on.client.calls.warnings()[0]


@pytest.mark.longer
async def test_a_slow_answer_does_not_lose_the_new_refresh_token(node, provider, renewal_is_due):
    secret = await node.sign_in()
    renewal_is_due()
    provider.delay_s = 3.5
    provider.groups = ["new"]
    assert (await node.logins.find(secret)).groups == ("group:new",)


@pytest.mark.parametrize("seed", [1])
async def test_only_an_answer_that_grants_valid_tokens_signs_in(node, provider, seed, monkeypatch):
    monkeypatch.setattr(calls, "_PAUSE_AFTER_FAILURE_S", 0)
    rng = random.Random(seed)
    junk = (None, "", 0, 7, True, [], {}, "a.b.c", ["x"])
    flaws = [{"status": status} for status in (201, 202, 302, 400, 401, 403, 404, 429, 500, 503)]
    flaws += [{"error": error} for error in ("invalid_grant", "unheard_of", 7, {"code": 1})]
    flaws += [{name: value} for name in ("access_token", "id_token") for value in junk]
    for flaw in rng.sample(flaws, len(flaws)):
        provider.response = flaw | rng.choice([{}, {}, *flaws])
        provider.status = provider.response.pop("status", 200)
        with pytest.raises(RequestRefused):
            await node.sign_in()
    provider.reset()
    provider.response = {"expires_in": rng.choice(junk), "scope": rng.choice(junk)}
    assert (await node.logins.find(await node.sign_in())).groups == ("group:staff",)


async def test_a_public_client_needs_no_secret(node, provider):
    provider.client_secret = None
    node.configure(client=replace(node.client, secret_file=None))
    assert (await node.logins.find(await node.sign_in())).name == "oidc:id-ada"


async def test_further_parameters_cannot_replace_those_of_the_flow(node):
    parameters = "audience=a%26b&state=fixed&response_type=token"
    node.configure(client=replace(node.client, scopes="email", authorization_parameters=parameters))
    query = URL(await node.sign_on.authorization_url("secret", PAGE)).query
    assert (query["tenant"], query["audience"], query["scope"]) == ("1", "a&b", "openid email")
    assert query.getall("response_type") == ["code"]
    assert "fixed" not in query.getall("state")


async def test_a_wrong_certificate_is_refused(node, provider, tmp_path, caplog):
    other = TlsDirectory(tmp_path / "other")
    other.initialize({})
    node.configure(ca_file=other.ca_file)
    with pytest.raises(RequestRefused, match="THROTTLED"):
        await node.sign_in()
    assert "the certificate is not trusted" in caplog.text

    caplog.clear()
    node.configure()
    provider.metadata = {
        "token_endpoint": provider.url.replace("127.0.0.1", "localhost") + "/token"
    }
    with pytest.raises(RequestRefused, match="THROTTLED"):
        await node.sign_in()
    assert "Hostname mismatch" in caplog.text
    assert provider.forms == []


async def test_unsafe_endpoints_are_not_used(node, provider):
    plaintext = provider.url.replace("https:", "http:") + "/"
    for metadata in (
        {"authorization_endpoint": "javascript:alert(1)"},
        {"end_session_endpoint": "javascript:alert(1)"},
        {"token_endpoint": plaintext},
        {"token_endpoint": 7},
        {"issuer": "https://other.example.com"},
    ):
        provider.metadata = metadata
        node.configure()
        with pytest.raises(RequestRefused, match="THROTTLED"):
            await node.sign_on.authorization_url("secret", PAGE)


async def test_garbage_from_the_provider_is_a_temporary_failure(node, provider):
    faults = (
        *map(answering, (b"", b"\xff\xfe\xfd", b"[]", b"[" * 100_000, b" " * (2 << 20))),
        answering(b'{"access_token": 7}'),
        answering(b'{"access_token": "a", "refresh_token": "\\ud800"}'),
        answering(b'{"access_token": "%s"}' % (b"a" * 100_000)),
        answering(b"<html>", 400),
        answering(b'{"error": "invalid_grant"}', 503),
        answering(b'{"error": "temporarily_unavailable"}', 400),
        answering(b"", 302, {"Location": f"{provider.url}/keys"}),
    )
    for provider.fault in faults:
        node.configure()
        with pytest.raises(RequestRefused, match=r"THROTTLED.*no usable answer"):
            await node.sign_in()
        assert "the OIDC issuer cannot check" in node.sign_on.client.calls.warnings()[0]
    provider.fault = None
    await node.sign_in()
    assert node.sign_on.client.calls.warnings() == []


async def test_a_response_that_never_ends_is_given_up(node, provider, monkeypatch, caplog):
    await node.sign_in()
    provider.fault = dripping
    monkeypatch.setattr(oidc_client, "SIGN_IN_TIMEOUT_S", 0.1)
    with pytest.raises(RequestRefused, match="THROTTLED"):
        await node.sign_in()
    assert "no answer in time" in caplog.text


async def test_concurrent_requests_to_all_nodes_share_a_renewal(nodes, provider, renewal_is_due):
    secret = await nodes[1].sign_in()
    renewal_is_due()
    provider.groups = []
    found = await asyncio.gather(*(node.logins.find(secret) for node in [*nodes.values()] * 7))
    assert {(one.groups, one.display_name) for one in found} == {((), "ada")}
    assert [form["grant_type"] for form in provider.forms[1:]] == ["refresh_token"]


async def test_a_node_that_was_away_does_not_use_a_spent_refresh_token(
    nodes, provider, renewal_is_due
):
    secret = await nodes[1].sign_in()
    renewal_is_due()
    away = nodes.pop(1)
    provider.groups = ["new"]
    assert (await nodes[2].logins.find(secret)).groups == ("group:new",)
    assert (await away.logins.find(secret)).groups == ("group:new",)
    assert len(provider.forms) == 2


async def test_a_node_that_is_cut_off_leaves_the_renewal_to_the_others(
    nodes, provider, renewal_is_due
):
    secret = await nodes[1].sign_in()
    del nodes[2], nodes[3]
    assert (await nodes[1].logins.find(secret)).name == "oidc:id-ada"
    assert len(provider.forms) == 1


async def test_a_repeated_sign_out_has_the_provider_s_page_but_not_the_token(nodes, provider):
    secret = await nodes[1].sign_in()
    first, second = [URL((await nodes[n].logins.end(secret)).url) for n in (2, 3)]
    assert "id_token_hint" in first.query
    assert second == first.without_query_params("id_token_hint")


@pytest.mark.parametrize(
    ("name", "value"),
    [("is_disabled", True), ("access_claims", {"sub": "eve"}), ("access_claims", {"aud": "other"})],
)
async def test_a_refused_renewal_ends_a_login_before_its_token_expires(
    node, provider, renewal_is_due, name, value
):
    secret = await node.sign_in()
    setattr(provider, name, value)
    with pytest.raises(RequestRefused, match="the session has ended"):
        await node.logins.find(secret)


async def test_a_login_lasts_as_long_as_its_token_while_the_provider_hangs(
    node, provider, renewal_is_due, monkeypatch
):
    secret = await node.sign_in()
    provider.fault = hanging
    monkeypatch.setattr(login_renewals, "_PATIENCE_MS", 0)
    monkeypatch.setattr(oidc_client, "RENEWAL_TIMEOUT_S", 0.2)
    monkeypatch.setattr(login_renewals, "_ATTEMPT_MS_MAX", 6_000_000)
    assert (await node.logins.find(secret)).name == "oidc:id-ada"
    node.ahead_s = 700
    for _ in range(3):
        with pytest.raises(RequestRefused, match=r"THROTTLED.*does not renew"):
            await node.logins.find(secret)
    assert len(provider.forms) <= 2  # The requests have not caused an attempt each.
    sign_out_url = (await node.logins.end(secret)).url
    assert sign_out_url.startswith(f"{provider.url}/logout?")


async def test_a_login_without_a_refresh_token_ends_with_its_token(node, provider, renewal_is_due):
    provider.response = {"refresh_token": None}
    secret = await node.sign_in()
    await node.logins.find(secret)
    node.ahead_s = 700
    with pytest.raises(RequestRefused, match="the session has ended"):
        await node.logins.find(secret)
    assert len(provider.forms) == 1
