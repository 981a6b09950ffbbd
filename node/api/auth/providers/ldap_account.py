"""Reads from an account's entry whether it is disabled, and when its password was last changed.

LDAP has no standard for either. The attributes are those of Active Directory, of the password
policy that OpenLDAP and others implement, and of a few further servers. A server leaves out the
attributes that it does not have.
"""

from __future__ import annotations

import time
from datetime import datetime

from sansldap import SearchResultEntry

from node.api.auth.providers.password_guard import AccountState, Revision
from node.api.auth.providers.provider import ENTRY_STAMP, PASSWORD_STAMP

_PASSWORD_TIMES = ("pwdLastSet", "pwdChangedTime", "krbLastPwdChange")
_ENTRY_TIMES = ("entryCSN", "modifyTimestamp")
_DISABLING_VALUES = {
    "nsAccountLock": "true",  # 389 Directory Server and FreeIPA
    "ds-pwp-account-disabled": "true",  # OpenDJ and its descendants
    "loginDisabled": "true",  # eDirectory
    "ibm-pwdAccountLocked": "true",
    "orclIsEnabled": "disabled",
}
_START_TIMES = ("pwdStartTime", "ds-pwp-account-activation-time", "orclActiveStartDate")
_END_TIMES = (
    "pwdEndTime",
    "krbPrincipalExpiration",
    "ds-pwp-account-expiration-time",
    "loginExpirationTime",
    "orclActiveEndDate",
)
# Nodes compare their revisions of an account, so these keep their places in every release.
_COMMON_RESTRICTIONS = (
    "nsAccountLock",
    "ds-pwp-account-disabled",
    "loginDisabled",
    "userAccountControl",
    "msDS-User-Account-Control-Computed",
    "accountExpires",
    "pwdAccountLockedTime",
    "pwdEndTime",
)
_OTHER_RESTRICTIONS = tuple(
    name
    for name in (*_DISABLING_VALUES, *_START_TIMES, *_END_TIMES)
    if name not in _COMMON_RESTRICTIONS
)
STATUS_ATTRIBUTES = (
    *_PASSWORD_TIMES,
    *_ENTRY_TIMES,
    *_COMMON_RESTRICTIONS,
    *_OTHER_RESTRICTIONS,
    "msDS-KeyVersionNumber",
    "badPwdCount",
    "pwdFailureTime",
)

# Bits of Active Directory's userAccountControl (MS-ADTS 2.2.16).
_DISABLED_BIT = 0x2
_LOCKED_BIT = 0x10
_LOCKED_FOR_GOOD = "000001010000Z"
_WINDOWS_EPOCH_S = -11_644_473_600
_WINDOWS_TICKS_PER_S = 10_000_000


class LdapAccount:
    """Interprets an entry that was read with STATUS_ATTRIBUTES."""

    def __init__(self, entry: SearchResultEntry) -> None:
        self.dn = entry.object_name
        found = {
            one.name.lower(): [value.decode(errors="replace") for value in one.values]
            for one in entry.attributes
        }
        self._status = {name: " ".join(found.pop(name.lower(), ())) for name in STATUS_ATTRIBUTES}
        # A server may return another name for an attribute than the one that was requested.
        self.other_values = [value for values in found.values() for value in values]

    def why_disabled(self) -> str:
        """Returns why the account has lost its access, or an empty string.

        A lockout after failed logins is no such reason, because anyone can cause one.
        """
        status = self._status
        has_flag = any(status[name].lower() == value for name, value in _DISABLING_VALUES.items())
        if has_flag or self._number("userAccountControl") & _DISABLED_BIT:
            return "the account is disabled"
        locked_at = status["pwdAccountLockedTime"]
        if locked_at == _LOCKED_FOR_GOOD or (locked_at and not status["pwdFailureTime"]):
            return "an administrator has locked the account"
        if self._number("accountExpires") and self._age_s("accountExpires") >= 0:
            return "the account has expired"
        if any(_is_past(status[name]) for name in _END_TIMES if status[name]):
            return "the account has expired"
        if not all(_is_past(status[name]) for name in _START_TIMES if status[name]):
            return "the account is not valid yet"
        return ""

    def stamp(self) -> str:
        """Returns the `proof` of the account's principal, as `Directory` describes it."""
        if password_set := self._first_of(_PASSWORD_TIMES):
            return PASSWORD_STAMP + password_set
        if entry_changed := self._first_of(_ENTRY_TIMES):
            return ENTRY_STAMP + entry_changed
        return ""

    def state(self) -> AccountState:
        status = self._status
        restrictions = [status[name] for name in _COMMON_RESTRICTIONS]
        restrictions += [status[name] for name in _OTHER_RESTRICTIONS if status[name]]
        revision = Revision(
            self._first_of(_PASSWORD_TIMES),
            self._number("msDS-KeyVersionNumber"),
            ",".join(restrictions),
        )
        has_failures = bool(self._number("badPwdCount") or status["pwdFailureTime"])
        computed_bits = self._number("msDS-User-Account-Control-Computed")
        # A locked account refuses the right password too, and may unlock without a change.
        is_locked = bool(computed_bits & _LOCKED_BIT or status["pwdAccountLockedTime"])
        return AccountState(
            revision,
            counts_failures=has_failures and not is_locked,
            former_password_age_s=self._age_s("pwdLastSet") if status["pwdLastSet"] else None,
        )

    def _first_of(self, names: tuple[str, ...]) -> str:
        return next((self._status[name] for name in names if self._status[name]), "")

    def _number(self, name: str) -> int:
        return int(self._status[name] or 0)

    def _age_s(self, name: str) -> float:
        """Returns the seconds since a time in Active Directory's format."""
        return time.time() - (self._number(name) / _WINDOWS_TICKS_PER_S + _WINDOWS_EPOCH_S)


def _is_past(generalized_time: str) -> bool:
    """Interprets a time such as `20260131120000Z` or `202601311400+0200` (RFC 4517, 3.3.13)."""
    date = generalized_time[:8]
    try:
        moment = datetime.fromisoformat(f"{date}T{generalized_time[8:]}")
    except ValueError:  # Python has neither the year 0 nor leap seconds.
        return date <= time.strftime("%Y%m%d", time.gmtime())
    return moment.timestamp() <= time.time()
