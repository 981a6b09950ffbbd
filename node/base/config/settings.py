"""Declares every setting of a node, with its parser, default and description.

The flag (`--data-dir`), the variable (`QUORUMQ_DATA_DIR`) and the key in the file (`data_dir`)
follow from the field's name. docs/reference/configuration.md is generated from these fields.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import Field, dataclass, field, fields
from pathlib import Path
from typing import Any, NamedTuple

from node.base.config import values

ENVIRONMENT_PREFIX = "QUORUMQ_"
AUTO_WORKERS = 0  # `sized_settings` replaces it, once the memory is known.
AUTH_MODES = ("disabled", "permissive", "required")
TLS_MODES = ("allowed", "preferred", "required")
ACTIVEMQ_LISTENERS = ("openwire", "stomp", "stomp_websocket")
MQTT_LISTENERS = ("mqtt", "mqtt_websocket")
# The protocols of other brokers. Each has the settings NAME_listen and NAME_advertise.
PROTOCOLS = ("sqs", "kafka", "amqp", "redis", *ACTIVEMQ_LISTENERS, *MQTT_LISTENERS)
CLIENT_LISTENERS = ("grpc", "http", *PROTOCOLS)
PROXY_HEADERS = ("x-forwarded-for", "forwarded")
LOG_FORMATS = ("json", "console")
LOG_LEVELS = ("debug", "info", "warning", "error")
WILDCARD_HOSTS = ("0.0.0.0", "[::]", "::", "*", "")
# As the host of an advertised address, this stands for whichever one a client has connected to.
ANY_HOST = "*"
EVERY_NODE = "true"  # in `leads_last`
NODE_ID_MAX = (1 << 31) - 1
WORKERS_MAX = 32
NO_PATH = Path()
_REPLACES_IDLE = "replaces the longest idle one"
_REPLACES_ANONYMOUS = "replaces the oldest that has not logged in, or is refused"


class ConfigError(Exception):
    """Reports an invalid configuration in one line. `setting` is the field's name."""

    def __init__(self, setting: str, problem: str, source: str = "") -> None:
        where = f" ({source})" if source else ""
        super().__init__(f"{setting}: {problem}{where}")
        self.setting = setting


class ProtocolListener(NamedTuple):
    """An enabled port for the clients of another broker."""

    name: str  # the protocol, or `kafka:NAME` for an extra Kafka listener
    setting: str  # the name of its settings, without `_listen` or `_advertise`
    listen: str
    advertise: str


def _setting(default: Any, parse: Callable[[object], Any], meaning: str, *, shown: str = "") -> Any:
    """Declares a setting. `shown` describes the default if its value would not."""
    metadata = {"parse": parse, "meaning": meaning, "shown": shown}
    if default == {}:
        return field(default_factory=dict, metadata=metadata)
    return field(default=default, metadata=metadata)


def _text(default: str, meaning: str, *, shown: str = "") -> Any:
    return _setting(default, values.parse_text, meaning, shown=shown)


def _endpoint(default: str, meaning: str, *, shown: str = "") -> Any:
    return _setting(default, values.parse_endpoint, meaning, shown=shown)


def _listen(meaning: str) -> Any:
    return _endpoint("", meaning, shown="disabled")


def _advertise(listener: str, meaning: str) -> Any:
    shown = f"`{listener}_listen`, with the host of `advertise` in place of a wildcard"
    return _endpoint("", meaning, shown=shown)


def _listed_address(listener: str, clients: str) -> Any:
    meaning = f"Address that {clients} clients use to reach this node, as shown in node listings."
    return _advertise(listener, meaning)


def _connections(protocol: str, at_limit: str, default: int = 4_096) -> Any:
    return _number(default, f"Maximum {protocol} connections. At the limit, a new one {at_limit}.")


def _origins(listener: str) -> Any:
    meaning = (
        f"Origins of the web pages that may connect to `{listener}_listen`, such as"
        " `https://app.example.com,https://*.example.net`. `*` allows all pages and needs"
        " `auth_mode=required`. Programs other than browsers need no entry."
    )
    return _list(values.parse_origin_patterns, meaning)


def _bytes(default: int, meaning: str, *, least: int = 0) -> Any:
    return _setting(default, values.parse_bytes(least), meaning)


