"""Holds the node settings that concern authentication and auditing."""

from __future__ import annotations

import errno
import os
import ssl
from dataclasses import dataclass, field, fields
from enum import StrEnum
from pathlib import Path

from node.base.config import NodeConfig
from node.base.config.settings import Settings
from node.base.startup import EXIT_CONFIG, StartupError
from node.store.storage.folder import AUDIT_UNWRITTEN


class SecurityFileUnusable(StartupError):
    """A file that a setting names cannot be used."""

    exit_code = EXIT_CONFIG
    reason = "CONFIG"


class AuthMode(StrEnum):
    """States whether callers must authenticate. See the setting `auth_mode`."""

    DISABLED = "disabled"
    PERMISSIVE = "permissive"
    REQUIRED = "required"


@dataclass(frozen=True, slots=True, kw_only=True)
class OidcClientOptions:
    """Describes the console as a client of the identity provider, for single sign-on."""

    client_id: str
    secret_file: Path | None = None
    scopes: str = ""  # separated by spaces
    authorization_parameters: str = ""  # in the form of a URL's query


@dataclass(frozen=True, slots=True, kw_only=True)
class OidcOptions:
    """Describes the identity provider whose tokens the node accepts."""

    issuer: str
    audience: str
    jwks_url: str  # If it is empty, discovery finds it.
    ca_file: Path | None = None
    credentials_file: Path | None = None
    subject_claim: str = "sub"
    groups_claim: str = "groups"
    # A JWT cannot claim the groups of these providers, whose names begin with `ldap:` or `http:`.
    other_providers: tuple[str, ...] = ()
    client: OidcClientOptions | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LdapOptions:
    """Holds the settings `ldap_*`."""

    servers: tuple[str, ...]
    starttls: bool
    ca_file: Path | None
    bind_dn: str
    bind_password_file: Path | None
    user_dn: str
    user_base: str
    user_attribute: str
    user_filter: str
    group_base: str
    group_member_attribute: str

    @classmethod
    def of(cls, config: Settings) -> LdapOptions | None:
        given = {one.name: getattr(config, f"ldap_{one.name}") for one in fields(cls)}
        return cls(**given) if config.ldap_servers else None


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpLoginOptions:
    """Holds the settings `auth_http_*`."""

    user_path: str
    method: str
    ca_file: Path | None
    credentials_file: Path | None

    @classmethod
    def of(cls, config: Settings) -> HttpLoginOptions | None:
        given = {one.name: getattr(config, f"auth_http_{one.name}") for one in fields(cls)}
        return cls(**given) if config.auth_http_user_path else None


@dataclass(frozen=True, slots=True, kw_only=True)
class ProviderOptions:
    """Describes the providers that check the passwords of external accounts."""

    ldap: LdapOptions | None = None
    http: HttpLoginOptions | None = None
    timeout_s: float = 5.0
    recheck_s: float = 300.0

    @classmethod
    def of(cls, config: Settings) -> ProviderOptions:
        """Raises SecurityFileUnusable."""
        _check_files(
            config,
            authorities=("ldap_ca_file", "auth_http_ca_file"),
            secrets=("ldap_bind_password_file", "auth_http_credentials_file"),
        )
        return cls(
            ldap=LdapOptions.of(config),
            http=HttpLoginOptions.of(config),
            timeout_s=config.auth_provider_timeout_ms / 1000,
            recheck_s=config.auth_recheck_ms / 1000,
        )

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(name for name in ("ldap", "http") if getattr(self, name))


@dataclass(frozen=True, slots=True, kw_only=True)
class SecurityOptions:
    """Configures authentication and the audit log of one node."""

    mode: AuthMode = AuthMode.DISABLED
    root_token_file: Path | None = None
    audit_file: Path | None = None
    audit_mark: Path | None = None  # See AuditLog. A simulated node has none.
    oidc: OidcOptions | None = None
    providers: ProviderOptions = field(default_factory=ProviderOptions)
    hides_names: bool = False
    calls_max: int = 0  # One user may take most of these. 0 is no limit.

    @classmethod
    def of(cls, config: NodeConfig) -> SecurityOptions:
        """Raises SecurityFileUnusable."""
        if config.audit_file is not None:
            _check_audit_file(config.audit_file)
        oidc_secrets = ("oidc_credentials_file", "oidc_client_secret_file")
        _check_files(config, authorities=("oidc_ca_file",), secrets=oidc_secrets)
        providers = ProviderOptions.of(config)
        client = OidcClientOptions(
            client_id=config.oidc_client_id,
            secret_file=config.oidc_client_secret_file,
            scopes=config.oidc_scopes,
            authorization_parameters=config.oidc_authorization_parameters,
        )
        oidc = OidcOptions(
            issuer=config.oidc_issuer,
            audience=config.oidc_audience,
            jwks_url=config.oidc_jwks_url,
            ca_file=config.oidc_ca_file,
            credentials_file=config.oidc_credentials_file,
            subject_claim=config.oidc_subject_claim,
            groups_claim=config.oidc_groups_claim,
            other_providers=providers.names,
            client=client if config.oidc_client_id else None,
        )
        return cls(
            mode=AuthMode(config.auth_mode),
            root_token_file=config.auth_root_token_file,
            audit_file=config.audit_file,
            audit_mark=config.data_dir / AUDIT_UNWRITTEN,
            oidc=oidc if config.oidc_issuer else None,
            providers=providers,
            hides_names=config.auth_hide_names,
            calls_max=config.calls_max,
        )


def _check_files(
    config: Settings, *, authorities: tuple[str, ...], secrets: tuple[str, ...]
) -> None:
    """Takes the names of the settings that name CA files, and of those that name secrets."""
    try:
        for setting in authorities:
            if path := getattr(config, setting):
                ssl.create_default_context(cafile=path)
        for setting in secrets:
            if path := getattr(config, setting):
                path.read_bytes()
    except OSError as error:
        why = "it has no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise SecurityFileUnusable(f"{setting}: cannot read {path}: {why}") from error


def _check_audit_file(path: Path) -> None:
    """Raises SecurityFileUnusable. It does not open a named pipe, because opening one waits for a
    reader, and closing it ends that reader's input."""
    try:
        if not path.is_fifo():
            path.open("a").close()
        elif not os.access(path, os.W_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    except OSError as error:
        text = f"audit_file: cannot write to {path}: {error.strerror}"
        raise SecurityFileUnusable(text) from error
