"""Builds the providers that a node's settings name."""

from __future__ import annotations

from node.api.auth.options import ProviderOptions
from node.api.auth.providers.password_guard import PasswordGuard
from node.api.auth.providers.provider import Provider


def providers_of(options: ProviderOptions, guard: PasswordGuard) -> list[Provider]:
    """Returns the providers in the order in which they are asked. Raises SecurityFileUnusable."""
    providers: list[Provider] = []
    if options.ldap is not None:
        from node.api.auth.providers.ldap import LdapProvider  # Its library is an extra.

        providers.append(LdapProvider(options.ldap, options.timeout_s, guard))
    if options.http is not None:
        from node.api.auth.providers.http import HttpProvider  # aiohttp slows down the start.

        providers.append(HttpProvider(options.http, options.timeout_s, guard))
    return providers
