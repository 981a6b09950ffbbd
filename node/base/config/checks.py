"""Rejects settings that are missing or contradict each other."""

from __future__ import annotations

import contextlib
import re
from importlib.util import find_spec
from pathlib import Path

from cluster.addresses import host_of, is_loopback, port_of
from node.base.config.login_checks import check_login_providers
from node.base.config.settings import (
    AUTH_MODES,
    CLIENT_LISTENERS,
    LOG_FORMATS,
    LOG_LEVELS,
    NO_PATH,
    NODE_ID_MAX,
    PROXY_HEADERS,
    TLS_MODES,
    WILDCARD_HOSTS,
    ConfigError,
    Settings,
    default_of,
    flag_of,
    names_any_host,
    variable_of,
)


def check(config: Settings) -> None:
    """Raises ConfigError for values that are fine alone and not together."""
    if not config.node_id:
        raise _missing("node_id")
    if config.node_id > NODE_ID_MAX:
        raise ConfigError("node_id", f"{config.node_id} is above {NODE_ID_MAX}")
    if config.data_dir == NO_PATH:
        raise _missing("data_dir")
    with contextlib.suppress(OSError):  # Opening the directory reports the error later.
        if config.data_dir.exists() and not config.data_dir.is_dir():
            raise ConfigError("data_dir", f"{config.data_dir} is not a folder")
    _check_choice("log_format", config.log_format, LOG_FORMATS)
    _check_choice("log_level", config.log_level, LOG_LEVELS)
    _check_choice("trusted_proxy_header", config.trusted_proxy_header, PROXY_HEADERS)
    listeners = (*CLIENT_LISTENERS, *(one.name for one in config.extra_kafka_listeners))
    for listener in config.proxy_protocol_listeners:
        _check_choice("proxy_protocol_listeners", listener, listeners)
    for namespace in config.redis_databases:
        if not re.fullmatch(r"[A-Za-z0-9._-]{1,200}", namespace):
            raise ConfigError("redis_databases", f"{namespace!r} is not a namespace")
    _check_network(config)
    _check_extra_kafka_listeners(config)
    _check_peers(config)
    _check_sizes(config)
    _check_tls(config)
    _check_auth(config)
    check_login_providers(config)
    if config.encryption_key_file and config.encryption_key_command:
        raise ConfigError("encryption_key_command", "cannot be combined with encryption_key_file")
    _check_remote_store(config)


def _missing(name: str) -> ConfigError:
    return ConfigError(name, f"is not set: give {flag_of(name)}, {variable_of(name)} or a file")


