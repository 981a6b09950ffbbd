"""A session behind nginx outlives the node that accepted it, and a sign-out holds or says not."""

import asyncio

import pytest
import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.http_client import HttpCaller
from tests.integration.identity_provider import IdentityProvider
from tests.integration.watching import until_none
from tests.operations.console.driver import PATIENCE_MS, TRACK_ROUTES, Console
from tests.operations.console.single_sign_on import BUTTON
from tests.operations.nginx import nginx

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

PASSWORD = "correct horse"
# A paused node does not complete the TLS handshake, and nginx then tries the next.
DIRECTIVES = "proxy_set_header Host $http_host; proxy_connect_timeout 3s;"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def provider(tmp_path_factory):
    async with IdentityProvider(tmp_path_factory.mktemp("provider")).running() as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(provider):
    options = {"settings": provider.settings, "environment": {"no_proxy": "127.0.0.1"}}
    async with LocalCluster(secure=True, http=True, **options) as running:
        async with connect(running.servers, **running.client_options) as root:
            await root.security.grant("group:staff", "admin", cluster=True)
            await root.security.create_user("bob", password=PASSWORD)
            await root.security.grant("bob", "describe", cluster=True)
        yield running


@pytest_asyncio.fixture(loop_scope="session")
async def console(browser, cluster, provider):
    provider.reset()
    async with (
        nginx((node.http_url for node in cluster.nodes.values()), directives=DIRECTIVES) as url,
        await browser.new_context(ignore_https_errors=True) as context,
    ):
        context.set_default_timeout(PATIENCE_MS)
        await context.add_init_script(TRACK_ROUTES)
        tab = Console(await context.new_page(), url)
        tab.expect_error(r"status of (40[13]|429|50[234])")
        yield tab
        assert [it for it in tab.unexpected_errors() if provider.url not in it] == []


async def sign_in(console):
    """Returns the id of the node that has accepted the login, and the header with its cookie."""
    await console.open("topics")
    await console.press(BUTTON)
    await expect(console.page.get_by_role("button", name="Sign out")).to_be_visible()
    (cookie,) = await console.page.context.cookies()
    return int(cookie["value"].partition(".")[0]), {"Cookie": f"{cookie['name']}={cookie['value']}"}


async def statuses(cluster, cookie):
    callers = (HttpCaller(node, cookie) for node in cluster.nodes.values())
    return [(await caller.post("security/WhoAmI")).status for caller in callers]


async def begin_a_topic(console, name):
    await console.press("Create topic", console.main.locator("header"))
    await console.dialog.get_by_label("Name", exact=True).fill(name)


async def finish_the_topic(console, name):
    await expect(console.dialog.get_by_label("Name", exact=True)).to_have_value(name)
    await console.submit("Create")
    await console.shows(name)


async def test_a_form_survives_the_death_of_the_node_and_a_rolling_restart(
    console, cluster, provider
):
    provider.lifetime_s = 8
    node_id, cookie = await sign_in(console)
    await begin_a_topic(console, "typed-before")
    cluster.kill(node_id)

    async def lacks_renewals():
        await console.page.request.get(f"{console.url}/api/v1/session")
        return len(provider.forms) < wanted

    wanted = len(provider.forms) + 2
    await until_none(lacks_renewals)
    await cluster.restart(node_id)
    for other in cluster.nodes:
        await cluster.stop_node(other)
        await cluster.restart(other)
    await finish_the_topic(console, "typed-before")
    assert await statuses(cluster, cookie) == [200] * 3

    used = [form["refresh_token"] for form in provider.forms[1:]]
    assert len(set(used)) == len(used)
    folders = {node.log_path.parent for node in cluster.nodes.values()}
    files = [path for folder in folders for path in folder.rglob("*") if path.suffix == ".log"]
    assert len(files) >= 6  # The nodes' output, and the write-ahead logs.
    for path in files:
        assert not any(token.encode() in path.read_bytes() for token in used), path


async def test_a_sign_out_reaches_the_provider_although_the_node_has_stopped(
    console, cluster, provider
):
    node_id, cookie = await sign_in(console)
    await cluster.stop_node(node_id)
    await console.press("Sign out")
    await expect(console.page.get_by_role("button", name=BUTTON)).to_be_visible()
    assert provider.sign_outs == 1
    await expect(console.page.get_by_role("alert")).to_have_count(0)
    await cluster.restart(node_id)
    assert await statuses(cluster, cookie) == [401] * 3


async def test_a_sign_out_says_that_it_has_missed_a_paused_node(console, cluster, provider):
    node_id, cookie = await sign_in(console)
    cluster.pause(node_id)
    try:
        await console.press("Sign out")
        await console.shows(
            f"Not signed out everywhere: the session may still be valid on node {node_id}"
        )
        assert provider.sign_outs == 1
    finally:
        cluster.resume(node_id)

    async def is_accepted():
        return await statuses(cluster, cookie) != [401] * 3

    await until_none(is_accepted)


async def test_a_sign_out_that_reaches_no_node_says_so(console, cluster):
    _, cookie = await sign_in(console)
    console.expect_error("ERR_FAILED")
    await console.page.route("**/api/v1/session", lambda route: route.abort())
    await console.press("Sign out")
    await console.shows("Not signed out: The node does not answer.")
    assert await statuses(cluster, cookie) == [200] * 3


async def test_the_sign_in_page_explains_a_cookie_that_has_expired(console):
    await sign_in(console)
    await console.page.context.clear_cookies()
    await console.shows("The session has ended: it has reached its time limit")


async def test_the_console_recovers_from_a_pause_of_the_node(console, cluster):
    node_id, cookie = await sign_in(console)
    await begin_a_topic(console, "typed-meanwhile")
    cluster.pause(node_id)
    try:
        await asyncio.sleep(9)
        for other in cluster.nodes.keys() - {node_id}:
            await HttpCaller(cluster.nodes[other], cookie).call("security/WhoAmI")
    finally:
        cluster.resume(node_id)
    await finish_the_topic(console, "typed-meanwhile")


async def test_a_password_change_asks_for_the_current_one_and_explains_the_end(console):
    await console.open("access")
    await console.page.get_by_label("User", exact=True).fill("bob")
    await console.page.get_by_label("Password", exact=True).fill(PASSWORD)
    await console.press("Sign in")
    await console.press("Change my password")
    fields = {"New password": "battery staple", "Repeat it": "battery staple"}
    wrong = fields | {"Current password": "a guess"}
    await console.submit("Set password", wrong, refusal="the current password is wrong")
    await console.submit("Set password", {"Current password": PASSWORD})
    await console.shows("The session has ended: the password was changed.")
