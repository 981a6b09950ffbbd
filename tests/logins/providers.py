"""Asks a provider as a node would, without a node."""

from node.api.auth.credentials import Password
from node.api.auth.options import ProviderOptions
from node.api.auth.providers.configured import providers_of
from node.api.auth.providers.password_guard import PasswordGuard
from node.base import config
from tests.logins.slapd import PASSWORD

PATIENT = {"auth_provider_timeout_ms": 60_000}


def provider_with(settings):
    loaded = config.load({"node_id": 1, "data_dir": "unused", **PATIENT, **settings}, {})
    (provider,) = providers_of(ProviderOptions.of(loaded), PasswordGuard())
    return provider


async def log_in(settings, name="alice", password=PASSWORD, client_id=None):
    steps = []
    try:
        credentials = Password(name, password, client_id)
        principal = await provider_with(settings).log_in(credentials, steps.append)
    finally:
        assert not password or password not in "".join(steps)
    return principal.name, *principal.groups
