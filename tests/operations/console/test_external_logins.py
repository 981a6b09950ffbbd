"""People sign in to the console through a real slapd and through an HTTP service."""

import pytest
from playwright.async_api import expect

from tests.logins.nodes import ACCOUNTS, logins_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

logins = logins_fixture(http=True)


@pytest.fixture
def cluster(logins):
    return logins.cluster


@pytest.mark.parametrize("provider", ACCOUNTS)
async def test_a_person_signs_in_and_has_the_rights_of_a_group(console, logins, provider):
    name, password, principal = ACCOUNTS[provider]
    await logins.root.admin.create_topic(f"of-{provider}")
    await console.open("topics")
    await console.page.get_by_label("User", exact=True).fill(name)
    await console.page.get_by_label("Password", exact=True).fill(password)
    async with console.page.expect_event("load"):
        await console.press("Sign in")
    await console.shows(f"of-{provider}")
    await expect(console.page.locator("body")).to_contain_text(principal)
