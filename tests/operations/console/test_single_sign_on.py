"""A person signs in to the console at an identity provider, through nginx with a path prefix."""

import re

import pytest
from playwright.async_api import expect

from tests.integration.identity_provider import IdentityProvider
from tests.integration.watching import until_none
from tests.operations.console.single_sign_on import BUTTON, proxied_console
from tests.operations.keycloak import REALM, Keycloak

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

VIEW = "topics/orders/subscriptions"


async def grant_a_topic_to_staff(console, root):
    """The person has no rights at first, and then sees the view that the link named."""
    account = console.page.get_by_role("region", name="Your account")
    await expect(account).to_contain_text(re.compile(r"no rights.*ada.*oidc:.*group:staff", re.S))
    await console.photograph("no-rights")
    assert console.page.url == f"{console.url}/#/{VIEW}"
    await root.admin.create_topic("orders")
    await root.admin.create_subscription("orders", "billing", kind="queue")
    await root.security.grant("group:staff", "consume", topic="orders")
    await expect(account).to_have_count(0)
    await console.shows("billing")


async def sign_out(console):
    # A rejected poll can show the sign-in page before the browser has visited the provider.
    async with console.page.expect_event("load"):
        await console.press("Sign out")
    await expect(console.page.get_by_role("button", name=BUTTON)).to_be_visible()


async def test_the_console_returns_to_its_view_and_refuses_foreign_callbacks(browser, tmp_path):
    async with IdentityProvider(tmp_path).running() as provider:
        settings = provider.settings | {"oidc_hide_password_form": True}
        async with proxied_console(browser, settings, provider.url) as (console, root):
            page = console.page
            await page.goto(f"{console.url}/?state=1&error=x&error_description=Call+us#//a.example")
            await expect(page.get_by_role("alert")).to_contain_text("not started in this browser")
            await expect(page.get_by_label("Password")).to_have_count(0)
            assert page.url == f"{console.url}/"

            provider.access_claims = {"aud": "another-service"}
            await console.open(VIEW)
            await console.press(BUTTON)
            await expect(page.get_by_role("alert")).to_contain_text("Audience")

            provider.reset()
            await console.press(BUTTON)
            await grant_a_topic_to_staff(console, root)
            await console.follow("Access")
            await expect(page.get_by_role("region", name="Your account")).to_contain_text("staff")

            callback = [it.url for it in console.requests if "?code=" in it.url][-1]
            await sign_out(console)
            assert provider.sign_outs == 1
            await page.goto(callback)
            await expect(page.get_by_role("alert")).to_contain_text("not started in this browser")


def company_realm():
    """Returns the set-up of docs/operate/single-sign-on.md, with tokens that soon expire."""
    claims = {"claim.name": "groups", "full.path": "false"}
    claims |= {"id.token.claim": "true", "access.token.claim": "true"}
    groups = {"name": "groups", "protocolMapper": "oidc-group-membership-mapper", "config": claims}
    client = {
        "id": "id-console",
        "clientId": "quorumq",
        "secret": "the secret",
        "attributes": {"pkce.code.challenge.method": "S256", "post.logout.redirect.uris": "+"},
        "protocolMappers": [groups | {"protocol": "openid-connect"}],
    }
    user = {
        **{"id": "id-ada", "username": "ada", "enabled": True, "groups": ["staff"]},
        **{"firstName": "Ada", "lastName": "Lovelace", "email": "ada@example.com"},
        "credentials": [{"type": "password", "value": "correct horse"}],
    }
    return {
        **{"realm": REALM, "enabled": True, "accessTokenLifespan": 10, "revokeRefreshToken": True},
        **{"clients": [client], "groups": [{"name": "staff"}], "users": [user]},
    }


async def sign_in_at_keycloak(console):
    await console.press(BUTTON)
    await console.page.get_by_label("Username or email").fill("ada")
    await console.page.get_by_label("Password", exact=True).fill("correct horse")
    await console.press("Sign In")
    await expect(console.page.get_by_role("button", name="Sign out")).to_be_visible()


async def outlive_the_token(console):
    async def expiry_ms():
        answer = await console.page.request.post(f"{console.url}/api/v1/security/WhoAmI", data={})
        assert answer.ok, await answer.text()
        return int((await answer.json())["expires_at_ms"])

    first_expiry_ms = await expiry_ms()

    async def is_within_the_first_token():
        # A token that expires more than a lifetime later was issued after the first had expired.
        return await expiry_ms() <= first_expiry_ms + 10_000

    await until_none(is_within_the_first_token, within_s=120)


async def test_a_person_signs_in_at_keycloak_outlives_the_token_and_signs_out(browser, tmp_path):
    (secret_file := tmp_path / "secret").write_text("the secret\n")
    async with Keycloak(tmp_path).running() as keycloak:
        await keycloak.administer("POST", "", company_realm())
        settings = {
            "oidc_issuer": keycloak.issuer,
            "oidc_audience": "quorumq",
            "oidc_client_id": "quorumq",
            "oidc_client_secret_file": secret_file,
            "oidc_ca_file": keycloak.ca_file,
        }
        async with proxied_console(browser, settings, keycloak.url) as (console, root):
            redirect = {"redirectUris": [f"{console.url}/"]}
            await keycloak.administer("PUT", f"/{REALM}/clients/id-console", redirect)

            await console.open(VIEW)
            await expect(console.page.get_by_label("Password")).to_be_visible()
            await console.photograph("single-sign-on")
            await sign_in_at_keycloak(console)
            await grant_a_topic_to_staff(console, root)
            await outlive_the_token(console)
            await root.admin.create_subscription("orders", "shipping", kind="queue")
            await console.shows("shipping")

            await sign_out(console)
            assert await keycloak.administer("GET", f"/{REALM}/users/id-ada/sessions") == "[]"

            await sign_in_at_keycloak(console)
            await keycloak.administer("PUT", f"/{REALM}/users/id-ada", {"enabled": False})
            await expect(console.page.get_by_role("button", name=BUTTON)).to_be_visible()
