"""Encodes the broker's catalog rows and commands with the messages in proto/node/v1/."""

from __future__ import annotations

from cluster.controller.codec import Codec
from node.store.metadata import renaming
from node.store.metadata.events import model as event_model
from node.store.metadata.mirrors import commands as mirror_commands
from node.store.metadata.mirrors import model as mirror_model
from node.store.metadata.objects import commands as object_commands
from node.store.metadata.objects import model as object_model
from node.store.metadata.restore import commands as restore_commands
from node.store.metadata.routing import commands as routing_commands
from node.store.metadata.routing import model as routing_model
from node.store.metadata.security import commands as security_commands
from node.store.metadata.security import model as security_model
from node.store.metadata.shared import commands as shared_commands
from node.store.metadata.shared import model as shared_model
from node.store.metadata.sweeps import model as sweep_model
from node.store.metadata.topics import commands, model
from node.v1 import catalog_pb2 as pb
from node.v1 import (
    definitions_pb2,
    event_log_pb2,
    mirror_catalog_pb2,
    objects_pb2,
    policies_pb2,
    restore_pb2,
    routing_pb2,
    security_pb2,
    shared_pb2,
)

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
    (shared_commands, shared_pb2),
    (shared_model, shared_pb2),
    (renaming, definitions_pb2),
    (event_model, event_log_pb2),
    (sweep_model, policies_pb2),
    (mirror_commands, mirror_catalog_pb2),
    (mirror_model, mirror_catalog_pb2),
)
