"""Hands each event of a history to the checkers that it concerns, once."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

from jepsen.checkers.amqp import AmqpChecker
from jepsen.checkers.bank import BankChecker
from jepsen.checkers.bystanders import BystanderChecker
from jepsen.checkers.compaction import CompactionChecker
from jepsen.checkers.coverage import CoverageChecker
from jepsen.checkers.destinations import InboxChecker
from jepsen.checkers.faults import FaultLog
from jepsen.checkers.findings import Findings
from jepsen.checkers.growth import GrowthChecker
from jepsen.checkers.kafka import KafkaChecker
from jepsen.checkers.logs import LogChecker
from jepsen.checkers.mirror import MirrorChecker
from jepsen.checkers.mqtt import MqttChecker
from jepsen.checkers.names import NameChecker
from jepsen.checkers.outage import OutageChecker
from jepsen.checkers.progress import ProgressChecker
from jepsen.checkers.queues import QueueChecker
from jepsen.checkers.records import Handler, Records
from jepsen.checkers.redis import RedisChecker
from jepsen.checkers.registers import RegisterChecker
from jepsen.checkers.reuse import ReuseChecker
from jepsen.checkers.sqs import SqsChecker
from jepsen.history import NEMESIS, HistoryEvent

GROUPS, CONSUMER_GROUPS = (
    "groups",
    "consumer-groups",
)  # Their consumers get each partition in order.
DEAD_LETTER = "dead-letter"
SQS = "sqs"
AMQP = "amqp"
BANK = "bank"
BYSTANDERS = "bystanders"
MIRROR, MIRROR_FORCED = "mirror", "mirror-forced"
MQTT = "mqtt"
OUTAGE = "outage"
PINNED = "pinned"
REDIS = "redis"
REUSE = "reuse"
DESTINATIONS = ("stomp", "openwire", "amqp10")
COMPACTION = "compaction"
GROWTH, GROWTH_GROUPS = "growth", "growth-groups"


class Checker(Protocol):
    """`handlers`: by the `f` of operations. `finish` comes after the last event."""

    def handlers(self) -> dict[str, Handler]: ...

    def finish(self, findings: Findings) -> None: ...


def judge(
    history: Iterable[HistoryEvent], workload: str, *, nemeses: Sequence[str] | None = None
) -> Findings:
    """Returns everything that is wrong with a history. Raises ValueError if it is malformed.

    `nemeses` are the faults that the run requested. With None, no fault is required. Events of the
    run's other workloads are ignored.
    """
    records, findings, faults = Records(), Findings(), FaultLog()
    checkers = _checkers(workload, records, faults)
    handlers: dict[str, list[Handler]] = {f: [handler] for f, handler in records.handlers().items()}
    for checker in checkers:
        for f, handler in checker.handlers().items():
            handlers.setdefault(f, []).append(handler)
    operations = findings.operations
    for event in history:
        if event["process"] == NEMESIS:
            faults.observe(event)
            continue
        if event.get("workload", workload) != workload:
            continue
        f = event["f"]
        operations[f, event["type"]] += 1
        for handler in handlers.get(f, ()):
            handler(event)
    if nemeses is not None:
        faults.require(nemeses, findings)
    for checker in checkers:
        checker.finish(findings)
    return findings


def _checkers(workload: str, records: Records, faults: FaultLog) -> list[Checker]:
    if workload == SQS:  # Its clients see neither partitions nor offsets.
        return [SqsChecker(faults)]
    if workload == AMQP:
        return [AmqpChecker()]
    if workload == BANK:
        return [BankChecker()]
    if workload == BYSTANDERS:
        return [BystanderChecker()]
    if workload in (MIRROR, MIRROR_FORCED):
        return [MirrorChecker()]
    if workload == MQTT:
        return [MqttChecker()]
    if workload == OUTAGE:
        return [OutageChecker()]
    if workload == PINNED:
        return [ProgressChecker(faults)]
    if workload == REDIS:
        return [RedisChecker()]
    if workload == REUSE:
        return [ReuseChecker()]
    if workload in DESTINATIONS:
        return [InboxChecker()]
    is_compacted = workload == COMPACTION
    checkers: list[Checker] = [
        CoverageChecker(records),
        LogChecker(records, is_compacted=is_compacted),
        NameChecker(records),
        QueueChecker(
            records,
            faults,
            in_order=workload in (GROUPS, CONSUMER_GROUPS, GROWTH_GROUPS),
            by_key=workload not in (COMPACTION, GROWTH_GROUPS),
            has_dead_letters=workload == DEAD_LETTER,
        ),
        RegisterChecker(),
        KafkaChecker(records),
    ]
    if is_compacted:
        checkers.append(CompactionChecker(records, faults))
    if workload in (GROWTH, GROWTH_GROUPS):
        checkers.append(GrowthChecker(records, is_queue=workload == GROWTH))
    return checkers
