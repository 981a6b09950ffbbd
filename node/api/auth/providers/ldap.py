"""Checks a password by binding to an LDAP directory, and finds the account's groups.

A name reaches a filter only as the value of a structured comparison, so it needs escaping only in a
DN. The principal gets the directory's spelling of the name. Directories ignore case and spaces, and
`ALICE` would otherwise escape a deny entry for `alice`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import TypeVar

from sansldap import (
    FilterAnd,
    FilterEquality,
    FilterOr,
    LDAPFilter,
    LDAPResultCode,
    SearchResultEntry,
    SearchScope,
)

from node.api.auth.credentials import Password
from node.api.auth.options import LdapOptions, SecurityFileUnusable
from node.api.auth.permissions import AuthMethod, Principal
from node.api.auth.providers.ldap_connection import IdleConnections, LdapConnection
from node.api.auth.providers.local_secrets import folded
from node.api.auth.providers.provider import (
    GROUPS_MAX,
    LoginDenied,
    ProviderFailed,
    Trace,
    cause_of,
    current_secret,
    principal_of,
    tls_context,
)
from node.base.background.weak import ignore
from node.base.config.login_checks import USER_NAME_VARIABLE

T = TypeVar("T")

# With these, servers answer the bind of a wrong password or of an unknown or locked account.
_DENIALS = (
    LDAPResultCode.INVALID_CREDENTIALS,
    LDAPResultCode.INAPPROPRIATE_AUTHENTICATION,
    LDAPResultCode.NO_SUCH_OBJECT,
    LDAPResultCode.INVALID_DN_SYNTAX,
    LDAPResultCode.CONSTRAINT_VIOLATION,
    LDAPResultCode.UNWILLING_TO_PERFORM,
)
_NO_ATTRIBUTES = "1.1"  # RFC 4511, 4.5.1.8
_FIRST_VALUE = re.compile(rb"[^=]*=((?:\\.|[^\\,+])*)", re.DOTALL)
_ESCAPED = re.compile(rb"\\(?:([0-9A-Fa-f]{2})|(.))", re.DOTALL)


class LdapProvider:
    """Runs each login on the server that answered last, and on the next if that fails."""

    method = AuthMethod.LDAP
    title = "the LDAP directory"

    def __init__(self, options: LdapOptions, timeout_s: float) -> None:
        self._options = options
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
            return _Login(connection, self._options, self._user_filter, trace).run(credentials)

        return await self._on_any_server(run, trace)

    async def probe(self) -> None:
        async def bind(connection: LdapConnection) -> None:
            if self._options.bind_dn:
                await _bind_service_account(connection, self._options)
            else:
                await connection.bind("", "")  # A refusal is an answer too.

        await self._on_any_server(bind, ignore)

    async def _on_any_server(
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

    async def _on_server(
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


class _Login:
    """Takes the steps of one login on an open connection."""

    def __init__(
        self, connection: LdapConnection, options: LdapOptions, condition: LDAPFilter, trace: Trace
    ) -> None:
        self._connection = connection
        self._options = options
        self._user_filter = condition
        self._trace = trace

    async def run(self, credentials: Password) -> Principal:
        if self._options.user_dn:
            dn, name = await self._log_in_by_pattern(credentials)
        else:
            dn, name = await self._log_in_by_search(credentials)
        groups = []
        if self._options.group_base:
            groups = await self._groups_of(dn)
        else:
            self._trace("searched for no groups, because ldap_group_base is not set")
        return principal_of(AuthMethod.LDAP, name, map(first_value_of, groups))

    async def _log_in_by_pattern(self, credentials: Password) -> tuple[str, str]:
        """Returns the account's DN and name."""
        pattern = self._options.user_dn
        dn = pattern.replace(USER_NAME_VARIABLE, escaped_for_dn(credentials.user))
        await self._bind_user(dn, credentials.password)
        await self._bind_service_account()
        entry = await self._find(dn, SearchScope.BASE, self._user_filter, _NO_ATTRIBUTES)
        return entry.object_name, first_value_of(entry.object_name)

    async def _log_in_by_search(self, credentials: Password) -> tuple[str, str]:
        """Returns the account's DN and name."""
        attribute = self._options.user_attribute
        has_name = FilterEquality(attribute, credentials.user.encode())
        condition = FilterAnd([has_name, self._user_filter])
        await self._bind_service_account()
        entry = await self._find(self._options.user_base, SearchScope.SUBTREE, condition, attribute)
        names = [value.decode(errors="replace") for one in entry.attributes for value in one.values]
        # With a second name, an account could escape the deny entries of the first.
        if len(names) != 1 or folded(names[0]) != folded(credentials.user):
            raise LoginDenied(f"the entry must have this name as its only readable {attribute}")
        await self._bind_user(entry.object_name, credentials.password)
        if self._options.group_base:
            await self._bind_service_account()
        return entry.object_name, names[0]

    async def _bind_service_account(self) -> None:
        if self._options.bind_dn:
            await _bind_service_account(self._connection, self._options)
            self._trace(f"bound as the service account {self._options.bind_dn}")

    async def _bind_user(self, dn: str, password: str) -> None:
        if not dn or not password:  # The bind would succeed as an anonymous one (RFC 4513, 5.1).
            raise LoginDenied("the DN or the password is empty")
        result = await self._connection.bind(dn, password)
        if result.code in _DENIALS:
            raise LoginDenied(f"the bind as {dn} was refused with {result.name}")
        if not result.is_success:
            raise ProviderFailed(f"the bind of an account failed with {result.name}")
        self._trace(f"bound as {dn}")

    async def _find(
        self, base: str, scope: SearchScope, condition: LDAPFilter, attribute: str
    ) -> SearchResultEntry:
        result, entries = await self._connection.search(
            base, scope, condition, attribute=attribute, entries_max=2
        )
        if len(entries) > 1:
            raise LoginDenied(f"several entries in {base} match {condition}")
        is_hidden = scope is SearchScope.BASE and result.code == LDAPResultCode.NO_SUCH_OBJECT
        if not result.is_success and not is_hidden:
            raise ProviderFailed(f"the search for an account failed with {result.name}")
        if not entries:
            raise LoginDenied(f"no readable entry in {base} matches {condition}")
        self._trace(f"found {entries[0].object_name} with {condition}")
        return entries[0]

    async def _groups_of(self, dn: str) -> list[str]:
        """Returns the DNs of all groups, with one search for each level of nesting."""
        groups: list[str] = []
        members = [dn]
        while members:
            found = await self._groups_with(members)
            members = [group for group in dict.fromkeys(found) if group not in groups]
            for group in members:
                self._trace(f"{'indirect ' if groups else ''}member of {group}")
            groups += members
            if len(groups) > GROUPS_MAX:
                raise LoginDenied(f"the account has more than {GROUPS_MAX} groups")
        if not groups:
            self._trace(f"member of no group in {self._options.group_base}")
        return groups

    async def _groups_with(self, members: list[str]) -> list[str]:
        attribute = self._options.group_member_attribute
        result, entries = await self._connection.search(
            self._options.group_base,
            SearchScope.SUBTREE,
            FilterOr([FilterEquality(attribute, member.encode()) for member in members]),
            attribute=_NO_ATTRIBUTES,
            entries_max=GROUPS_MAX + 1,
        )
        if len(entries) > GROUPS_MAX:
            raise LoginDenied(f"the account has more than {GROUPS_MAX} groups")
        if not result.is_success:
            raise ProviderFailed(f"the search in ldap_group_base failed with {result.name}")
        return [entry.object_name for entry in entries]


async def _bind_service_account(connection: LdapConnection, options: LdapOptions) -> None:
    assert options.bind_password_file is not None
    password = current_secret("ldap_bind_password_file", options.bind_password_file)
    result = await connection.bind(options.bind_dn, password)
    if not result.is_success:
        raise ProviderFailed(f"the bind of the service account failed with {result.name}")


def escaped_for_dn(value: str) -> str:
    """Escapes every character that could have a meaning in a DN (RFC 4514, 2.4)."""
    return re.sub(r'[\0 "#+,;<=>\\]', lambda found: f"\\{ord(found[0]):02x}", value)


def first_value_of(dn: str) -> str:
    """Returns `a,b` for `cn=a\\,b,ou=groups`."""
    found = _FIRST_VALUE.match(dn.encode())
    escaped = found[1] if found else b""
    value = _ESCAPED.sub(lambda one: one[2] or bytes.fromhex(one[1].decode()), escaped)
    return value.decode(errors="replace")
