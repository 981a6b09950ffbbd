"""Nodes of both releases store Kafka batches unchanged, and read those of the other."""

from tests.compatibility.upgrade_checks_28.kafka_batches import check as check
