"""Which room may import which. A change of this table is a design decision."""

from dataclasses import dataclass

from tests.tidy.source import within

# What a PURE room must not touch though it is in the standard library.
IMPURE = (
    "asyncio",
    "concurrent",
    "datetime",
    "logging",
    "multiprocessing",
    "os",
    "pathlib",
    "queue",
    "random",
    "secrets",
    "selectors",
    "signal",
    "socket",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "uuid",
)

# The catalog in files by job, and the policy of placement.
CONTROLLER_PURE = tuple(
    f"cluster.controller.{name}"
    for name in (
        "apply_groups",
        "apply_members",
        "apply_operations",
        "catalog",
        "commands",
        "losses",
        "model",
        "placement",
        "plan",
        "plan_operations",
        "table",
        "tables",
        "worker_placement",
    )
)

# What node/ keeps in the catalog beside it.
TOPICS_PURE = tuple(
    f"node.store.metadata.{name}"
    for name in (
        *("catalog", "restore", "routing", "security"),
        *("topics.apply", "topics.commands", "topics.model", "topics.tables"),
        *("topics.growth", "topics.slot_map"),
        *("objects.apply", "objects.commands", "objects.model"),
    )
)

# The layers of node/ above the replicas, from the top. Each imports only itself and later ones.
LAYERS = (
    "node.api",
    "node.api.backup",
    "node.messaging.schedules",
    "node.api.auth",
    "node.messaging.transactions",
    "node.messaging.routing",
    "node.messaging.queues",
    "node.api.admin",
    "node.delivery.redis_groups",
    "node.delivery",
    "node.delivery.kafka_groups",
    "node.delivery.dead_letters",
    "node.delivery.stream",
    "node.delivery.push",
    "node.delivery.queue.session",
    "node.delivery.queue.leader",
    "node.delivery.queue.scheduling",
    "node.delivery.queue.targeting",
    "node.log.redis_streams",
    "node.log.partition_growth",
    "node.log.read",
    "node.log.produce",
    "node.store.metadata",
    "node.base.filters",
    "node.base.rpc",
)
# Modules that the subpackages of node/delivery share.
CONSUME_SHARED = (
    "node.delivery.consumer_stream",
    "node.delivery.passing_time",
    "node.delivery.queue.receipts",
    "node.delivery.selectors",
)

# All that node/ may know of cluster/: the doorway, the seams, the catalog's rows and commands.
DOORWAY = (
    "cluster.api",
    "cluster.features",
    "cluster.interfaces",
    "cluster.controller.catalog",
    "cluster.controller.commands",
    "cluster.controller.model",
    "cluster.controller.plan",
    "cluster.tasks",
)
# How nodes reach each other: put together in node/server/node.py, used by services for their streams.
CONNECTIONS = (
    "cluster.identity",
    "cluster.multiplexer",
    "cluster.peer_server",
    "cluster.transport",
    "cluster.worker_address",
    "cluster.worker_names",
)
# The TLS layer, which the client and HTTP ports share with the peer port.
TLS = ("cluster.peer_tls", "cluster.tls_stream")

PROTOBUF = ("google.protobuf",)
GRPC = ("grpc", "google.protobuf")
SERVING = (
    *GRPC,
    "google.rpc",
    "grpc_health",
    "grpc_reflection",
    "grpc_status",
    "prometheus_client",
    "structlog",
    "zstandard",
)


@dataclass(frozen=True)
class Room:
    """Files whose module is one of `modules` or inside one. The longest match decides."""

    name: str
    modules: tuple[str, ...]
    may_import: tuple[str, ...]
    third_party: tuple[str, ...] = ()
    pure: bool = False


def _layer(name: str) -> Room:
    below = (
        *LAYERS[LAYERS.index(name) :],
        *(CONSUME_SHARED if within(name, ("node.delivery",)) else ()),
        # The scheduler and its searches for selectors and groups use each other's types.
        *(("node.delivery.queue.scheduling",) if name == "node.delivery.queue.targeting" else ()),
        "node.base.records.origin",
        "node.base.records",
        "node.store.replica",
        "node.partition",
        "node.store.storage",
        "node.v1",
        "node.base.config",
        "node.base.counters",
    )
    # Only node/base/rpc knows gRPC, whose status codes also travel between nodes.
    libraries = SERVING if name == "node.base.rpc" else PROTOBUF
    return Room(name, (name,), (*below, *DOORWAY, *CONNECTIONS, "quorumq"), libraries)


