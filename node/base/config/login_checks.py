"""Rejects settings of the LDAP and HTTP login that are incomplete or would expose passwords."""

from __future__ import annotations

import re
from importlib.util import find_spec
from urllib.parse import SplitResult, urlsplit

from cluster.addresses import is_loopback_host
from node.base.config.settings import SETTINGS, ConfigError, Settings

USER_NAME_VARIABLE = "${username}"
_ATTRIBUTE = r"[A-Za-z][A-Za-z0-9-]*"
_DN_PATTERN = re.compile(rf"{_ATTRIBUTE}={re.escape(USER_NAME_VARIABLE)},.+")
_WAIVER = "or set auth_allow_plaintext_providers"


def check_login_providers(config: Settings) -> None:
    """Raises ConfigError."""
    _require_with_others(config, "ldap_servers", prefix="ldap_")
    _require_with_others(config, "auth_http_user_path", prefix="auth_http_")
    if config.ldap_servers:
        _check_ldap_servers(config)
        _check_ldap_accounts(config)
    if config.auth_http_user_path:
        _check_http(config)


def _require_with_others(config: Settings, required: str, *, prefix: str) -> None:
    if getattr(config, required):
        return
    for setting in SETTINGS:
        if setting.name.startswith(prefix) and getattr(config, setting.name) != setting.default:
            raise ConfigError(required, f"is required with {setting.name}")


def _check_ldap_servers(config: Settings) -> None:
    for url in config.ldap_servers:
        parts = _parse_url("ldap_servers", url, ("ldap", "ldaps"))
        if parts.path not in ("", "/") or parts.query:
            raise ConfigError("ldap_servers", f"{url} must have only a host and a port")
        if parts.scheme == "ldap" and not config.ldap_starttls and _needs_tls(parts, config):
            problem = f"{url} would get passwords without TLS; use ldaps:// or ldap_starttls"
            raise ConfigError("ldap_servers", f"{problem}, {_WAIVER}")
    if find_spec("sansldap") is None:
        raise ConfigError("ldap_servers", "LDAP needs quorumq-server with the extra `ldap`")


def _check_ldap_accounts(config: Settings) -> None:
    if bool(config.ldap_user_dn) == bool(config.ldap_user_base):
        raise ConfigError("ldap_servers", "needs either ldap_user_dn or ldap_user_base")
    if config.ldap_user_dn and not _DN_PATTERN.fullmatch(config.ldap_user_dn):
        example = f"uid={USER_NAME_VARIABLE},ou=people,dc=example,dc=org"
        raise ConfigError("ldap_user_dn", f"must begin with the name, as in {example}")
    if (config.ldap_user_base or config.ldap_bind_password_file) and not config.ldap_bind_dn:
        other = "ldap_user_base" if config.ldap_user_base else "ldap_bind_password_file"
        raise ConfigError("ldap_bind_dn", f"is required with {other}")
    if config.ldap_bind_dn and not config.ldap_bind_password_file:
        raise ConfigError("ldap_bind_password_file", "is required with ldap_bind_dn")
    if USER_NAME_VARIABLE in config.ldap_user_filter:
        raise ConfigError("ldap_user_filter", "takes no name; ldap_user_attribute matches that")
    for name in ("ldap_user_attribute", "ldap_group_member_attribute"):
        if not re.fullmatch(_ATTRIBUTE, getattr(config, name)):
            raise ConfigError(name, "is not the name of an attribute")


def _check_http(config: Settings) -> None:
    parts = _parse_url("auth_http_user_path", config.auth_http_user_path, ("http", "https"))
    if parts.scheme == "http" and _needs_tls(parts, config):
        problem = f"would get passwords without TLS; use https://, {_WAIVER}"
        raise ConfigError("auth_http_user_path", problem)
    if config.auth_http_method not in ("get", "post"):
        raise ConfigError("auth_http_method", f"{config.auth_http_method!r} is none of get, post")


def _parse_url(setting: str, url: str, schemes: tuple[str, str]) -> SplitResult:
    """The errors do not quote the URL, which may contain a password."""
    try:
        parts = urlsplit(url)
        (parts.hostname or "").encode("idna")
        is_valid = parts.scheme in schemes and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or parts.fragment:
        raise ConfigError(setting, f"takes URLs that begin with {schemes[0]}:// or {schemes[1]}://")
    if "@" in parts.netloc:
        raise ConfigError(setting, "must not contain credentials; they belong into a file")
    return parts


def _needs_tls(parts: SplitResult, config: Settings) -> bool:
    return not config.auth_allow_plaintext_providers and not is_loopback_host(parts.hostname or "")
