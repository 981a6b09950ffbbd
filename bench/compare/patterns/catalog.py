"""Lists the comparisons that measure patterns."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from bench.compare import install
from bench.compare.patterns.amqp import amqp_patterns
from bench.compare.patterns.jms import jms_patterns
from bench.compare.patterns.kafka import kafka_patterns
from bench.compare.patterns.management import management_patterns
from bench.compare.patterns.mqtt import mqtt_patterns
from bench.compare.patterns.sqs import sqs_patterns
from bench.compare.workloads import ComparedWorkload

PATTERN_WORKLOADS: Mapping[str, Callable[[], list[ComparedWorkload]]] = {
    install.AMQP_PATTERNS: amqp_patterns,
    install.JMS_PATTERNS: jms_patterns,
    install.MQTT_PATTERNS: mqtt_patterns,
    install.KAFKA_PATTERNS: kafka_patterns,
    install.SQS_PATTERNS: sqs_patterns,
    install.MANAGEMENT_PATTERNS: management_patterns,
}
