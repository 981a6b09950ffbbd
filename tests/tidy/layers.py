"""Defines the allowed imports between packages. A change to these tables is a design decision."""

from tests.tidy.source import within

# The packages of node/, from the top. Each imports only itself and later ones.
LAYERS = (
    "node.cli",
    "node.server",
    "node.definitions",
    "node.protocols",
    "node.api",
    "node.messaging",
    "node.delivery",
    "node.log",
    "node.store",
    "node.base",
    "node.partition",
)


def _each(package: str, names: str) -> tuple[str, ...]:
    return tuple(f"{package}.{name}" for name in names.split())


# Users import or run these by name, so they stay at the top of node/. They rank with node.cli.
PUBLIC = _each("node", "__main__ console local_cluster local_node workers")

_TLS = _each("cluster", "peer_tls tls_stream")
# The part of cluster/ that node/ may use. It excludes Raft and the host.
_CLUSTER_API = (
    *_each("cluster", "api buffers errors features interfaces load loop_pass pages pump tasks"),
    *_each("cluster", "addresses withdrawal worker_address worker_names"),
    *_each("cluster.controller", "catalog codec commands model plan"),
)
_CONTROLLER_MACHINE = _each(
    "cluster.controller",
    "apply_groups apply_members apply_operations catalog commands losses model placement plan "
    "plan_operations table tables worker_placement",
)
_CATALOG_MACHINE = _each(
    "node.store.metadata",
    "catalog denied_sources former_queues holding_queues restore routing security "
    "objects.apply objects.commands objects.model objects.virtual_hosts "
    "copies events.model events.names events.tables kinds mirrors policies.scope renaming sweeps "
    "protection refusals remnant_deletions shared "
    "topics.apply topics.closing topics.commands topics.growth topics.model topics.tables",
)

# Deterministic code imports only what is listed here, and nothing of IMPURE.
PURE = {
    ("cluster.buffers",): (),
    ("cluster.raft",): ("cluster.buffers",),
    ("cluster.features",): (),
    ("cluster.pages",): (),
    _CONTROLLER_MACHINE: ("cluster.raft", "cluster.features", "cluster.pages"),
    _CATALOG_MACHINE: (*_CONTROLLER_MACHINE, "cluster.features", "cluster.pages"),
    ("node.partition",): ("cluster.features",),
    ("jepsen.checkers",): ("jepsen.history",),
}
IMPURE = (
    *("asyncio", "concurrent", "datetime", "logging", "multiprocessing", "os", "pathlib"),
    *("queue", "random", "secrets", "selectors", "signal", "socket", "subprocess", "tempfile"),
    *("threading", "time", "uuid"),
)

# These import less than their position would allow. The first match applies.
RESTRICTED = {
    # The connection layer knows no protocol, and adapters reach the broker only through its API.
    "node.protocols.connection": (
        *("node.api", "node.base", "cluster.loop_pass", "cluster.tasks"),
        *(*_TLS, "cluster.addresses", "cluster.withdrawal", "quorumq.v1"),
    ),
    "node.protocols": (
        *("node.api", "node.base", "node.v1", "cluster.buffers", "cluster.tasks"),
        *(*_TLS, "cluster.addresses", "cluster.withdrawal", "quorumq"),
    ),
    "node.store.storage": (
        "node.base",
        "node.v1",
        *_each("cluster", "interfaces pages space tasks"),
    ),
    "node.store.replica": (
        *_each(
            "node",
            "store.storage store.tiering base.background base.counters base.records base.work "
            "base.accounts partition v1",
        ),
        *("quorumq.v1", *_CLUSTER_API),
    ),
    "cluster": (),
    "quorumq": (),
    "bench": ("quorumq", "jepsen.log_scan"),
    "jepsen": ("quorumq",),
}

EXCEPTIONS = {
    # It computes the same checksum as the standard library.
    ("cluster.raft.messages",): ("zlib_ng",),
    # These tables store their rows as protobuf messages.
    _each(
        "node.partition", "coordinator group_rows mirrors mqtt_session redis_groups redis_streams"
    ): ("node.v1", "quorumq.v1"),
    # The command of a stream's failures carries a protobuf message.
    _each("node.partition", "stream_failures stream_skips"): ("node.v1",),
    _each("node.partition", "coordinator state"): ("google.protobuf",),
    # The attributes of a queue are part of its stored definition.
    _each("node.store.metadata", "holding_queues routing.filter_index"): (
        *("node.v1", "google.protobuf"),
    ),
    _each("node.store.metadata", "former_queues"): ("node.v1", "quorumq.v1", "google.protobuf"),
    # The catalog enforces the queue limit of a virtual host.
    ("node.store.metadata.objects.virtual_hosts",): ("node.v1", "google.protobuf"),
    # What a mirror may do to a policy or a group depends on its stored value.
    _each("node.store.metadata", "mirrors.definitions policies.scope"): (
        *("node.v1", "quorumq.v1", "google.protobuf"),
    ),
    # The catalog evaluates the selection of a mirror, which is part of its configuration.
    ("node.store.metadata.mirrors.selection",): (
        *_each("node.store.metadata", "policies.patterns topics.names"),
        "quorumq.v1",
    ),
    # The catalog refuses to delete what a stored setting or a policy protects.
    ("node.store.metadata.protection",): (
        *_each("node.store.metadata", "policies.matching policies.subjects"),
        *("quorumq.v1", "google.protobuf"),
    ),
    # An event names a resource as its clients do.
    ("node.store.metadata.events.names",): ("node.store.metadata.topics.names",),
    # The connections between nodes are set up and used here.
    ("node.server", "node.base.rpc", "node.base.tls"): (
        *_each("cluster", "identity multiplexer old_peers peer_server transport"),
        *_TLS,
    ),
    # The supervisor clears the reservations of a worker without importing a whole cluster.
    ("node.server",): ("cluster.space",),
    # A salvage marks the replicas that it has rebuilt.
    ("node.store.salvage.replicas",): ("cluster.salvaged",),
    # A salvage gives the groups that it finds a place in the catalog.
    ("node.store.salvage.catalog",): ("cluster.controller.apply_groups",),
    # The HTTP port serves the console's files.
    ("node.protocols.http",): ("node.console",),
}

