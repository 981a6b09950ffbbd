"""Carries the requests of logins to an LDAP server, with a bound on what the server may send.

The library sansldap encodes and decodes the messages, and leaves the socket to its caller. A server
that hangs therefore holds no thread, and a timeout can end any step.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple
from urllib.parse import urlsplit

import sansldap
from sansldap import LDAPResultCode, SearchResultEntry

from node.api.auth.providers.provider import ProviderFailed

RECEIVED_BYTES_MAX = 256 << 10  # for one login
_READ_BYTES = 8 << 10
_IDLE_S_MAX = 1.0
_DIAGNOSIS_LENGTH_MAX = 200
_ACTIVE_DIRECTORY_REASONS = {
    "52e": "the name or the password is wrong",
    "530": "the account may not log in at this time",
    "531": "the account may not log in from this machine",
    "532": "the password has expired",
    "533": "the account is disabled",
    "701": "the account has expired",
    "773": "the password must be changed",
    "775": "the account is locked",
}


@dataclass(frozen=True, slots=True)
class Result:
    """Holds the outcome of a request.

    The code is a plain number, because sansldap makes every code that it does not list compare
    equal to SUCCESS.
    """

    code: int
    name: str
    diagnosis: str  # the server's own text

    @classmethod
    def of(cls, result: sansldap.LDAPResult) -> Result:
        code = result.result_code
        name = code.name if code.name in LDAPResultCode.__members__ else f"the code {code.value}"
        return cls(code.value, name, result.diagnostics_message.rstrip("\0"))

    @property
    def is_success(self) -> bool:
        return self.code == LDAPResultCode.SUCCESS

    def __str__(self) -> str:
        """Includes the server's text, which alone tells Active Directory's refusals apart."""
        if not self.diagnosis:
            return self.name
        found = re.search(r"\bdata ([0-9a-f]{3}),", self.diagnosis)
        reason = _ACTIVE_DIRECTORY_REASONS.get(found[1]) if found else None
        name = f"{self.name} ({reason})" if reason else self.name
        return f"{name}: {self.diagnosis[:_DIAGNOSIS_LENGTH_MAX]!r}"


class SearchResult(NamedTuple):
    result: Result
    entries: list[SearchResultEntry]


class LdapConnection:
    """Runs one request at a time. The coroutines raise ProviderFailed or OSError."""

    def __init__(self) -> None:
        self._client = sansldap.LDAPClient()
        self._reader = asyncio.StreamReader()
        self._transport: asyncio.Transport | None = None
        self._messages: deque[sansldap.LDAPMessage] = deque()
        self._received_bytes = 0

    async def open(self, url: str, tls: ssl.SSLContext, *, uses_starttls: bool) -> str:
        """Connects, and returns how the connection is protected."""
        parts = urlsplit(url)
        host = parts.hostname or ""
        is_ldaps = parts.scheme == "ldaps"
        self._transport, _ = await asyncio.get_running_loop().create_connection(
            lambda: asyncio.StreamReaderProtocol(self._reader),
            host,
            parts.port or (636 if is_ldaps else 389),
            ssl=tls if is_ldaps else None,
        )
        if is_ldaps:
            return "with TLS"
        if not uses_starttls:
            return "without TLS"
        await self._start_tls(self._transport, host, tls)
        return "with StartTLS"

    def begin_login(self) -> bool:
        """Prepares a used connection for another login, and returns whether it is still open."""
        self._received_bytes = 0
        is_open = self._transport is not None and not self._transport.is_closing()
        return is_open and not self._reader.at_eof() and not self._messages

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    async def bind(self, dn: str, password: str) -> Result:
        self._client.bind_simple(dn, password)
        self._send()
        result = Result.of((await self._expect(sansldap.BindResponse)).result)
        if not password:
            return result
        return replace(result, diagnosis=result.diagnosis.replace(password, "***"))

    async def search(
        self,
        base: str,
        scope: sansldap.SearchScope,
        condition: sansldap.LDAPFilter,
        *,
        attributes: Sequence[str],
        entries_max: int,
    ) -> SearchResult:
        """Ignores references to other servers, which Active Directory adds to most results."""
        self._client.search_request(
            base, scope, size_limit=entries_max, filter=condition, attributes=list(attributes)
        )
        self._send()
        entries: list[SearchResultEntry] = []
        while True:
            message = await self._receive()
            if isinstance(message, sansldap.SearchResultDone):
                return SearchResult(Result.of(message.result), entries)
            if isinstance(message, SearchResultEntry):
                entries.append(message)

    async def _start_tls(self, plain: asyncio.Transport, host: str, tls: ssl.SSLContext) -> None:
        self._client.extended_request(sansldap.ExtendedOperations.LDAP_START_TLS.value)
        self._send()
        result = Result.of((await self._expect(sansldap.ExtendedResponse)).result)
        if not result.is_success:
            raise ProviderFailed(f"StartTLS was refused with {result}")
        # Anyone on the network could have appended a forged answer, so no buffer is kept.
        self._client = sansldap.LDAPClient()
        self._reader = asyncio.StreamReader()
        self._messages.clear()
        protocol = asyncio.StreamReaderProtocol(self._reader)
        loop = asyncio.get_running_loop()
        encrypted = await loop.start_tls(plain, protocol, tls, server_hostname=host)
        if encrypted is None:
            raise ProviderFailed("the server closed the connection")
        self._transport = encrypted
        protocol.connection_made(encrypted)

    def _send(self) -> None:
        if self._transport is None or self._transport.is_closing():
            raise ProviderFailed("the server closed the connection")
        self._transport.write(self._client.data_to_send())

    async def _expect[M: sansldap.LDAPMessage](self, kind: type[M]) -> M:
        message = await self._receive()
        if not isinstance(message, kind):
            raise ProviderFailed("the answer does not match the request")
        return message

    async def _receive(self) -> sansldap.LDAPMessage:
        while not self._messages:
            data = await self._reader.read(_READ_BYTES)
            if not data:
                raise ProviderFailed("the server closed the connection")
            self._received_bytes += len(data)
            if self._received_bytes > RECEIVED_BYTES_MAX:
                raise ProviderFailed(f"the answers have more than {RECEIVED_BYTES_MAX} bytes")
            try:
                self._messages.extend(self._client.receive(data))
            except Exception:  # The decoder lets various exceptions through for malformed input.
                raise ProviderFailed("the answer is not valid LDAP") from None
            await asyncio.sleep(0)  # `read` does not suspend while it has data.
        return self._messages.popleft()


class IdleConnections:
    """Keeps the connections to one server for a moment after their logins.

    A TLS handshake costs more than the rest of a login, which matters when many clients log in at
    once. Every login begins with a bind, so it inherits no rights from the previous one.
    """

    def __init__(self) -> None:
        self._closers: dict[LdapConnection, asyncio.TimerHandle] = {}

    def take(self) -> LdapConnection | None:
        while self._closers:
            connection, closer = self._closers.popitem()
            closer.cancel()
            if connection.begin_login():
                return connection
            connection.close()
        return None

    def keep(self, connection: LdapConnection) -> None:
        loop = asyncio.get_running_loop()
        self._closers[connection] = loop.call_later(_IDLE_S_MAX, self._close, connection)

    def _close(self, connection: LdapConnection) -> None:
        del self._closers[connection]
        connection.close()
