"""Assembles the APIs of consumer groups."""

from __future__ import annotations

from node.protocols.kafka.group_admin import KafkaGroupAdmin
from node.protocols.kafka.group_members import KafkaGroupMembers
from node.protocols.kafka.group_offsets import KafkaGroupOffsets
from node.protocols.kafka.routes import KafkaModule, KafkaParts


def group_modules(parts: KafkaParts) -> list[KafkaModule]:
    return [KafkaGroupMembers(parts), KafkaGroupOffsets(parts), KafkaGroupAdmin(parts)]
