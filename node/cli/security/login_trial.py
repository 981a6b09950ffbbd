"""Implements `quorumq user try-login`, which runs a node's login code outside the node."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

from node.api.auth.credentials import Password
from node.api.auth.options import ProviderOptions, SecurityFileUnusable
from node.api.auth.permissions import Principal
from node.api.auth.providers.configured import providers_of
from node.api.auth.providers.local_secrets import LocalSecrets
from node.api.auth.providers.password_guard import PasswordGuard
from node.api.auth.providers.provider import LoginDenied, Provider, ProviderFailed
from node.api.auth.tokens import RootToken
from node.base.config.login_checks import check_login_providers
from node.base.config.settings import ConfigError, Settings
from node.base.config.sources import read_settings
from node.cli.framework.failures import CommandFailed
from node.cli.framework.output import as_dict, shown
from node.cli.framework.secret_input import ask_secret
from node.cli.framework.session import current_output, run
from node.cli.security.acls import show_entries
from quorumq import Client
from quorumq.v1 import security_pb2 as pb


@dataclass
class _Trial:
    """Asks the providers in a node's order, and records each step."""

    providers: list[Provider]
    root_token: RootToken
    steps: list[str] = field(default_factory=list)

    async def run(
        self, client: Client, credentials: Password
    ) -> tuple[Principal, list[pb.AclEntry]]:
        users = [user.name for user in await client.security.list_users()]
        keys = [one.token_id for one in await client.security.list_tokens() if one.access_key]
        if why := LocalSecrets(users, keys, self.root_token).why_withheld(credentials):
            raise CommandFailed("UNAUTHENTICATED", f"no provider is asked, because {why}")
        principal = await self._log_in(credentials)
        names = (principal.name, *principal.groups, "*")
        return principal, [one for name in names for one in await client.security.list_acls(name)]

    async def _log_in(self, credentials: Password) -> Principal:
        refusal = CommandFailed("UNAUTHENTICATED", "no provider accepts the login")
        for provider in self.providers:
            self._note(f"asking {provider.title}")
            try:
                return await provider.log_in(credentials, self._note)
            except LoginDenied as denial:
                self._note(f"denied: {denial}")
            except ProviderFailed as failure:
                self._note(f"failed: {failure}")
                refusal = CommandFailed("UNAVAILABLE", f"{provider.title} failed: {failure}")
        raise refusal

    def _note(self, step: str) -> None:
        self.steps.append(step)
        if current_output().form == "table":
            print(f"{len(self.steps)}. {shown(step)}", flush=True)


def try_login(name: str, client_id: str | None, config_file: Path | None) -> None:
    """Raises CommandFailed unless a provider accepts the login."""
    trial = _configured_trial(config_file)
    credentials = Password(name, ask_secret("password"), client_id)
    principal, entries = run(lambda client: trial.run(client, credentials))
    output = current_output()
    row = {"principal": principal.name, "groups": list(principal.groups)}
    if output.form != "table":
        output.one({"steps": trial.steps, **row, "acls": [as_dict(one) for one in entries]})
        return
    print()
    output.one(row)
    if entries:
        show_entries(output, entries)
    else:
        print("No ACL entry applies, so the account has no rights.")


def _configured_trial(config_file: Path | None) -> _Trial:
    try:
        settings = Settings(**read_settings({}, os.environ, config_file))
        check_login_providers(settings)
        providers = providers_of(ProviderOptions.of(settings), PasswordGuard())
    except (ConfigError, SecurityFileUnusable) as error:
        raise CommandFailed("CONFIG", str(error)) from error
    if not providers:
        text = "neither ldap_servers nor auth_http_user_path is set; give a node's --config"
        raise CommandFailed("CONFIG", f"{text}, or run this with its QUORUMQ_* variables")
    return _Trial(providers, RootToken(settings.auth_root_token_file))
