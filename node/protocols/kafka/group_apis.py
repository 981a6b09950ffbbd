"""Assembles the APIs of consumer groups."""

from __future__ import annotations

from node.protocols.kafka.routes import KafkaModule, KafkaParts


def group_modules(parts: KafkaParts) -> list[KafkaModule]:
    return []
