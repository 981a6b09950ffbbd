"""Channel arguments of the gRPC server for clients."""

from __future__ import annotations

from node.api.auth.credentials import AUTHORIZATION_BYTES_MAX
from node.base.records.ingest import REQUEST_BYTES_MAX
from node.protocols.grpc.adapter import SMALL_REQUEST_BYTES_MAX

_INT_MAX = (1 << 31) - 1  # channel arguments are C integers
_PENDING_CALLS_MIN = 20_000
_METADATA_BYTES_MAX = 2 * AUTHORIZATION_BYTES_MAX


def server_options(
    *, calls_max: int, connections_max: int, is_shared: bool = False
) -> tuple[tuple[str, int], ...]:
    """Returns the options of a server that admits this many concurrent calls and connections."""
    # gRPC queues calls until the event loop takes them, and cancels the excess without a reason.
    # A queue longer than calls_max lets the adapter reject the excess with THROTTLED instead.
    pending_max = min(max(2 * calls_max, _PENDING_CALLS_MIN), _INT_MAX)
    return (
        # The margin lets a slightly oversized request be rejected with a reason, without ending its
        # stream. It is small because gRPC buffers a whole message before any other limit applies.
        ("grpc.max_receive_message_length", REQUEST_BYTES_MAX + SMALL_REQUEST_BYTES_MAX),
        ("grpc.max_send_message_length", -1),
        # By default, gRPC rejects a random share of the calls with more than 8 KiB of metadata.
        ("grpc.max_metadata_size", _METADATA_BYTES_MAX),
        ("grpc.absolute_max_metadata_size", _METADATA_BYTES_MAX),
        ("grpc.so_reuseport", int(is_shared)),  # Except among workers, a port in use is an error.
        ("grpc.server.max_pending_requests", pending_max),
        ("grpc.server.max_pending_requests_hard_limit", pending_max),
        ("grpc.max_allowed_incoming_connections", min(connections_max, _INT_MAX - 1)),
        # By default, a socket that sends nothing occupies a connection slot for two minutes.
        ("grpc.server_handshake_timeout_ms", 20_000),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        # This option, not keepalive_timeout_ms, bounds the wait for the reply to a ping.
        ("grpc.http2.ping_timeout_ms", 10_000),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
        ("grpc.http2.max_ping_strikes", 3),
    )
