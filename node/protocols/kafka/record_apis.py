"""Assembles the APIs that write and read records."""

from __future__ import annotations

from node.protocols.kafka.fetch import KafkaFetch
from node.protocols.kafka.log_offsets import KafkaLogOffsets
from node.protocols.kafka.produce import KafkaProduce
from node.protocols.kafka.routes import KafkaModule, KafkaParts


def record_modules(parts: KafkaParts) -> list[KafkaModule]:
    api = parts.api
    return [KafkaProduce(api.log_writing), KafkaFetch(api.log_reading), KafkaLogOffsets(api)]