def _budget(default: int, meaning: str, *, least: int = 0) -> Any:
    """Declares a size whose default shrinks with `memory_limit`."""
    shown = f"`{values.show(default, 'bytes')}`, scaled by `memory_limit`"
    declared = _setting(default, values.parse_bytes(least), meaning, shown=shown)
    return field(default=default, metadata={**declared.metadata, "sized_min": least})


def _number(default: int, meaning: str, *, least: int = 1) -> Any:
    return _setting(default, values.parse_number(least), meaning)


def _duration(default_ms: int, meaning: str, *, least: int = 1) -> Any:
    return _setting(default_ms, values.parse_duration_ms(least), meaning)


def _list(parse: Callable[[object], Any], meaning: str, *, shown: str = "none") -> Any:
    return _setting((), parse, meaning, shown=shown)


def _switch(default: bool, meaning: str) -> Any:
    return _setting(default, _parse_switch, meaning)


def _keyword(default: str, meaning: str, *, shown: str = "") -> Any:
    return _setting(default, _parse_keyword, meaning, shown=shown)


def _file(meaning: str, *, shown: str = "none") -> Any:
    return _setting(None, values.parse_path, meaning, shown=shown)


def _parse_keyword(value: object) -> str:
    return values.parse_text(value).strip().lower()


def _parse_log_level(value: object) -> str:
    level = _parse_keyword(value)
    return "warning" if level == "warn" else level


def _parse_switch(value: object) -> bool:
    word = str(value).strip().lower()  # TOML reads `true` as a boolean.
    if word not in ("true", "false", "1", "0"):
        raise values.ValueRefused(f"{value!r} is neither true nor false")
    return word in ("true", "1")


def _parse_workers(value: object) -> int:
    word = str(value).strip().lower()
    if word == "auto":
        return AUTO_WORKERS
    if not re.fullmatch(r"[0-9]{1,2}", word) or not 1 <= int(word) <= WORKERS_MAX:
        raise values.ValueRefused(f"{value!r} is neither auto nor a number from 1 to {WORKERS_MAX}")
    return int(word)


def _parse_leads_last(value: object) -> tuple[str, ...]:
    """Returns the nodes as `node:ID` and `zone:NAME`, or as EVERY_NODE."""
    with suppress(values.ValueRefused):
        return (EVERY_NODE,) if _parse_switch(value) else ()
    names = values.parse_names(str(value) if isinstance(value, int) else value)
    for name in names:
        if not re.fullmatch(r"node:[1-9][0-9]*|zone:\S.*", name):
            raise values.ValueRefused(f"{name!r} is not true, false, node:ID or zone:NAME")
    return names


def _parse_account(value: object) -> str:
    account = str(value).strip()  # TOML reads an unquoted id as a number.
    if not re.fullmatch(r"[0-9]{12}", account):
        raise values.ValueRefused(f"{value!r} is not an account id of 12 digits")
    return account