# The third-party libraries of each package, apart from protobuf.
LIBRARIES = {
    "cluster": "grpc google_crc32c",
    **dict.fromkeys(
        ("cluster.admission", "node.api", "node.delivery", "node.log", "node.protocols"),
        "cachetools",
    ),
    "node.cli": "click rich uvloop",
    **dict.fromkeys(_each("node.definitions.parse", "document limits"), "yaml"),
    "node.store.objects": "boto3 botocore urllib3",
    "node.server": "grpc grpc_health prometheus_client structlog uvloop",
    "node.protocols.websocket": "wsproto",
    "node.store.metadata.policies.patterns": "pcre2",
    "node.protocols.grpc": "grpc grpc_reflection",
    "node.protocols.http": "aiohttp",
    "node.protocols.kafka": "aiokafka google_crc32c kafka zstandard",
    "node.protocols.sources": "aiohttp aiokafka boto3 botocore kafka redis",
    "node.protocols.sqs": "aiohttp orjson",
    "node.messaging.mirrors.pull_stream": "grpc",
    "node.api.auth.oidc": "jwt",
    **dict.fromkeys(
        _each("node.api.auth", "issuer_requests providers.http providers.http_client"),
        "aiohttp yarl",
    ),
    "node.api.auth.providers.ldap": "sansldap",
    "node.api.auth.providers.ldap_account": "sansldap",
    "node.api.auth.providers.ldap_binds": "sansldap",
    "node.api.auth.providers.ldap_connection": "sansldap",
    "node.api.auth.providers.ldap_memberships": "sansldap",
    "node.messaging.schedules.cron": "cronsim",
    "node.store.salvage": "cramjam google_crc32c xxhash",
    **dict.fromkeys(
        _each("node.store.storage", "engine engine_compaction engine_options"), "rocksdict"
    ),
    "node.store.storage.value_cipher": "cramjam",
    "node.store.storage.wal_format": "google_crc32c",
    "node.store.tiering.segment": "cryptography",
    "node.base.deny_statements": "orjson",
    "node.base.encryption": "cryptography",
    "node.api.auth.providers.sealed_passwords": "cryptography",
    "node.cli.backup.encryption": "cryptography",
    **dict.fromkeys(
        _each("node.base.filters", "json_body sns_fields sns_operators sns_policy"), "orjson"
    ),
    "node.base.records": "aiokafka cramjam zstandard",
    "node.base.rpc": "grpc google.rpc",
    "node.base.tls": "cryptography",
    "node.local_node": "grpc grpc_health",
    "quorumq.testing.fixtures": "pytest",
    "node.workers": "uvloop",
    "quorumq": "grpc google.rpc grpc_status h2 opentelemetry pydantic pydantic_core zstandard",
    "bench": "grpc aiohttp click clients.conformance rich uvloop",
    "bench.compare": "confluent_kafka pika rocksdict",
    "bench.compare.patterns": "boto3 botocore paho",
    "bench.counts": "aio_pika",
    "bench.object_store": "boto3 botocore",
    "bench.scenarios.fan_out": "pika",
    "bench.slow_clients": "aiokafka pamqp",
    "bench.worst_input": "cramjam google_crc32c kafka zstandard",
    "jepsen": "grpc boto3 botocore click confluent_kafka pika redis rich uvloop",
    "jepsen.clients.stock_links": "aiohttp paho stomp",
    "jepsen.workloads.bystanders": "aiohttp",
}


def is_pure(module: str) -> bool:
    return any(within(module, modules) for modules in PURE)


def allowed_imports(module: str) -> tuple[str, ...] | None:
    """Returns what a module may import besides the standard library; None if no rule covers it."""
    allowed = [name for key, names in EXCEPTIONS.items() if within(module, key) for name in names]
    for modules, names in PURE.items():
        if within(module, modules):
            return (*allowed, *modules, *names)
    allowed.append("google.protobuf")
    for package, libraries in LIBRARIES.items():
        if within(module, (package,)):
            allowed += libraries.split()
    for package, names in RESTRICTED.items():
        if within(module, (package,)):
            return (*allowed, package, *names)
    allowed += ("node.v1", "quorumq", *_CLUSTER_API)
    if module == "node" or within(module, (LAYERS[0], *PUBLIC)):
        return (*allowed, *LAYERS, *PUBLIC)
    for rank, layer in enumerate(LAYERS):
        if within(module, (layer,)):
            return (*allowed, *LAYERS[rank:])
    return None
