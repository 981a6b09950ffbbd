"""Checks that an entry alone shows whether its account has lost its access."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
from sansldap import PartialAttribute, SearchResultEntry

from node.api.auth.providers.ldap_account import STATUS_ATTRIBUTES, LdapAccount


def why_disabled(attribute, value):
    assert attribute in STATUS_ATTRIBUTES  # A server returns only what is requested.
    attributes = [PartialAttribute(attribute.lower(), [value.encode()])]
    return LdapAccount(SearchResultEntry(1, [], "uid=alice", attributes)).why_disabled()


def spellings(minutes_from_now):
    moment = datetime.now(UTC) + timedelta(minutes=minutes_from_now)
    for form in ("%Y%m%d%H%M%SZ", "%Y%m%d%H%M%S.123Z", "%Y%m%d%H%MZ"):
        yield moment.strftime(form)
    for hours in (-8, 8):
        yield moment.astimezone(timezone(timedelta(hours=hours))).strftime("%Y%m%d%H%M%S%z")


@pytest.mark.parametrize(
    "attribute",
    [
        "pwdEndTime",
        "krbPrincipalExpiration",
        "ds-pwp-account-expiration-time",
        "loginExpirationTime",
        "orclActiveEndDate",
    ],
)
def test_an_account_expires(attribute):
    for value in (*spellings(-10), "000001010000Z"):
        assert why_disabled(attribute, value) == "the account has expired", value
    for value in (*spellings(10), "99991231235960Z"):
        assert not why_disabled(attribute, value), value


@pytest.mark.parametrize(
    "attribute", ["pwdStartTime", "ds-pwp-account-activation-time", "orclActiveStartDate"]
)
def test_an_account_begins(attribute):
    assert {why_disabled(attribute, one) for one in spellings(-10)} == {""}
    assert {why_disabled(attribute, one) for one in spellings(10)} == {
        "the account is not valid yet"
    }


@pytest.mark.parametrize(
    ("attribute", "enabled", "disabled"),
    [
        ("nsAccountLock", "FALSE", "TRUE"),
        ("ds-pwp-account-disabled", "false", "true"),
        ("loginDisabled", "FALSE", "TRUE"),
        ("ibm-pwdAccountLocked", "false", "true"),
        ("orclIsEnabled", "ENABLED", "DISABLED"),
        ("userAccountControl", "512", "514"),
    ],
)
def test_an_account_is_disabled(attribute, enabled, disabled):
    assert not why_disabled(attribute, enabled)
    assert why_disabled(attribute, disabled) == "the account is disabled"
