"""Supplies the settings of a standalone node, which the image runs unless it is made a member.

It is the only node of its cluster, and serves every protocol on all interfaces.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any

from cluster.addresses import port_of, with_port
from node.base.config.near_misses import closest_setting
from node.base.config.settings import ANY_HOST, ConfigError, Settings

DEFAULT_USER = "QUORUMQ_DEFAULT_USER"
DEFAULT_PASSWORD = "QUORUMQ_DEFAULT_PASSWORD"
DEFINITIONS = "QUORUMQ_DEFINITIONS"
STANDARD_PORTS = {
    "kafka_listen": 9092,
    "amqp_listen": 5672,
    "redis_listen": 6379,
    "stomp_listen": 61613,
    "stomp_websocket_listen": 61614,
    "openwire_listen": 61616,
    "mqtt_listen": 1883,
    "mqtt_websocket_listen": 8083,
}
_OWN_PORTS = {"listen": 9400, "sqs_listen": 9460, "http_listen": 9480, "metrics_listen": 9600}
_CONTAINERS_KAFKA_PORT = 29092
_EVERY_ADDRESS = "[::]"  # It includes IPv4, and also works on a host without IPv6.
_MEMBER_SETTINGS = ("node_id", "peers", "peer_listen", "peer_advertise")


def is_member(given: Mapping[str, Any], environment: Mapping[str, str]) -> bool:
    """Returns whether the settings are meant for a member of a cluster.

    An empty or misspelled variable counts, so that the mistake is reported.
    """
    meant = (closest_setting(variable, value) for variable, value in environment.items())
    return any(name in _MEMBER_SETTINGS for name in (*given, *meant))


def names_default_user(environment: Mapping[str, str]) -> bool:
    """Returns whether any of the default user's variables is set."""
    variables = (
        f"{name}{end}" for name in (DEFAULT_USER, DEFAULT_PASSWORD) for end in ("", "_FILE")
    )
    return any(map(environment.get, variables))


def closed_ports(member: Settings) -> dict[str, str]:
    """Returns the settings with which a member would open all ports of a standalone node."""
    ports = {
        name: f"{_EVERY_ADDRESS}:{port}" for name, port in (_OWN_PORTS | STANDARD_PORTS).items()
    }
    ports["kafka_extra_listen"] = f"containers={_EVERY_ADDRESS}:{_CONTAINERS_KAFKA_PORT}"
    return {name: value for name, value in ports.items() if not getattr(member, name)}


def with_standalone_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Completes the given settings. Raises ConfigError."""
    if given.get("workers", 1) != 1:
        raise ConfigError("workers", "a standalone node has one worker; set node_id to have more")
    settings = {
        "node_id": 1,
        "founding_wait_ms": 0,  # No other node can have known this one.
        # Other containers use this container's name, which it cannot find out.
        "http_allowed_hosts": ("quorumq", socket.gethostname().lower()),
        **{
            name: f"{_EVERY_ADDRESS}:{port}" for name, port in (_OWN_PORTS | STANDARD_PORTS).items()
        },
        **given,
    }
    if settings["listen"]:
        settings.setdefault("advertise", f"{ANY_HOST}:{port_of(settings['listen'])}")
    if not settings["kafka_listen"]:
        return settings
    # A Kafka client does not say which address it has dialled, and behind a published port the
    # node cannot see that. The host and other containers therefore get a listener each.
    if "advertise" not in given:
        # With TLS, `*` stands for a name in the certificate, which may lack the loopback address.
        is_tls_only = given.get("tls_cert_file") and given.get("tls_mode", "") in ("", "required")
        host = ANY_HOST if is_tls_only else "127.0.0.1"
        settings.setdefault("kafka_advertise", f"{host}:{port_of(settings['kafka_listen'])}")
    if "kafka_extra_listen" not in given:
        listen = with_port(settings["kafka_listen"], _CONTAINERS_KAFKA_PORT)
        settings["kafka_extra_listen"] = {"containers": listen}
        advertised = {"containers": f"{ANY_HOST}:{_CONTAINERS_KAFKA_PORT}"}
        settings.setdefault("kafka_extra_advertise", advertised)
    return settings
