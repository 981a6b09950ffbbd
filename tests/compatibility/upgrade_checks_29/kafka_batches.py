"""Every reader gets the Kafka batches that the release has stored unchanged."""

from tests.compatibility.upgrade_checks_27.kafka_batches import check as check
