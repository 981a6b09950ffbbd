"""What clients do while the cluster is broken."""

from jepsen.workloads.amqp import AmqpWorkload
from jepsen.workloads.bank import BankWorkload, KafkaBankWorkload
from jepsen.workloads.bystanders import BystandersWorkload
from jepsen.workloads.compaction import CompactionWorkload
from jepsen.workloads.compare_and_append import CompareAndAppendWorkload
from jepsen.workloads.consuming import (
    DeadLetterWorkload,
    DelayedWorkload,
    GroupsWorkload,
    KeysWorkload,
    QueueWorkload,
)
from jepsen.workloads.growth import GrowthGroupsWorkload, GrowthWorkload
from jepsen.workloads.jms import Amqp10Workload, OpenWireWorkload
from jepsen.workloads.kafka import (
    ConsumerGroupsWorkload,
    KafkaCompactionWorkload,
    KafkaGroupsWorkload,
    KafkaLogWorkload,
    ShareGroupsWorkload,
)
from jepsen.workloads.log import LogWorkload
from jepsen.workloads.mirror import ForcedMirrorWorkload, MirrorWorkload
from jepsen.workloads.mqtt import MqttWorkload
from jepsen.workloads.outage import OutageWorkload
from jepsen.workloads.pinned import PinnedWorkload
from jepsen.workloads.producer_restart import ProducerRestartWorkload
from jepsen.workloads.redis import RedisWorkload
from jepsen.workloads.registers import RegistersWorkload
from jepsen.workloads.reuse import ReuseWorkload
from jepsen.workloads.sqs import SqsWorkload
from jepsen.workloads.stomp import StompWorkload
from jepsen.workloads.workload import KAFKA, Workload

WORKLOADS: dict[str, type[Workload]] = {
    "log": LogWorkload,
    "queue": QueueWorkload,
    "keys": KeysWorkload,
    "dead-letter": DeadLetterWorkload,
    "delayed": DelayedWorkload,
    "groups": GroupsWorkload,
    "consumer-groups": ConsumerGroupsWorkload,
    "share-groups": ShareGroupsWorkload,
    "producer-restart": ProducerRestartWorkload,
    "compare-and-append": CompareAndAppendWorkload,
    "registers": RegistersWorkload,
    "sqs": SqsWorkload,
    "amqp": AmqpWorkload,
    "redis": RedisWorkload,
    "reuse": ReuseWorkload,
    "outage": OutageWorkload,
    "bystanders": BystandersWorkload,
    "pinned": PinnedWorkload,
    "stomp": StompWorkload,
    "openwire": OpenWireWorkload,
    "amqp10": Amqp10Workload,
    "mqtt": MqttWorkload,
    "compaction": CompactionWorkload,
    "growth": GrowthWorkload,
    "growth-groups": GrowthGroupsWorkload,
    "bank": BankWorkload,
    "mirror": MirrorWorkload,
    "mirror-forced": ForcedMirrorWorkload,
}
KAFKA_WORKLOADS: dict[str, type[Workload]] = {
    "log": KafkaLogWorkload,
    "groups": KafkaGroupsWorkload,
    "compaction": KafkaCompactionWorkload,
    "bank": KafkaBankWorkload,
}


def workload_class(name: str, client: str) -> type[Workload]:
    return (WORKLOADS | KAFKA_WORKLOADS if client == KAFKA else WORKLOADS)[name]
