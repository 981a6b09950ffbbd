"""Makes rare features meet in ordinary seeds, and finds the pairs that seeds have reached."""

from itertools import combinations
from random import Random

# A feature has taken part in a seed if that has counted a fact which begins with one of its texts.
EVIDENCE = {
    "added_nodes": "nodes added",
    "amqp": ("delivered by AMQP get", "delivered by AMQP consume", "published over AMQP"),
    "amqp10": ("delivered by AMQP 1.0", "accepted over AMQP 1.0", "AMQP 1.0 transaction"),
    "amqp_transactions": "AMQP transaction",
    "backups": "backups",
    "clock_jumps": ("clocks set back", "short clock jump"),
    "connections": "rpc: ListConnections",
    "delayed_topics": "delayed message of a topic",
    "encryption": "encrypted node",
    "exclusive_queues": ("exclusive queue that refuses", "delivered by an exclusive queue"),
    "fan_out": "fan-out: grouped",
    "fast_workers": "delivered by fast worker",
    "group_shares": "provisioned queue",
    "growth": "partitions added to a queue",
    "jms": ("stored by JMS", "delivered by JMS"),
    "kafka": ("produced over Kafka", "read by Kafka"),
    "kafka_admin": ("Kafka config set", "leader elected by Kafka"),
    "kafka_groups": ("group coordinators placed", "group abandoned"),
    "kafka_members": "record read by a Kafka group",
    "kafka_share_admin": "share group parked",
    "kafka_shares": ("delivered by share group", "accepted by a share group"),
    "kafka_transactions": "Kafka transaction",
    "kafka_zones": ("read with LogAppendTime", "sent to another replica"),
    "mirrors": "mirror: ",
    "moving_in": "moving in: ",
    "mqtt": "mqtt-deliver: ok",
    "mqtt_mappings": "mqtt: mapped",
    "native_calls": ("stored by native publish", "delivered by native pull"),
    "native_streams": ("stored by native stream", "delivered by native stream"),
    "native_transactions": "native transaction",
    "operator": "operator: ",
    "placements": "moved out of a shared group",
    "policies": "policy set",
    "redis": ("stored by Redis", "Redis entry"),
    "redis_expiry": "Redis key",
    "redis_pubsub": "Pub/Sub message received",
    "redrives": "redrives",
    "reports": "reports compared",
    "reused_names": ("redis name", "amqp name"),
    "schedules": "scheduled occurrences",
    "selectors_and_groups": "selective queue",
    "session_queues": "delivered by a queue with auto-delete",
    "sqs": ("stored by SQS", "delivered by SQS"),
    "stomp": ("stored by STOMP", "delivered by STOMP"),
    "stream_queues": "delivered by a stream queue",
    "stream_transactions": "stream transaction",
    "tiering": "tiering: objects recorded",
    "transfer_limits": "transfer limit changed",
    "upgrades": "rolling upgrade",
    "workers": "several workers",
}
IMPOSSIBLE = {("group_shares", "upgrades"): "a restart redistributes the message groups"}
# These are too costly or too demanding to meet each other by chance.
_RARE = (
    *("added_nodes", "group_shares", "kafka_members", "mirrors", "moving_in", "mqtt"),
    *("mqtt_mappings", "tiering", "upgrades", "workers"),
)
# These need a certain layout, so they take every chance to meet the rare ones.
_COMPANIONS = ("exclusive_queues", "kafka_zones", "placements")
_RARE_PAIRS = [pair for pair in combinations(_RARE, 2) if pair not in IMPOSSIBLE]
Random(0).shuffle(_RARE_PAIRS)
# The periods have no common factor, with each other or with the choice of the event loop.
_PAIR_EVERY = 5
_OPERATOR_EVERY = 3


def required_features(seed):
    """Returns the features that an ordinary seed includes, whatever it draws."""
    turn, remainder = divmod(seed, _PAIR_EVERY)
    required = set()
    if remainder == _PAIR_EVERY - 1:
        required.update(_RARE_PAIRS[turn % len(_RARE_PAIRS)], _COMPANIONS)
    if seed % _OPERATOR_EVERY == 0:
        required.add("operator")
    return required


def with_operator(seeds):
    return [seed for seed in seeds if "operator" in required_features(seed)]


def reached(facts):
    """Returns the pairs of the features that have taken part in a seed."""
    counted = list(+facts)
    found = [name for name, texts in EVIDENCE.items() if any(f.startswith(texts) for f in counted)]
    return set(combinations(sorted(found), 2))


def possible():
    return set(combinations(sorted(EVIDENCE), 2)) - set(IMPOSSIBLE)
