"""Plays the browser's part of single sign-on against three real nodes."""

import json

import pytest
import pytest_asyncio
from yarl import URL

from node.local_cluster import LocalCluster
from tests.integration.http_client import HttpCaller
from tests.integration.identity_provider import CLIENT_SECRET, IdentityProvider, answering
from tests.integration.watching import until_logged, until_none

pytestmark = pytest.mark.longer

REFUSED = (401, "UNAUTHENTICATED")
UNAVAILABLE = (429, "THROTTLED")
WHO_AM_I = "security/WhoAmI"
SITE = "https://mq.example.com"
PAGE = f"{SITE}/prefix/"
PROXIED = {"Host": "mq.example.com", "Origin": SITE}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def running_provider(tmp_path_factory):
    async with IdentityProvider(tmp_path_factory.mktemp("provider")).running() as provider:
        yield provider


@pytest.fixture
def provider(running_provider):
    running_provider.reset()
    return running_provider


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def nodes(running_provider):
    settings = running_provider.settings | {"http_allowed_hosts": "mq.example.com"}
    settings["log_level"] = "debug"
    environment = {"no_proxy": "127.0.0.1"}
    options = {"settings": settings, "environment": environment}
    async with LocalCluster(secure=True, http=True, **options) as cluster:
        yield cluster.nodes


async def visit_provider(node, provider):
    """Returns what the console's page posts after the provider has sent the browser back."""
    started = await HttpCaller(node, PROXIED).call("session/oidc", redirect_uri=PAGE)
    back = provider.authorize(started["authorization_url"])
    return {**back.query, "secret": started["secret"], "redirect_uri": PAGE}


async def call_back(node, callback):
    return await HttpCaller(node, PROXIED).post("session/oidc/callback", **callback)


async def sign_in(nodes, provider):
    """Starts at node 1, finishes at node 2, and returns a browser that uses node 3."""
    answer = await call_back(nodes[2], await visit_provider(nodes[1], provider))
    assert answer.status == 200, answer.body
    return HttpCaller(nodes[3], answer.cookie)


async def until_refused(browser, refusal):
    async def other_answer():
        answer = await browser.post(WHO_AM_I)
        return answer.status == 200 or answer.refusal != refusal

    await until_none(other_answer)


def audit_entries(node):
    lines = [line for line in node.log_path.read_text().splitlines() if '"audit":' in line]
    return [json.loads(line)["audit"] for line in lines]


async def test_a_person_signs_in_and_out_through_different_nodes(nodes, provider):
    assert (await HttpCaller(nodes[1]).get("session")).body["single_sign_on"] == "offered"
    browser = await sign_in(nodes, provider)
    identity = await browser.call(WHO_AM_I)
    assert (identity["principal"], identity["groups"]) == ("oidc:id-ada", ["group:staff"])
    assert (await browser.get("session")).body["display_name"] == "ada"
    assert (await browser.post("admin/CreateTopic", name="t")).status == 403

    sign_out = URL((await browser.send("DELETE", "session")).body["sign_out_url"])
    assert str(sign_out.with_query(None)) == f"{provider.url}/logout"
    assert sign_out.query["post_logout_redirect_uri"] == PAGE
    assert (await browser.post(WHO_AM_I)).refusal == REFUSED

    entries = audit_entries(nodes[2]) + audit_entries(nodes[3])
    named = {one["operation"] for one in entries if one.get("display_name") == "ada"}
    assert named >= {"Login", "CreateTopic", "Logout"}
    logs = "".join(node.log_path.read_text() for node in nodes.values())
    for secret in (CLIENT_SECRET, provider.forms[0]["code"], sign_out.query["id_token_hint"]):
        assert secret not in logs


async def test_a_replayed_callback_is_refused_at_every_node(nodes, provider):
    callback = await visit_provider(nodes[1], provider)
    assert (await call_back(nodes[2], callback)).status == 200
    for node in nodes.values():
        logged = node.log_path.stat().st_size
        replayed = await call_back(node, callback)
        assert replayed.refusal == REFUSED
        assert "Set-Cookie" not in replayed.headers
        await until_logged(node.log_path, "no longer open", start=logged)
        assert "no longer open" in audit_entries(node)[-1]["detail"]


async def test_a_forged_callback_is_refused(nodes, provider):
    own = await visit_provider(nodes[1], provider)
    other = await visit_provider(nodes[1], provider)
    for forged in ({"state": other["state"]}, {"state": "é"}, {"secret": ""}):
        assert (await call_back(nodes[1], own | forged)).refusal == REFUSED
    assert provider.forms == []
    for forged in ({"code": other["code"]}, {"code": "guess"}):
        assert (await call_back(nodes[1], own | forged)).refusal == REFUSED
    foreign = HttpCaller(nodes[1], PROXIED | {"Origin": "https://other.example.com"})
    assert (await foreign.post("session/oidc/callback", **own)).status == 403
    assert (await call_back(nodes[1], {"code": own["code"]})).status == 400
    assert (await call_back(nodes[1], own)).status == 200


async def test_the_return_address_is_never_another_site(nodes, provider):
    callback = await visit_provider(nodes[1], provider)
    addresses = (
        *("https://other.example.com/", "//other.example.com/", "javascript:alert(1)//", "/", ""),
        *(f"{SITE}.example.net/", f"{SITE}@example.net/", f"{SITE}\\@example.net/", f"{SITE}:1/"),
        *(f"{PAGE}?next=//example.net", f"{PAGE}#x", f"{PAGE}\n"),
    )
    for headers in (PROXIED, {"Host": PROXIED["Host"]}):
        caller = HttpCaller(nodes[1], headers)
        for address in addresses:
            assert (await caller.post("session/oidc", redirect_uri=address)).status == 400, address
    assert (await call_back(nodes[1], callback | {"redirect_uri": addresses[0]})).status == 400


async def test_a_token_for_another_audience_is_refused(nodes, provider):
    provider.access_claims = {"aud": "another-service"}
    answer = await call_back(nodes[3], await visit_provider(nodes[1], provider))
    assert answer.refusal == REFUSED
    assert "Audience" in answer.body["error"]["message"]


@pytest.mark.exhaustive
async def test_a_session_follows_its_account_and_survives_an_outage(nodes, provider):
    provider.lifetime_s = 6
    browser = await sign_in(nodes, provider)
    provider.groups = ["admins"]

    async def has_old_groups():
        answer = await browser.post(WHO_AM_I)
        return answer.body.get("groups") != ["group:admins"]

    await until_none(has_old_groups)
    provider.fault = answering(b"<html>Bad gateway</html>", 502)
    await until_refused(browser, UNAVAILABLE)
    described = await browser.get("session")
    assert (described.body["principal"], "Set-Cookie" in described.headers) == (None, False)
    provider.fault = None
    await until_none(has_old_groups)

    provider.is_disabled = True
    await until_refused(browser, REFUSED)
    provider.is_disabled = False
    assert (await browser.post(WHO_AM_I)).refusal == REFUSED
