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
    f"node.metadata.{name}"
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
    "node.backup.service",
    "node.schedules",
    "node.auth",
    "node.transactions",
    "node.routing",
    "node.queues",
    "node.admin",
    "node.pending",
    "node.consume",
    "node.consume.groups",
    "node.consume.dead_letters",
    "node.consume.stream",
    "node.consume.push",
    "node.consume.queue.session",
    "node.consume.queue.leader",
    "node.consume.queue.scheduling",
    "node.consume.queue.targeting",
    "node.entries",
    "node.growth",
    "node.read",
    "node.produce",
    "node.metadata",
    "node.filters",
    "node.rpc",
)
# Modules that the subpackages of node/consume share.
CONSUME_SHARED = (
    "node.consume.consumer_stream",
    "node.consume.passing_time",
    "node.consume.queue.receipts",
    "node.consume.selectors",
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
# How nodes reach each other: put together in node/server.py, used by services for their streams.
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
        *(CONSUME_SHARED if within(name, ("node.consume",)) else ()),
        # The scheduler and its searches for selectors and groups use each other's types.
        *(("node.consume.queue.scheduling",) if name == "node.consume.queue.targeting" else ()),
        "node.routing.origin",
        "node.records",
        "node.replica",
        "node.partition",
        "node.storage",
        "node.v1",
        "node.config",
        "node.observability.counters",
    )
    # Only node/rpc knows gRPC, whose status codes also travel between nodes.
    libraries = SERVING if name == "node.rpc" else PROTOBUF
    return Room(name, (name,), (*below, *DOORWAY, *CONNECTIONS, "quorumq"), libraries)


def _protocol(name: str, *libraries: str, also: tuple[str, ...] = ()) -> Room:
    below = (
        *("node.protocols", "node.api", "node.auth", "node.rpc", "node.v1", "quorumq"),
        *("node.config", "node.observability.counters", "cluster.tasks", *TLS, *also),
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
        ("node.partition.coordinator", "node.partition.pending"),
        ("node.partition", "node.v1", "quorumq.v1"),
        PROTOBUF,
        pure=True,
    ),
    Room(
        "entries",
        ("node.partition.entries",),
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
        ("node.replica.codec",),
        ("node.partition", "node.v1", "cluster.features"),
        PROTOBUF,
    ),
    Room(
        "records",
        ("node.records",),
        ("node.records", "node.partition", "node.v1", "quorumq.v1"),
        (*PROTOBUF, "zstandard"),
    ),
    Room(
        "replica",
        ("node.replica",),
        (
            "node.replica",
            "node.records",
            "node.partition",
            "node.storage",
            "node.observability.counters",
            "quorumq.v1",
            *DOORWAY,
        ),
    ),
    Room(
        "engine",
        ("node.storage.engine", "node.storage.engine_options", "node.storage.engine_compaction"),
        ("node.storage", "node.config", "node.observability.counters", "cluster.interfaces"),
        ("rocksdict", "structlog"),
    ),
    Room(
        "storage",
        ("node.storage",),
        (
            "node.storage",
            "node.startup",
            "node.v1",
            "node.config",
            "node.observability.counters",
            "cluster.interfaces",
            "cluster.tasks",
        ),
        (*PROTOBUF, "structlog"),
    ),
    Room("tls", ("node.tls",), ("node.tls", "node.config", *TLS), ("cryptography",)),
    *map(_layer, LAYERS),
    Room("oidc", ("node.auth.oidc",), ("node.auth", "node.rpc"), ("jwt",)),
    Room("cron", ("node.schedules.cron",), ("node.schedules", "node.rpc"), ("cronsim",)),
    Room("auth options", ("node.auth.options",), ("node.config", "node.startup")),
    # Adapters reach the services through the API only.
    Room(
        "protocols",
        ("node.protocols",),
        (
            "node.protocols",
            "node.api",
            "node.auth",
            "node.rpc",
            "node.records",
            "node.observability",
            "node.startup",
            "node.tls",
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
        ("node.backup",),
        (
            *("node.backup", "node.metadata", "node.partition", "node.rpc", "node.v1"),
            *("node.records", "cluster.features", "cluster.tasks", "quorumq"),
        ),
        (*PROTOBUF, "boto3", "botocore", "urllib3"),
    ),
    # The connection layer knows no protocol.
    Room(
        "connection",
        ("node.protocols.connection",),
        (
            *("node.protocols.connection", "node.api", "node.auth", "node.rpc", "quorumq.v1"),
            *("node.config", "node.observability.counters", "cluster.tasks", *TLS),
        ),
    ),
    _protocol(
        "http", "aiohttp", also=("node.console", "node.config_values", "node.rabbitmq_import")
    ),
    _protocol("sqs", "aiohttp", "orjson"),
    _protocol("kafka", "aiokafka", "cramjam", "google_crc32c", "kafka", "zstandard"),
    _protocol("amqp"),
    _protocol("redis"),
    _protocol("activemq", "wsproto", also=("node.filters",)),
    # The importer checks definitions by the broker's own rules before it calls the client library.
    Room(
        "rabbitmq import",
        ("node.rabbitmq_import",),
        (
            *("node.rabbitmq_import", "node.protocols.amqp", "node.auth", "node.metadata"),
            *("node.consume.queue.config", "node.rpc", "cluster.tasks", "quorumq"),
        ),
    ),
    # The migration rewrites stored rows of cluster/, so it needs their encodings.
    Room(
        "migration",
        ("node.migration",),
        ("node", *DOORWAY, "cluster.founding", "cluster.v1"),
        PROTOBUF,
    ),
    # A salvage reads RocksDB's files itself, and rewrites stored rows as well.
    Room(
        "salvage",
        ("node.salvage",),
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