def _protocol(name: str, *libraries: str, also: tuple[str, ...] = ()) -> Room:
    below = (
        *("node.protocols", "node.api", "node.api.auth", "node.base.rpc", "node.v1", "quorumq"),
        *("node.base.config", "node.base.counters", "cluster.tasks", *TLS, *also),
    )
    return Room(name, (f"node.protocols.{name}",), below, (*PROTOBUF, *libraries))


ROOMS = (
    # cluster/ agrees on bytes.
    Room("raft", ("cluster.raft",), ("cluster.raft",), pure=True),
    Room(
        "controller, pure",
        CONTROLLER_PURE,
        (*CONTROLLER_PURE, "cluster.raft", "cluster.features"),
        pure=True,
    ),
    Room("features", ("cluster.features",), (), pure=True),
    Room("cluster", ("cluster",), ("cluster",), (*GRPC, "google_crc32c")),
    # node/ gives the bytes meaning.
    Room(
        "partition",
        ("node.partition",),
        ("node.partition", "cluster.features"),
        pure=True,
    ),
    Room(
        "protobuf tables",
        ("node.partition.coordinator", "node.partition.redis_groups"),
        ("node.partition", "node.v1", "quorumq.v1"),
        PROTOBUF,
        pure=True,
    ),
    Room(
        "entries",
        ("node.partition.redis_streams",),
        ("node.partition", "node.v1", "cluster.features"),
        PROTOBUF,
        pure=True,
    ),
    Room(
        "topics, pure",
        TOPICS_PURE,
        (*TOPICS_PURE, *CONTROLLER_PURE, "cluster.features"),
        pure=True,
    ),
    Room(
        "codec",
        ("node.store.replica.codec",),
        ("node.partition", "node.v1", "cluster.features"),
        PROTOBUF,
    ),
    Room(
        "records",
        ("node.base.records",),
        ("node.base.records", "node.partition", "node.v1", "quorumq.v1"),
        (*PROTOBUF, "zstandard"),
    ),
    Room(
        "replica",
        ("node.store.replica",),
        (
            "node.store.replica",
            "node.base.records",
            "node.partition",
            "node.store.storage",
            "node.base.counters",
            "quorumq.v1",
            *DOORWAY,
        ),
    ),
    Room(
        "engine",
        (
            "node.store.storage.engine",
            "node.store.storage.engine_options",
            "node.store.storage.engine_compaction",
        ),
        ("node.store.storage", "node.base.config", "node.base.counters", "cluster.interfaces"),
        ("rocksdict", "structlog"),
    ),
    Room(
        "storage",
        ("node.store.storage",),
        (
            "node.store.storage",
            "node.base.startup",
            "node.v1",
            "node.base.config",
            "node.base.counters",
            "cluster.interfaces",
            "cluster.tasks",
        ),
        (*PROTOBUF, "structlog"),
    ),
    Room("tls", ("node.base.tls",), ("node.base.tls", "node.base.config", *TLS), ("cryptography",)),
    *map(_layer, LAYERS),
    Room("oidc", ("node.api.auth.oidc",), ("node.api.auth", "node.base.rpc"), ("jwt",)),
    Room(
        "cron",
        ("node.messaging.schedules.cron",),
        ("node.messaging.schedules", "node.base.rpc"),
        ("cronsim",),
    ),
    Room("auth options", ("node.api.auth.options",), ("node.base.config", "node.base.startup")),
    # Adapters reach the services through the API only.
    Room(
        "protocols",
        ("node.protocols",),
        (
            "node.protocols",
            "node.api",
            "node.api.auth",
            "node.base.rpc",
            "node.base.records",
            "node.server.observability",
            "node.base.startup",
            "node.base.tls",
            "node.v1",
            "cluster.tasks",
            *TLS,
            "quorumq",
        ),
        SERVING,
    ),
    # The command's side of backups reads the formats of partitions and of the catalog.
    Room(
        "backup",
        ("node.cli.backup",),
        (
            *(
                "node.cli.backup",
                "node.store.metadata",
                "node.partition",
                "node.base.rpc",
                "node.v1",
            ),
            *("node.base.records", "cluster.features", "cluster.tasks", "quorumq"),
        ),
        (*PROTOBUF, "boto3", "botocore", "urllib3"),
    ),
    # The connection layer knows no protocol.
    Room(
        "connection",
        ("node.protocols.connection",),
        (
            *(
                "node.protocols.connection",
                "node.api",
                "node.api.auth",
                "node.base.rpc",
                "quorumq.v1",
            ),
            *("node.base.config", "node.base.counters", "cluster.tasks", *TLS),
        ),
    ),
    _protocol(
        "http",
        "aiohttp",
        also=("node.console", "node.base.config_values", "node.protocols.rabbitmq_import"),
    ),
    _protocol("sqs", "aiohttp", "orjson"),
    _protocol("kafka", "aiokafka", "cramjam", "google_crc32c", "kafka", "zstandard"),
    _protocol("amqp"),
    _protocol("redis"),
    _protocol("activemq", "wsproto", also=("node.base.filters",)),
    # The importer checks definitions by the broker's own rules before it calls the client library.
    Room(
        "rabbitmq import",
        ("node.protocols.rabbitmq_import",),
        (
            *(
                "node.protocols.rabbitmq_import",
                "node.protocols.amqp",
                "node.api.auth",
                "node.store.metadata",
            ),
            *(
                "node.store.metadata.topics.queue_settings",
                "node.base.rpc",
                "cluster.tasks",
                "quorumq",
            ),
        ),
    ),
    # The migration rewrites stored rows of cluster/, so it needs their encodings.
    Room(
        "migration",
        ("node.store.migration",),
        ("node", *DOORWAY, "cluster.founding", "cluster.v1"),
        PROTOBUF,
    ),
    # A salvage reads RocksDB's files itself, and rewrites stored rows as well.
    Room(
        "salvage",
        ("node.store.salvage",),
        ("node", *DOORWAY, "cluster.founding", "cluster.salvaged", "quorumq.v1"),
        ("cramjam", "google_crc32c", "xxhash"),
    ),
    # The composition root and the command line see everything; nothing below may import them.
    Room(
        "node",
        ("node",),
        ("node", *DOORWAY, *CONNECTIONS, "quorumq"),
        (*SERVING, "click", "rich", "uvloop"),
    ),
    Room("fixtures", ("node.testing",), ("node.local_cluster", "quorumq"), ("pytest",)),
    # From outside.
    Room(
        "client",
        ("quorumq",),
        ("quorumq",),
        (*GRPC, "google.rpc", "grpc_status", "h2", "opentelemetry", "zstandard"),
    ),
    Room(
        "bench",
        ("bench",),
        ("bench", "jepsen.log_scan", "quorumq"),
        (*GRPC, "aiohttp", "click", "clients.conformance", "rich", "uvloop"),
    ),
    Room(
        "compare",
        ("bench.compare",),
        ("bench", "quorumq"),
        (*GRPC, "click", "confluent_kafka", "pika", "rocksdict", "uvloop"),
    ),
    Room(
        "worst input",
        ("bench.worst_input",),
        ("bench", "quorumq"),
        (*GRPC, "aiohttp", "click", "cramjam", "google_crc32c", "kafka", "uvloop", "zstandard"),
    ),
    Room("counts", ("bench.counts",), ("bench", "quorumq"), (*GRPC, "aio_pika", "click", "uvloop")),
    Room("checkers", ("jepsen.checkers",), ("jepsen.checkers", "jepsen.history"), pure=True),
    Room(
        "jepsen",
        ("jepsen",),
        ("jepsen", "quorumq"),
        (*GRPC, "boto3", "botocore", "click", "confluent_kafka", "pika", "redis", "rich", "uvloop"),
    ),
)


def room_of(module: str) -> Room | None:
    """The room that a module is in; None for a module of no room."""
    fitting = [
        (len(prefix), room)
        for room in ROOMS
        for prefix in room.modules
        if within(module, (prefix,))
    ]
    return max(fitting, key=lambda fit: fit[0])[1] if fitting else None
