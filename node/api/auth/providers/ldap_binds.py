"""Sends the passwords of users and of the service account to an LDAP directory."""

from __future__ import annotations

import asyncio

from sansldap import LDAPResultCode

from node.api.auth.options import LdapOptions
from node.api.auth.providers.ldap_connection import LdapConnection
from node.api.auth.providers.password_guard import AccountState, PasswordGuard
from node.api.auth.providers.provider import (
    LoginDenied,
    PasswordWithheld,
    ProviderFailed,
    current_secret,
)
from node.store.metadata.security.model import folded

# With these, servers answer the bind of a wrong password or of an unknown or locked account.
_DENIALS = (
    LDAPResultCode.INVALID_CREDENTIALS,
    LDAPResultCode.INAPPROPRIATE_AUTHENTICATION,
    LDAPResultCode.NO_SUCH_OBJECT,
    LDAPResultCode.INVALID_DN_SYNTAX,
    LDAPResultCode.CONSTRAINT_VIOLATION,
    LDAPResultCode.UNWILLING_TO_PERFORM,
)


class LdapBinds:
    """Binds as far as the guard allows. The coroutines raise LoginDenied or ProviderFailed."""

    def __init__(self, options: LdapOptions, guard: PasswordGuard) -> None:
        self._options = options
        self._guard = guard
        self._file_modified_ns: int | None = None
        self._service_state = AccountState()

    async def as_user(
        self, connection: LdapConnection, dn: str, password: str, state: AccountState
    ) -> None:
        if not dn or not password:  # The bind would succeed as an anonymous one (RFC 4513, 5.1).
            raise LoginDenied("the DN or the password is empty")
        async with self._guard.attempt(f"ldap:{folded(dn)}", password, state):
            result = await connection.bind(dn, password)
            if result.code in _DENIALS:
                raise LoginDenied(f"the bind as {dn} was refused with {result}")
            if not result.is_success:
                raise ProviderFailed(f"a bind failed with {result}")

    async def as_service_account(self, connection: LdapConnection) -> None:
        file = self._options.bind_password_file
        assert file is not None
        password = current_secret("ldap_bind_password_file", file)
        self._note_modification(file.stat().st_mtime_ns)
        try:
            await self.as_user(connection, self._options.bind_dn, password, self._service_state)
        except PasswordWithheld as withheld:
            text = f"the service account's password was not sent: {withheld}"
            raise ProviderFailed(f"{text}, unless ldap_bind_password_file is modified") from None
        except LoginDenied as denial:
            raise ProviderFailed(f"the service account failed: {denial}") from None

    def _note_modification(self, modified_ns: int) -> None:
        """Lets an operator who has repaired the account end the pause by touching the file."""
        if self._file_modified_ns not in (None, modified_ns):
            self._service_state = AccountState(retry_requested_at=asyncio.get_running_loop().time())
        self._file_modified_ns = modified_ns
