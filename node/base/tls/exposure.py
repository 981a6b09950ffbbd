"""Finds what a node's settings leave unprotected, for its log and for `cluster health`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cluster.addresses import host_of
from node.base.config import ANY_HOST, NodeConfig
from node.base.config.open_ports import ports_beyond_loopback
from node.base.tls.certificates import is_among
from node.base.tls.material import TlsMaterial

_WITHOUT_TLS = {
    "listen": "records and credentials can be read and changed on the network",
    "peer_listen": "anyone who can reach it can act as a node, and read or change all data",
    "metrics_listen": "metrics, which include topic names, can be read on the network",
    "http_listen": "records, passwords and session cookies can be read and changed on the network",
}
_PROTOCOL_WITHOUT_TLS = "messages can be read, and requests replayed, on the network"
_WITHOUT_LOGINS = ("peer_listen", "metrics_listen")


def exposure_warnings(config: NodeConfig) -> Iterator[str]:
    """Yields a warning for each missing protection of a port that listens beyond loopback."""
    for setting, endpoint in _plaintext_ports(config):
        risk = _WITHOUT_TLS.get(setting, _PROTOCOL_WITHOUT_TLS)
        yield f"{endpoint} ({setting}) accepts plaintext: {risk}; {_tls_remedy(config)}"
    for setting, endpoint in _anonymous_ports(config):
        yield (
            f"{endpoint} ({setting}) accepts clients without credentials: anyone who can reach"
            " it can read, write and delete every topic; set auth_mode=required"
        )


def exposure_summary(config: NodeConfig) -> str:
    """Returns one line for the log in place of `exposure_warnings`, or "" if there are none."""
    plaintext = _plaintext_ports(config)
    anonymous = _anonymous_ports(config)
    risks = []
    if plaintext:
        risks.append(f"They accept plaintext; {_tls_remedy(config)}")
    if "peer_listen" in dict(plaintext):
        risks.append(f"As for peer_listen, {_WITHOUT_TLS['peer_listen']}")
    if anonymous:
        risks.append(
            "Clients without credentials can read, write and delete every topic;"
            " set auth_mode=required"
        )
    ports = ", ".join(f"{endpoint} ({setting})" for setting, endpoint in plaintext or anonymous)
    return ". ".join([f"these ports are unprotected: {ports}", *risks]) if risks else ""


def _plaintext_ports(config: NodeConfig) -> list[tuple[str, str]]:
    return [] if config.tls_mode == "required" else ports_beyond_loopback(config)


def _anonymous_ports(config: NodeConfig) -> list[tuple[str, str]]:
    if config.auth_mode == "required":
        return []
    ports = ports_beyond_loopback(config)
    return [(name, at) for name, at in ports if name not in _WITHOUT_LOGINS]


def _tls_remedy(config: NodeConfig) -> str:
    return "set tls_mode=required" if config.tls_cert_file else "see `quorumq tls init`"


def certificate_warnings(config: NodeConfig, material: TlsMaterial) -> Iterator[str]:
    """Yields a warning for each setting that does not fit the node's certificates."""
    if config.tls_ca_file and material.certificate is None:
        yield (
            f"tls_ca_file is ignored, because {config.tls_cert_file} is not a node certificate; set"
            " tls_node_cert_file to admit other nodes, or tls_client_ca_file to admit clients"
        )
    yield from host_warnings(config, material.hosts)


def host_warnings(config: NodeConfig, certified_hosts: Sequence[str]) -> Iterator[str]:
    """Yields a warning if the certificate is not valid for a host that clients are sent to."""
    settings = {_host(config.advertise): ["`advertise`"]}
    for one in config.protocol_listeners:
        names = settings.setdefault(_host(one.advertise), [])
        # Other protocols only show their address, but Kafka clients must connect to it.
        if not names or one.setting.startswith("kafka"):
            names.append(f"`{one.setting}_advertise`")
    settings.pop(ANY_HOST, None)
    for host, names in settings.items():
        if not is_among(host, certified_hosts):
            yield (
                f"{config.tls_cert_file} is not valid for {host}, the host in"
                f" {' and '.join(dict.fromkeys(names))}; clients will reject it unless they expect"
                f" one of its names: {', '.join(certified_hosts)}"
            )


def _host(endpoint: str) -> str:
    return host_of(endpoint).lower()