def _parse_region(value: object) -> str:
    region = _parse_keyword(value)
    if not re.fullmatch(r"[a-z0-9-]{1,63}", region):
        raise values.ValueRefused(f"{value!r} is not a region such as us-east-1")
    return region


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Holds unchecked values. Endpoints are `host:port`, and `peers` includes this node."""

    # --- identity
    node_id: int = _setting(
        0,
        values.parse_number(1),
        "Unique node id, from 1 to 2147483647.",
        shown="required",
    )
    data_dir: Path = _setting(  # noqa: RUF009
        NO_PATH, values.parse_path, "Directory for the node's data.", shown="required"
    )
    zone: str = _text(
        "", "Failure domain, such as a rack. Replicas are spread across zones.", shown="none"
    )
    leads_last: tuple[str, ...] = _list(
        _parse_leads_last,
        "`true` makes this node lead a partition only if no other node can, for example because it"
        " is far away. If all nodes share their settings, list the nodes or zones instead, such as"
        " `node:3,zone:west`.",
        shown="`false`",
    )
    workers: int = _setting(
        1,
        _parse_workers,
        "Number of worker processes, from 1 to 32, or `auto` for one per available CPU, as long as"
        " each gets 256 MiB. They share `memory_limit`. Other memory and connection limits apply"
        " to each worker.",
    )
    # This is no setting. In the result of `for_worker`, `node_id` is the worker's member id.
    worker: int = 0

    # --- network
    listen: str = _endpoint("127.0.0.1:9400", "Listen address for client connections.")
    advertise: str = _endpoint(
        "",
        "Address that clients use to reach this node. If all nodes are on one machine, the host `*`"
        " means the one to which each client has connected.",
        shown="`listen`, if it names a host",
    )
    worker_listen: str = _listen(
        "First of a range of additional client ports, one per worker. Client libraries then send"
        " directly to the worker that leads a partition."
    )
    worker_advertise: str = _advertise(
        "worker", "Address that clients use to reach the first port of `worker_listen`."
    )
    peer_listen: str = _endpoint(
        "127.0.0.1:9500", "Listen address for connections from other nodes."
    )
    peer_advertise: str = _endpoint(
        "",
        "Address that other nodes use to reach this node.",
        shown="its entry in `peers`, else `peer_listen`, if it names a host",
    )
    peers: Mapping[int, str] = _setting(
        {},
        values.parse_peers,
        "Peer addresses of the initial members, including this node: `1=a:9500,2=b:9500,3=c:9500`.",
        shown="this node alone",
    )
    cluster_label: str = _text(
        "",
        "Nodes communicate only with nodes that have the same label. It keeps a cluster that was"
        " started from copied data directories apart from the original.",
        shown="none",
    )
    metrics_listen: str = _listen(
        "Listen address for `/metrics`, `/healthz` and `/readyz`. With `auth_mode=required`,"
        " `/metrics` needs a login unless this is a loopback address."
    )

    # --- HTTP API and console
    http_listen: str = _listen("Listen address for the HTTP API and the console.")
    http_allowed_hosts: tuple[str, ...] = _list(
        values.parse_host_patterns,
        "Host names under which the HTTP port may be reached, besides IP addresses, `localhost`,"
        " the names in the node's certificates and the hosts in `advertise` and `http_listen`:"
        " `mq.example.com,*.example.net`. `*` allows all names and needs `auth_mode=required`.",
    )
    http_connections_max: int = _connections("HTTP", _REPLACES_IDLE, 1_024)
    http_idle_ms: int = _duration(
        75_000,
        "Time after which an HTTP connection is closed if it is unused, or if its client has"
        " stalled within a request or not finished reading a response.",
        least=100,
    )
    http_session_ms: int = _duration(
        43_200_000, "Time after which a login to the console ends.", least=1_000
    )

    # --- Amazon SQS API
    sqs_listen: str = _listen("Listen address for the Amazon SQS API.")
    sqs_advertise: str = _listed_address("sqs", "SQS")
    sqs_account: str = _setting(
        "123456789012",
        _parse_account,
        "AWS account id in queue URLs and ARNs: 12 digits. Must be equal on all nodes.",
    )
    sqs_region: str = _setting(
        "us-east-1",
        _parse_region,
        "AWS region in queue ARNs. Clients may sign for any region. Must be equal on all nodes.",
    )
    sqs_connections_max: int = _connections("SQS", _REPLACES_IDLE)
    sqs_idle_ms: int = _duration(
        75_000,
        "Time after which an SQS connection is closed if it is unused, or if its client has"
        " stalled within a request or not finished reading a response.",
        least=100,
    )

    # --- Kafka protocol
    kafka_listen: str = _listen("Listen address for Kafka clients. Set it on all nodes.")
    kafka_advertise: str = _advertise(
        "kafka",
        "Address that Kafka clients are told to use for this node. They must be able to reach it.",
    )
    kafka_extra_listen: Mapping[str, str] = _setting(
        {},
        values.parse_named_endpoints,
        "Further Kafka listeners for clients in other networks, such as `external=0.0.0.0:19092`."
        " Use the same names on all nodes.",
        shown="none",
    )
    kafka_extra_advertise: Mapping[str, str] = _setting(
        {},
        values.parse_named_endpoints,
        "Address that the clients of each further listener are told to use for this node, such as"
        " `external=mq-1.example:19092`.",
        shown="`kafka_extra_listen`, with the host of `advertise` in place of a wildcard",
    )
    kafka_connections_max: int = _connections("Kafka", _REPLACES_IDLE)
    kafka_idle_ms: int = _duration(
        600_000,
        "Time after which a Kafka connection is closed if it has no request in progress.",
        least=100,
    )
    kafka_auto_create_topics: bool = _switch(
        True,
        "Create a missing topic when a Kafka client that has the right to create it asks for it.",
    )
    kafka_default_partitions: int = _number(
        1, "Partitions of a topic that a Kafka client creates without giving their number."
    )

    # --- AMQP
    amqp_listen: str = _listen("Listen address for AMQP 0-9-1 and 1.0 clients.")
    amqp_advertise: str = _listed_address("amqp", "AMQP")
    amqp_connections_max: int = _connections("AMQP", _REPLACES_ANONYMOUS)
    amqp_virtual_hosts: tuple[str, ...] = _list(
        values.parse_names,
        "Virtual hosts that clients may open, such as `/,shop`. STOMP and MQTT can always use `/`.",
        shown="any, until one is defined",
    )
    amqp_product_name: str = _text(
        "quorumq",
        "Product name that AMQP clients are told. RabbitMQ's AMQP 1.0 client for Python requires"
        " `RabbitMQ`.",
    )

    # --- Redis Streams
    redis_listen: str = _listen("Listen address for Redis Streams clients.")
    redis_advertise: str = _listed_address("redis", "Redis")
    redis_connections_max: int = _connections("Redis", _REPLACES_ANONYMOUS)
    redis_databases: tuple[str, ...] = _list(
        values.parse_names,
        "Namespaces of the Redis databases from 0 on, such as `default,shop`. Any later database N"
        " is the namespace `dbN`. Use the same value on all nodes.",
        shown="`default`",
    )

    # --- ActiveMQ clients
    openwire_listen: str = _listen(
        "Listen address for OpenWire, the protocol of ActiveMQ's JMS client."
    )
    openwire_advertise: str = _listed_address("openwire", "OpenWire")
    openwire_connections_max: int = _connections("OpenWire", _REPLACES_ANONYMOUS)
    stomp_listen: str = _listen("Listen address for STOMP over TCP.")
    stomp_advertise: str = _listed_address("stomp", "STOMP")
    stomp_connections_max: int = _connections("STOMP", _REPLACES_ANONYMOUS)
    stomp_websocket_listen: str = _listen("Listen address for STOMP over WebSocket.")
    stomp_websocket_advertise: str = _listed_address("stomp_websocket", "WebSocket")
    stomp_websocket_connections_max: int = _connections("WebSocket", _REPLACES_ANONYMOUS)
    stomp_websocket_origins: tuple[str, ...] = _origins("stomp_websocket")

    # --- MQTT
    mqtt_listen: str = _listen("Listen address for MQTT over TCP.")
    mqtt_advertise: str = _listed_address("mqtt", "MQTT")
    mqtt_connections_max: int = _connections("MQTT", _REPLACES_ANONYMOUS, 16_384)
    mqtt_keep_alive_ms_max: int = _duration(
        0,
        "Longest keep-alive interval of an MQTT 5.0 client. A client that asks for a longer one, or"
        " for none, is told to use this one. 0 means no limit.",
        least=0,
    )
    mqtt_packet_bytes_max: int = _bytes(
        16 << 20,
        "Largest packet from an MQTT client, up to 16 MiB, which is the limit of a record. A"
        " mapped topic that sets `record_bytes_max` still refuses messages above that.",
        least=1_024,
    )
    mqtt_subscriptions_max: int = _number(
        50_000, "Maximum subscriptions of one MQTT session, and wildcards of a persistent one."
    )
    mqtt_subscription_bytes_max: int = _bytes(
        128 << 20,
        "Memory for the MQTT subscriptions of one user on this node. All users together have 1.5"
        " times as much. A subscription counts 1,000 bytes plus its filter, and 600 per level if it"
        " has wildcards. At the limit, new subscriptions are refused, and so is a CONNECT that"
        " would resume them.",
        least=1,
    )
    mqtt_websocket_listen: str = _listen("Listen address for MQTT over WebSocket.")
    mqtt_websocket_advertise: str = _listed_address("mqtt_websocket", "MQTT's WebSocket")
    mqtt_websocket_connections_max: int = _connections("MQTT WebSocket", _REPLACES_ANONYMOUS)
    mqtt_websocket_origins: tuple[str, ...] = _origins("mqtt_websocket")

    # --- proxies
    proxy_protocol_networks: tuple[str, ...] = _list(
        values.parse_networks,
        "Networks whose connections must begin with a PROXY protocol header, version 1 or 2, such"
        " as `10.0.1.0/24,10.0.2.7`. Other clients connect directly.",
    )
    proxy_protocol_listeners: tuple[str, ...] = _setting(
        CLIENT_LISTENERS,
        values.parse_names,
        "Ports to which `proxy_protocol_networks` applies: `grpc`, `http`, `sqs`, `kafka`, `amqp`,"
        " `redis`, `openwire`, `stomp`, `stomp_websocket`, `mqtt`, `mqtt_websocket`. `kafka:NAME`"
        " selects only one listener of `kafka_extra_listen`.",
        shown="all",
    )
    proxy_protocol_optional: bool = _switch(
        False,
        "Also accept connections without a header from `proxy_protocol_networks`.",
    )
    trusted_proxies: tuple[str, ...] = _list(
        values.parse_networks,
        "Networks of HTTP proxies whose `trusted_proxy_header` names the client of an HTTP, SQS or"
        " gRPC request.",
    )
    trusted_proxy_header: str = _keyword(
        "x-forwarded-for",
        "Header that `trusted_proxies` append to: `x-forwarded-for` or `forwarded`.",
    )

    # --- TLS
    tls_cert_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the certificate that clients see, followed by any intermediate CAs. Enables"
        " TLS on all ports.",
        shown="disabled",
    )
    tls_key_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the certificate's unencrypted private key."
    )
    tls_node_cert_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the certificate that identifies this node to its peers.",
        shown="`tls_cert_file`",
    )
    tls_node_key_file: Path | None = _file(  # noqa: RUF009
        "PEM file with that certificate's unencrypted private key.", shown="`tls_key_file`"
    )
    tls_ca_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the CAs that sign node certificates. A single node needs none."
    )
    tls_client_ca_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the CAs that sign client certificates.", shown="`tls_ca_file`"
    )
    tls_mode: str = _keyword(
        "",
        "`required` accepts only TLS. `preferred` also accepts plaintext. `allowed` accepts both,"
        " and connects to other nodes in plaintext.",
        shown="`required`, if `tls_cert_file` is set",
    )

    # --- encryption at rest
    encryption_key_file: Path | None = _file(  # noqa: RUF009
        "File with the keys that encrypt the node's data, one per line, with the current key first."
        " Changes apply without a restart.",
        shown="disabled",
    )
    encryption_key_command: str = _text(
        "",
        "Shell command that prints the keys, in place of `encryption_key_file`. It runs at the"
        " start and then every minute.",
        shown="none",
    )

    # --- authentication
    auth_mode: str = _keyword(
        "disabled",
        "`required` rejects callers without credentials. `permissive` verifies credentials and"
        " applies ACLs, but gives callers without credentials full access. `disabled` ignores"
        " credentials.",
        shown="`disabled` if all ports are on loopback; otherwise it must be set",
    )
    auth_allow_plaintext_peers: bool = _switch(
        False,
        "With `auth_mode=required`, let `peer_listen` accept plaintext beyond loopback. Anyone who"
        " can reach that port can then join as a node and read all data.",
    )
    auth_root_token_file: Path | None = _file(  # noqa: RUF009
        "File with a token of at least 32 characters that authenticates as `root`, which has all"
        " rights. Changes apply without a restart."
    )
    auth_hide_names: bool = _switch(
        False,
        "Keep reply addresses and JMS advisories from revealing the names of other users. Some"
        " clients then need further rights.",
    )
    audit_file: Path | None = _file(  # noqa: RUF009
        "File to which the audit log is appended.", shown="the node's log"
    )
    oidc_issuer: str = _text("", "Required `iss` claim of OIDC tokens.", shown="disabled")
    oidc_audience: str = _text("", "Required `aud` claim of OIDC tokens.", shown="none")
    oidc_jwks_url: str = _text(
        "",
        "URL of the issuer's signing keys: `https://`, `file://`, or `http://` on loopback.",
        shown="found by OIDC discovery",
    )
    oidc_ca_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the CAs that sign the issuer's certificate.", shown="the system's CAs"
    )
    oidc_credentials_file: Path | None = _file(  # noqa: RUF009
        "File with a bearer token or `user:password` for fetching the issuer's keys. Changes apply"
        " without a restart."
    )
    oidc_subject_claim: str = _text("sub", "Claim that names the principal `oidc:<value>`.")
    oidc_groups_claim: str = _text("groups", "Claim that lists the groups `group:<value>`.")
    oidc_client_id: str = _text(
        "", "Client id of the console at the issuer. It enables single sign-on.", shown="disabled"
    )
    oidc_client_secret_file: Path | None = _file(  # noqa: RUF009
        "File with the secret of `oidc_client_id`. Changes apply without a restart.",
        shown="a public client",
    )
    oidc_scopes: str = _text(
        "openid profile email", "Scopes that single sign-on requests, separated by spaces."
    )
    oidc_authorization_parameters: str = _text(
        "",
        "Further parameters for the issuer's sign-in page, such as `audience=mq&prompt=login`.",
        shown="none",
    )
    oidc_hide_password_form: bool = _switch(
        False, "Offer only single sign-on on the console's sign-in page."
    )

    # --- LDAP and HTTP login
    ldap_servers: tuple[str, ...] = _list(
        values.parse_names,
        "URLs of equivalent LDAP servers, `ldaps://` or `ldap://`. Needs the extra `ldap`.",
        shown="disabled",
    )
    ldap_starttls: bool = _switch(False, "Require StartTLS on `ldap://` connections.")
    ldap_ca_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the CAs that sign the LDAP servers' certificates.", shown="the system's CAs"
    )
    ldap_bind_dn: str = _text("", "DN of the service account that searches.", shown="none")
    ldap_bind_password_file: Path | None = _file(  # noqa: RUF009
        "File with the service account's password. Changes apply without a restart."
    )
    ldap_user_dn: str = _text(
        "",
        "Pattern for the DN of an account, such as `uid=${username},ou=people,dc=example,dc=org`."
        " It replaces the search in `ldap_user_base`.",
        shown="none",
    )
    ldap_user_base: str = _text("", "DN below which accounts are searched.", shown="none")
    ldap_user_attribute: str = _text(
        "uid", "Attribute that holds the login name, for the search in `ldap_user_base`."
    )
    ldap_user_filter: str = _text(
        "(objectClass=*)", "Filter that an account's entry must match to log in."
    )
    ldap_group_base: str = _text("", "DN below which groups are searched.", shown="no groups")
    ldap_group_member_attribute: str = _text(
        "member", "Attribute of a group that holds the DNs of its accounts and nested groups."
    )
    auth_http_user_path: str = _text(
        "",
        "URL of a service that checks passwords, as for RabbitMQ's `auth_http.user_path`.",
        shown="disabled",
    )
    auth_http_method: str = _keyword("post", "Method of that request: `post` or `get`.")
    auth_http_ca_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the CAs that sign that service's certificate.", shown="the system's CAs"
    )
    auth_http_credentials_file: Path | None = _file(  # noqa: RUF009
        "File with `user:password`, if that service requires Basic authentication of the node."
        " Changes apply without a restart."
    )
    auth_provider_timeout_ms: int = _duration(
        5_000, "Time limit for checking one login at the LDAP servers or the HTTP service."
    )
    auth_recheck_ms: int = _duration(
        300_000,
        "Interval at which the LDAP and HTTP logins that are in use are checked again. With 0,"
        " open connections keep their access.",
        least=0,
    )
    auth_allow_plaintext_providers: bool = _switch(
        False, "Send passwords without TLS to LDAP servers or an HTTP service beyond loopback."
    )

    # --- logs
    log_format: str = _keyword("json", "Log format: `json` or `console`.")
    log_level: str = _setting(
        "info", _parse_log_level, "Minimum log level: `debug`, `info`, `warning` or `error`."
    )

    # --- time
    tick_ms: int = _duration(50, "Raft tick interval, the unit of the `*_ticks` settings.", least=5)
    election_ticks: int = _number(
        10,
        "Election timeout. The actual timeout is random, between this value and twice this value.",
        least=4,
    )
    heartbeat_ticks: int = _number(2, "Interval between leader heartbeats.")
    quiesce_ticks: int = _number(
        4, "Idle time after which a partition suspends its Raft timers. 0 disables this.", least=0
    )
    dead_after_ms: int = _duration(
        30_000,
        "Time without contact after which a node can be removed, or replaced by an empty node"
        " with the same id. Must be equal on all nodes.",
        least=1_000,
    )
    founding_wait_ms: int = _duration(
        600,
        "Time that an empty node with no other `peers` waits for members of its former cluster"
        " before it founds a new one.",
        least=0,
    )
    clock_skew_ms_max: int = _duration(
        500,
        "Maximum deviation from the cluster's median time at which a leader still uses its own"
        " clock.",
    )
    clock_jump_grace_ms: int = _duration(
        600_000,
        "How long retention and expiry ignore the time skipped by a forward jump of the clocks, or"
        " by a downtime longer than this.",
        least=0,
    )
    grace_ms: int = _duration(
        10_000,
        "Time allowed at shutdown to transfer leadership and finish requests.",
    )
    ready_delay_ms: int = _duration(
        0,
        "Time for which a node that has recovered and joined its cluster still reports that it is"
        " not ready, so that its replicas can catch up. It serves requests meanwhile.",
        least=0,
    )
    shutdown_delay_ms: int = _duration(
        0,
        "Time for which a node that is told to stop reports that it is not ready but still serves,"
        " so that load balancers can withdraw it. `grace_ms` begins afterwards.",
        least=0,
    )
    retention_interval_ms: int = _duration(5_000, "Interval between retention checks.", least=10)
    flush_slow_ms: int = _duration(
        50,
        "Usual flush time from which a node transfers leadership to other nodes, if theirs is much"
        " shorter.",
    )

    # --- disk
    disk_free_bytes_min: int = _bytes(
        512 << 20,
        "Free disk space below which the node rejects records and transfers leadership. Below"
        " half of this value, it also stops replicating as a follower.",
    )
    disk_ballast_bytes: int = _bytes(
        16 << 20, "Disk space reserved so that the node can start on a full disk."
    )
    checkpoint_entries_max: int = _number(
        10_000, "Maximum log entries applied between checkpoints of a partition."
    )
    checkpoint_bytes_max: int = _bytes(
        64 << 20, "Maximum bytes applied between checkpoints of a partition.", least=1
    )
    replay_entries_max: int = _number(
        25_000,
        "Limit on log entries to replay after a restart, across all partitions. Above it, the"
        " partitions with the most entries are checkpointed. Every 10 KiB counts as an additional"
        " entry.",
    )
    tail_bytes_max: int = _bytes(
        32 << 20,
        "Size of the recent log that each partition keeps after trimming, for lagging replicas.",
    )
    tail_budget_bytes: int = _budget(
        32 << 20,
        "Total memory for caching recent log entries for replicas and readers.",
        least=1 << 20,
    )
    write_buffer_bytes: int = _budget(16 << 20, "Size of the RocksDB write buffer.", least=1 << 20)
    block_cache_bytes: int = _budget(32 << 20, "Size of the RocksDB block cache.", least=1 << 20)
    instance_cache_bytes: int = _budget(
        64 << 20, "Memory for keeping recently used shared queues and streams loaded.", least=0
    )

    # --- mirrors
    mirror_secrets_dir: Path | None = _file(  # noqa: RUF009
        "Directory whose files `NAME.token`, `NAME.password` and `NAME.user` replace the login of"
        " the mirror NAME whenever they change."
    )

    # --- tiered storage
    remote_store: str = _text(
        "",
        "Store for the records that topics offload: `s3://bucket/prefix`, or the absolute path of a"
        " folder that all nodes share. Must name the same store on all nodes.",
        shown="disabled",
    )
    remote_store_endpoint: str = _text(
        "", "URL of the S3-compatible server of `remote_store`.", shown="`AWS_ENDPOINT_URL`, or AWS"
    )
    remote_store_ca_file: Path | None = _file(  # noqa: RUF009
        "PEM file with the CAs that sign the certificate of that server.",
        shown="`AWS_CA_BUNDLE`, or the usual CAs",
    )
    remote_grace_ms: int | None = _setting(
        None,
        values.parse_duration_ms(0),
        "Time for which objects stay in `remote_store` after their records or their topic are"
        " deleted. A copy of the data directories can be fully restored for this long.",
        shown="24 hours, but for a deleted topic at most the age of its oldest object",
    )
    remote_cache_bytes: int = _budget(
        64 << 20,
        "Memory for caching records that were read from `remote_store`, at least 16 MiB.",
        least=16 << 20,
    )

    # --- limits. Those of topics and of the catalog are topic settings or constants instead,
    # because all nodes must apply the same values.
    memory_limit: int = _setting(
        0,
        values.parse_bytes(0),
        "Memory of the node with all its workers, at least 128 MiB for each. Below 2 GiB per"
        " worker, the scaled defaults shrink in proportion. Near the limit, the node slows"
        " publishers and stops reading ahead. 0 means no limit.",
        shown="the cgroup's limit, or 80% of the machine's memory",
    )
    inflight_bytes_max: int = _budget(
        128 << 20,
        "Maximum unacknowledged produce bytes per node. At the limit, streams are paused and unary"
        " calls fail with THROTTLED.",
        least=32 << 20,
    )
    connection_inflight_bytes_max: int = _budget(
        32 << 20,
        "Maximum unacknowledged produce bytes per stream. At the limit, the stream is paused.",
        least=16 << 20,
    )
    connection_inflight_requests_max: int = _number(
        1_024,
        "Maximum unacknowledged produce requests per stream. At the limit, the stream is paused.",
    )
    uncommitted_bytes_max: int = _budget(
        32 << 20,
        "Maximum uncommitted bytes per partition. At the limit, streams are paused and unary calls"
        " fail with THROTTLED.",
        least=16 << 20,
    )
    connections_max: int = _number(
        0,
        "Maximum client connections. Excess connections are closed. 0 derives the limit from the"
        " open file limit.",
        least=0,
    )
    calls_max: int = _number(
        10_000, "Maximum concurrent calls and streams. Excess calls fail with THROTTLED."
    )
    read_streams_max: int = _number(
        2_000, "Maximum concurrent Read streams. Excess streams fail with THROTTLED."
    )
    read_inflight_bytes_max: int = _budget(
        64 << 20,
        "Maximum bytes in flight to readers. Further reads wait.",
        least=1 << 20,
    )
    read_ahead_bytes_max: int = _budget(
        128 << 20,
        "Memory for messages that were read before their consumers could take them, in all"
        " protocols. Further ones are read again when needed.",
    )
    catch_ups_max: int = _number(
        2, "Maximum concurrent checkpoint transfers to and from this node. Further transfers wait."
    )
    transfer_bytes_per_s: int = _bytes(
        0,
        "Default limit on the bytes per second of a node's catch-ups and uploads. 0 means no limit."
        " `quorumq cluster throttle` overrides it.",
    )

    @property
    def extra_kafka_listeners(self) -> list[ProtocolListener]:
        advertised = self.kafka_extra_advertise
        return [
            ProtocolListener(f"kafka:{name}", "kafka_extra", endpoint, advertised[name])
            for name, endpoint in self.kafka_extra_listen.items()
        ]

    @property
    def protocol_listeners(self) -> list[ProtocolListener]:
        enabled = [
            ProtocolListener(name, name, endpoint, getattr(self, f"{name}_advertise"))
            for name in PROTOCOLS
            if (endpoint := getattr(self, f"{name}_listen"))
        ]
        return enabled + self.extra_kafka_listeners

    @property
    def protocol_endpoints(self) -> dict[str, str]:
        """Returns the advertised address of each of `protocol_listeners`, by name."""
        return {listener.name: listener.advertise for listener in self.protocol_listeners}


SETTINGS: tuple[Field[Any], ...] = tuple(one for one in fields(Settings) if one.metadata)


def default_of(name: str) -> Any:
    """Returns a setting's default, for components that are built without a NodeConfig."""
    return next(setting.default for setting in SETTINGS if setting.name == name)


def names_any_host(endpoint: str) -> bool:
    """Returns whether an advertised address has ANY_HOST, so that no client can dial it."""
    return endpoint.startswith(f"{ANY_HOST}:")


def flag_of(name: str) -> str:
    return "--" + name.replace("_", "-")


def variable_of(name: str) -> str:
    return ENVIRONMENT_PREFIX + name.upper()


def shown_default(setting: Field[Any]) -> str:
    """Returns the default as the manual and `--help` show it."""
    return setting.metadata["shown"] or values.show(setting.default, setting.name)


def table() -> str:
    """Returns the Markdown table of docs/reference/configuration.md."""
    lines = ["| setting | default | meaning |", "|---|---|---|"]
    for setting in SETTINGS:
        default = setting.metadata["shown"] or f"`{shown_default(setting)}`"
        lines.append(f"| `{setting.name}` | {default} | {setting.metadata['meaning']} |")
    return "\n".join(lines) + "\n"