def _check_choice(name: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ConfigError(name, f"{value!r} is none of {', '.join(choices)}")


def ports_overlap(one: str, other: str, ports: int = 1) -> bool:
    """Returns whether the ranges of `ports` ports that start at two endpoints share an address."""
    hosts = {host_of(one), host_of(other)}
    share_host = len(hosts) == 1 or not hosts.isdisjoint(WILDCARD_HOSTS)
    return share_host and abs(port_of(one) - port_of(other)) < ports


def _check_network(config: Settings) -> None:
    for name in ("listen", "peer_listen"):
        if not getattr(config, name):
            raise ConfigError(name, "is empty")
    listening: dict[str, str] = {}
    for name, endpoint in (
        ("listen", config.listen),
        ("peer_listen", config.peer_listen),
        ("metrics_listen", config.metrics_listen),
        ("http_listen", config.http_listen),
        *((f"{one.setting}_listen", one.listen) for one in config.protocol_listeners),
        ("worker_listen", config.worker_listen),
    ):
        if not endpoint:
            continue
        for other_endpoint, other in listening.items():
            if ports_overlap(endpoint, other_endpoint):
                raise ConfigError(name, f"{endpoint} is the same port as {other}")
        listening[endpoint] = name
    # Only then does the host at which a client has reached this node lead to the others too.
    is_one_machine = all(map(is_loopback, config.peers.values()))
    for name, endpoint in (
        ("advertise", config.advertise),
        ("peer_advertise", config.peer_advertise),
        *((f"{one.setting}_advertise", one.advertise) for one in config.protocol_listeners),
        *([("worker_advertise", config.worker_advertise)] if config.worker_listen else []),
    ):
        if is_one_machine and names_any_host(endpoint) and name != "peer_advertise":
            continue
        if host_of(endpoint) in WILDCARD_HOSTS:
            raise ConfigError(name, f"{endpoint} is no address that others can reach: set {name}")


def _check_extra_kafka_listeners(config: Settings) -> None:
    if config.kafka_extra_listen and not config.kafka_listen:
        raise ConfigError("kafka_listen", "is required with kafka_extra_listen")
    for name in config.kafka_extra_advertise:
        if name not in config.kafka_extra_listen:
            raise ConfigError("kafka_extra_advertise", f"{name} is not in kafka_extra_listen")


def _check_peers(config: Settings) -> None:
    if config.node_id not in config.peers:
        raise ConfigError("peers", f"this node, {config.node_id}, is not among them")
    own = config.peers[config.node_id]
    if own != config.peer_advertise:
        text = f"{config.peer_advertise} is not {own}, its entry in peers"
        raise ConfigError("peer_advertise", text)
    seen: dict[str, int] = {}
    for node_id, endpoint in config.peers.items():
        if endpoint in seen:
            raise ConfigError("peers", f"nodes {seen[endpoint]} and {node_id} are both {endpoint}")
        if host_of(endpoint) in WILDCARD_HOSTS:
            raise ConfigError("peers", f"{endpoint} of node {node_id} is no address to reach")
        seen[endpoint] = node_id
    if config.advertise == config.peer_advertise:
        raise ConfigError("advertise", f"{config.advertise} is the same as peer_advertise")


def _check_sizes(config: Settings) -> None:
    low = config.connection_inflight_bytes_max
    high = config.inflight_bytes_max
    if low > high:
        text = f"{low} is above inflight_bytes_max, {high}"
        raise ConfigError("connection_inflight_bytes_max", text)
    if config.mqtt_packet_bytes_max > (most := default_of("mqtt_packet_bytes_max")):
        raise ConfigError("mqtt_packet_bytes_max", f"is above {most}, the limit of a record")
    if config.heartbeat_ticks * 2 > config.election_ticks:
        raise ConfigError(
            "heartbeat_ticks",
            f"{config.heartbeat_ticks} is more than half of election_ticks,"
            f" {config.election_ticks}: one late heartbeat would end a leadership",
        )


def _check_tls(config: Settings) -> None:
    if config.tls_mode:
        _check_choice("tls_mode", config.tls_mode, TLS_MODES)
    pair = ("tls_cert_file", "tls_key_file")
    node_pair = ("tls_node_cert_file", "tls_node_key_file")
    others = ("tls_ca_file", "tls_client_ca_file", "tls_mode")
    _require(config, pair, with_any_of=(*pair, *node_pair, *others))
    _require(config, (*node_pair, "tls_ca_file"), with_any_of=node_pair)
    if len(config.peers) > 1 and not config.worker:  # A worker counts its node as a peer.
        _require(config, ("tls_ca_file",), with_any_of=pair)


def _require(config: Settings, names: tuple[str, ...], *, with_any_of: tuple[str, ...]) -> None:
    given = [name for name in with_any_of if getattr(config, name)]
    for name in names:
        if given and not getattr(config, name):
            raise ConfigError(name, f"is required with {given[0]}")


def _check_auth(config: Settings) -> None:
    _check_choice("auth_mode", config.auth_mode, AUTH_MODES)
    for name in ("http_allowed_hosts", "stomp_websocket_origins", "mqtt_websocket_origins"):
        if "*" in getattr(config, name) and config.auth_mode != "required":
            problem = "* needs auth_mode=required; otherwise any web page could use this node"
            raise ConfigError(name, problem)
    _check_single_sign_on(config)
    required = ("oidc_issuer", "oidc_audience")
    oidc = (*required, "oidc_jwks_url", "oidc_ca_file", "oidc_credentials_file", "oidc_client_id")
    given = [name for name in oidc if getattr(config, name)]
    if not given:
        return
    for name in required:
        if name not in given:
            raise ConfigError(name, f"is required with {given[0]}")
    if not config.oidc_jwks_url:
        if not is_protected_url(f"{config.oidc_issuer}/"):
            raise ConfigError("oidc_jwks_url", "is required unless oidc_issuer is an https:// URL")
    elif not (config.oidc_jwks_url.startswith("file://") or is_protected_url(config.oidc_jwks_url)):
        raise ConfigError("oidc_jwks_url", "must be https://, file://, or http:// on loopback")


def _check_single_sign_on(config: Settings) -> None:
    if config.oidc_client_id:
        if config.oidc_issuer and not is_protected_url(f"{config.oidc_issuer}/"):
            problem = "must be https://, or http:// on loopback, for single sign-on"
            raise ConfigError("oidc_issuer", problem)
        return
    dependent = ("client_secret_file", "authorization_parameters", "hide_password_form")
    for name in dependent:
        if getattr(config, f"oidc_{name}"):
            raise ConfigError("oidc_client_id", f"is required with oidc_{name}")


def _check_remote_store(config: Settings) -> None:
    location = config.remote_store
    endpoint = config.remote_store_endpoint
    if re.match(r"s3://[^/]", location):
        if endpoint and not re.match(r"https?://[^/\s]", endpoint):
            raise ConfigError("remote_store_endpoint", f"{endpoint!r} is not an HTTP or HTTPS URL")
        if find_spec("boto3") is None:
            raise ConfigError("remote_store", "S3 needs quorumq-server with the extra `s3`")
        return
    if location and not Path(location).is_absolute():
        problem = f"{location!r} is neither s3://bucket/prefix nor an absolute path"
        raise ConfigError("remote_store", problem)
    if location and Path(location).is_relative_to(config.data_dir.absolute()):
        raise ConfigError("remote_store", "must not be inside data_dir")
    for name in ("remote_store_endpoint", "remote_store_ca_file"):
        if getattr(config, name):
            raise ConfigError(name, "needs a remote_store like s3://bucket/prefix")


def is_protected_url(url: str) -> bool:
    """Returns whether nobody on the network can change what is fetched from the URL."""
    return bool(re.match(r"https://|http://(localhost|127\.[\d.]+|\[::1\])(:\d+)?/", url))
