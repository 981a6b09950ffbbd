"""Checks a password by binding to an LDAP directory, and finds the account's groups.

A name reaches a filter only as the value of a structured comparison, so it needs escaping only in a
DN. The principal gets the directory's spelling of the name. Directories ignore case and spaces, and
`ALICE` would otherwise escape a deny entry for `alice`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from sansldap import (
    FilterAnd,
    FilterEquality,
    FilterOr,
    LDAPFilter,
    LDAPResultCode,
    SearchScope,
)

from node.api.auth.credentials import Password
from node.api.auth.options import LdapOptions, SecurityFileUnusable
from node.api.auth.permissions import AuthMethod, Principal
from node.api.auth.providers.ldap_account import STATUS_ATTRIBUTES, LdapAccount
from node.api.auth.providers.ldap_binds import LdapBinds
from node.api.auth.providers.ldap_connection import IdleConnections, LdapConnection
from node.api.auth.providers.ldap_memberships import MEMBERSHIP_ATTRIBUTES, group_conditions
from node.api.auth.providers.password_guard import AccountState, PasswordGuard
from node.api.auth.providers.provider import (
    GROUPS_MAX,
    LoginDenied,
    ProviderFailed,
    Trace,
    cause_of,
    principal_of,
    tls_context,
)
from node.base.background.weak import ignore
from node.base.config.login_checks import USER_NAME_VARIABLE
from node.store.metadata.security.model import folded

_NO_ATTRIBUTES = "1.1"  # RFC 4511, 4.5.1.8
_FIRST_VALUE = re.compile(rb"[^=]*=((?:\\.|[^\\,+])*)", re.DOTALL)
_ESCAPED = re.compile(rb"\\(?:([0-9A-Fa-f]{2})|(.))", re.DOTALL)


class LdapProvider:
    """Runs each login on the server that answered last, and on the next if that fails."""

    method = AuthMethod.LDAP
    title = "the LDAP directory"

    def __init__(self, options: LdapOptions, timeout_s: float, guard: PasswordGuard) -> None:
        self._options = options
        self._binds = LdapBinds(options, guard)
        self._server_timeout_s = timeout_s / len(options.servers)
        self._servers = list(options.servers)  # Those that have failed move to the end.
        self._idle = {url: IdleConnections() for url in options.servers}
        self._tls = tls_context(options.ca_file)
        try:
            self._user_filter = LDAPFilter.from_string(options.user_filter)
        except ValueError as error:
            raise SecurityFileUnusable(f"ldap_user_filter: {error}") from None

    async def log_in(self, credentials: Password, trace: Trace) -> Principal:
        def run(connection: LdapConnection) -> Awaitable[Principal]:
            return self._steps(connection, trace).log_in(credentials)

        return await self._on_any_server(run, trace)

    async def look_up(self, name: str) -> Principal:
        def run(connection: LdapConnection) -> Awaitable[Principal]:
            return self._steps(connection, ignore).look_up(name)

        return await self._on_any_server(run, ignore)

    def _steps(self, connection: LdapConnection, trace: Trace) -> _Steps:
        return _Steps(connection, self._options, self._user_filter, self._binds, trace)

    async def probe(self) -> None:
        async def bind(connection: LdapConnection) -> None:
            if self._options.bind_dn:
                await self._binds.as_service_account(connection)
            else:
                await connection.bind("", "")  # A refusal is an answer too.

        await self._on_any_server(bind, ignore)

    async def _on_any_server[T](
        self, work: Callable[[LdapConnection], Awaitable[T]], trace: Trace
    ) -> T:
        failures = []
        for url in tuple(self._servers):
            try:
                return await self._on_server(url, work, trace)
            except ProviderFailed as failure:
                failures.append(f"{url}: {failure}")
            except OSError as error:
                failures.append(f"{url}: {cause_of(error)}")
            trace(failures[-1])
            self._servers.remove(url)
            self._servers.append(url)
        raise ProviderFailed("; ".join(sorted(failures)))

    async def _on_server[T](
        self, url: str, work: Callable[[LdapConnection], Awaitable[T]], trace: Trace
    ) -> T:
        idle = self._idle[url]
        used = idle.take()
        connection = used or LdapConnection()
        try:
            async with asyncio.timeout(self._server_timeout_s):
                if used is None:
                    starttls = self._options.starttls
                    how = await connection.open(url, self._tls, uses_starttls=starttls)
                    trace(f"connected to {url} {how}")
                result = await work(connection)
        except BaseException:
            connection.close()
            raise
        idle.keep(connection)
        return result


@dataclass(eq=False)
class _Steps:
    """Takes the steps of one login or lookup on an open connection."""

    _connection: LdapConnection
    _options: LdapOptions
    _user_filter: LDAPFilter
    _binds: LdapBinds
    _trace: Trace

    async def log_in(self, credentials: Password) -> Principal:
        if not self._options.bind_dn:
            return await self._log_in_without_service_account(credentials)
        await self._bind_service_account()
        # The stamp is read before the bind, so that it is never newer than the password.
        account, name = await self._find_account(credentials.user)
        await self._bind_user(account.dn, credentials.password, account.state())
        if self._options.group_base:
            await self._bind_service_account()
        return replace(await self._principal(account, name), proof=account.stamp())

    async def look_up(self, user: str) -> Principal:
        await self._bind_service_account()
        account, name = await self._find_account(user)
        return replace(await self._principal(account, name), proof=account.stamp())

    async def _log_in_without_service_account(self, credentials: Password) -> Principal:
        await self._bind_user(self._dn_of(credentials.user), credentials.password, AccountState())
        account, name = await self._find_account(credentials.user)
        return await self._principal(account, name)

    async def _principal(self, account: LdapAccount, name: str) -> Principal:
        if why := account.why_disabled():
            raise LoginDenied(why)
        groups = []
        if self._options.group_base:
            groups = await self._groups_of(account.dn)
        else:
            self._trace("searched for no groups, because ldap_group_base is not set")
        return principal_of(AuthMethod.LDAP, name, map(first_value_of, groups))

    async def _find_account(self, user: str) -> tuple[LdapAccount, str]:
        """Returns the account, and the directory's spelling of its name."""
        if self._options.user_dn:
            account = await self._find(self._dn_of(user), SearchScope.BASE, self._user_filter)
            return account, first_value_of(account.dn)
        attribute = self._options.user_attribute
        condition = FilterAnd([FilterEquality(attribute, user.encode()), self._user_filter])
        base = self._options.user_base
        account = await self._find(base, SearchScope.SUBTREE, condition, attribute)
        names = account.other_values
        # With a second name, an account could escape the deny entries of the first.
        if len(names) != 1 or folded(names[0]) != folded(user):
            raise LoginDenied(f"the entry must have this name as its only readable {attribute}")
        return account, names[0]

    def _dn_of(self, user: str) -> str:
        return self._options.user_dn.replace(USER_NAME_VARIABLE, escaped_for_dn(user))

    async def _bind_service_account(self) -> None:
        await self._binds.as_service_account(self._connection)
        self._trace(f"bound as the service account {self._options.bind_dn}")

    async def _bind_user(self, dn: str, password: str, state: AccountState) -> None:
        await self._binds.as_user(self._connection, dn, password, state)
        self._trace(f"bound as {dn}")

    async def _find(
        self, base: str, scope: SearchScope, condition: LDAPFilter, *attributes: str
    ) -> LdapAccount:
        result, entries = await self._connection.search(
            base, scope, condition, attributes=(*attributes, *STATUS_ATTRIBUTES), entries_max=2
        )
        if len(entries) > 1:
            raise LoginDenied(f"several entries in {base} match {condition}")
        is_hidden = scope is SearchScope.BASE and result.code == LDAPResultCode.NO_SUCH_OBJECT
        if not result.is_success and not is_hidden:
            raise ProviderFailed(f"the search for an account failed with {result}")
        if is_hidden or not entries:
            raise LoginDenied(f"no readable entry in {base} matches {condition}")
        self._trace(f"found {entries[0].object_name} with {condition}")
        return LdapAccount(entries[0])

    async def _groups_of(self, dn: str) -> list[str]:
        """Returns the DNs of all groups, with one search for each level of nesting."""
        groups: list[str] = []
        conditions = [self._lists(dn), *await self._other_memberships(dn)]
        while conditions:
            found = await self._groups_matching(conditions)
            members = [group for group in dict.fromkeys(found) if group not in groups]
            for group in members:
                self._trace(f"{'indirect ' if groups else ''}member of {group}")
            groups += members
            conditions = [self._lists(group) for group in members]
            if len(groups) > GROUPS_MAX:
                raise LoginDenied(f"the account has more than {GROUPS_MAX} groups")
        if not groups:
            self._trace(f"member of no group in {self._options.group_base}")
        return groups

    def _lists(self, member_dn: str) -> LDAPFilter:
        return FilterEquality(self._options.group_member_attribute, member_dn.encode())

    async def _other_memberships(self, dn: str) -> list[LDAPFilter]:
        """Reads the entry again, so that `_find_account` gets no values but those of the name."""
        result, entries = await self._connection.search(
            dn, SearchScope.BASE, self._user_filter, attributes=MEMBERSHIP_ATTRIBUTES, entries_max=1
        )
        if not result.is_success:
            raise ProviderFailed(f"the search for an account failed with {result}")
        if not entries:
            raise LoginDenied(f"{dn} no longer matches {self._user_filter}")
        return group_conditions(entries[0])

    async def _groups_matching(self, conditions: list[LDAPFilter]) -> list[str]:
        result, entries = await self._connection.search(
            self._options.group_base,
            SearchScope.SUBTREE,
            FilterOr(conditions),
            attributes=[_NO_ATTRIBUTES],
            entries_max=GROUPS_MAX + 1,
        )
        if len(entries) > GROUPS_MAX:
            raise LoginDenied(f"the account has more than {GROUPS_MAX} groups")
        if not result.is_success:
            raise ProviderFailed(f"the search in ldap_group_base failed with {result}")
        return [entry.object_name for entry in entries]


def escaped_for_dn(value: str) -> str:
    """Escapes every character that could have a meaning in a DN (RFC 4514, 2.4)."""
    return re.sub(r'[\0 "#+,;<=>\\]', lambda found: f"\\{ord(found[0]):02x}", value)


def first_value_of(dn: str) -> str:
    """Returns `a,b` for `cn=a\\,b,ou=groups`."""
    found = _FIRST_VALUE.match(dn.encode())
    escaped = found[1] if found else b""
    value = _ESCAPED.sub(lambda one: one[2] or bytes.fromhex(one[1].decode()), escaped)
    return value.decode(errors="replace")
