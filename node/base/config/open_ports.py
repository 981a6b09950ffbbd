"""Keeps a node from opening its data to the network unless its operator has asked for that."""

from __future__ import annotations

from cluster.addresses import is_loopback
from node.base.config.settings import ConfigError, Settings, variable_of
from node.base.config.standalone import DEFAULT_PASSWORD, DEFAULT_USER

MEMBER_CHOICES = (
    "To require logins, set auth_mode=required and auth_root_token_file; `quorumq tls init` creates"
    " a token and certificates. To give everybody who can reach the node full access, set"
    f" auth_mode=disabled ({variable_of('auth_mode')}=disabled)"
)
STANDALONE_CHOICES = (
    f"To require logins, set {DEFAULT_USER} and {DEFAULT_PASSWORD}, which create an administrator,"
    f" or {variable_of('auth_mode')}=required if the node gets its users in another way. To give"
    f" everybody who can reach the node full access, set {variable_of('auth_mode')}=disabled"
)
_OWN_LISTENERS = ("listen", "peer_listen", "metrics_listen", "http_listen")


def ports_beyond_loopback(config: Settings) -> list[tuple[str, str]]:
    """Returns the setting and the address of each port that other machines may reach."""
    ports = [(setting, getattr(config, setting)) for setting in _OWN_LISTENERS]
    ports += [(f"{one.setting}_listen", one.listen) for one in config.protocol_listeners]
    ports.append(("worker_listen", config.worker_listen))
    return [(setting, at) for setting, at in ports if at and not is_loopback(at)]


def check_open_ports(config: Settings, *, has_auth_mode: bool, choices: str) -> None:
    """Raises ConfigError if a port beyond loopback would admit strangers by default.

    `has_auth_mode` is false if `auth_mode` is only the default. `choices` says how to go on then.
    """
    ports = ports_beyond_loopback(config)
    if ports and not has_auth_mode:
        setting, endpoint = ports[0]
        problem = f"is not set, and {endpoint} ({setting}) listens beyond loopback"
        raise ConfigError("auth_mode", f"{problem}. {choices}")
    # In the other TLS modes, a peer that connects in plaintext needs no certificate.
    admits_any_peer = config.tls_mode != "required" and not is_loopback(config.peer_listen)
    if config.auth_mode == "required" and admits_any_peer and not config.auth_allow_plaintext_peers:
        raise ConfigError(
            "peer_listen",
            f"{config.peer_listen} accepts plaintext, so anyone who can reach it could join as a"
            " node and read all data without a login. To authenticate nodes, use TLS with"
            " tls_mode=required; `quorumq tls init` creates the certificates. If only the nodes can"
            f" reach this port, set {variable_of('auth_allow_plaintext_peers')}=true",
        )


def metrics_need_login(config: Settings) -> bool:
    """The port's address decides, because a local proxy makes every caller appear local."""
    return config.auth_mode == "required" and not is_loopback(config.metrics_listen)
