"""The stored forms of what node/ keeps in the catalog (proto/node/v1/catalog.proto)."""

from __future__ import annotations

from cluster.api import Codec
from node.metadata import (
    commands,
    model,
    object_commands,
    object_model,
    restore_commands,
    routing_commands,
    routing_model,
    security_commands,
    security_model,
)
from node.v1 import catalog_pb2 as pb
from node.v1 import objects_pb2, restore_pb2, routing_pb2, security_pb2

CATALOG_CODEC = Codec(
    (commands, pb),
    (model, pb),
    (security_commands, security_pb2),
    (security_model, security_pb2),
    (restore_commands, restore_pb2),
    (object_commands, objects_pb2),
    (object_model, objects_pb2),
    (routing_commands, routing_pb2),
    (routing_model, routing_pb2),
)
