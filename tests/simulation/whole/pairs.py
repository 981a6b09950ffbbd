"""Makes rare features meet in ordinary seeds, and finds the pairs that seeds have reached."""

from collections import defaultdict
from itertools import combinations
from random import Random

from tests.simulation.whole import features
from tests.simulation.whole.ledger import NEVER

# The ledger knows the queues of these features' clients, by the names that they have there.
CLIENTS = {
    "amqp": ("AMQP", "AMQP get", "AMQP consume"),
    "amqp10": ("AMQP 1.0", "AMQP 1.0 destination"),
    "amqp_transactions": ("AMQP transaction",),
    "fast_workers": ("fast worker",),
    "jms": ("JMS", "JMS transaction"),
    "kafka": ("Kafka",),
    "kafka_shares": ("share group",),
    "kafka_transactions": ("Kafka transaction",),
    "native_calls": ("native publish", "native pull"),
    "native_streams": ("native stream",),
    "native_transactions": ("native transaction",),
    "redis": ("Redis",),
    "sns": ("SNS",),
    "sqs": ("SQS",),
    "stomp": ("STOMP", "STOMP transaction"),
}
# These act on whole nodes, and so on every resource, in a seed that has counted one of the facts.
NODE_WIDE = {
    "added_nodes": ("nodes added",),
    "clock_jumps": ("clocks set back", "short clock jump"),
    "encryption": ("encrypted node",),
    "leading_last": ("node that leads last",),
    "memory": ("memory alarm", "small read-ahead budget"),
    "transfer_limits": ("transfer limit changed",),
    "upgrades": ("rolling upgrade",),
    "workers": ("several workers",),
}
IMPOSSIBLE = {("group_shares", "upgrades"): "a restart redistributes the message groups"}
# These allow no other fault, so no ordinary seed has them.
ALONE = ("ordinary_day", "sick_disks", "slow_disks")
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
_BACKLOG_EVERY = 11
_LEADING_LAST_EVERY = 17
_BACKUP_EVERY = 19
_SNS_PERIOD = 13
_SNS_PER_PERIOD = 3
_DEPLOYMENT_PERIOD = 7
_DEPLOYMENTS_PER_PERIOD = 3


def required_features(seed):
    """Returns the features that an ordinary seed includes, whatever it draws."""
    turn, remainder = divmod(seed, _PAIR_EVERY)
    required = set()
    if remainder == _PAIR_EVERY - 1:
        required.update(_RARE_PAIRS[turn % len(_RARE_PAIRS)], _COMPANIONS)
    if seed % _OPERATOR_EVERY == 0:
        required.add("operator")
    if seed % _DEPLOYMENT_PERIOD < _DEPLOYMENTS_PER_PERIOD:
        required.add("deployments")
    if seed % _BACKLOG_EVERY == _BACKLOG_EVERY - 1 and not required:  # Its clients have no logins.
        required.add("backlogs")
    elif seed % _SNS_PERIOD >= _SNS_PERIOD - _SNS_PER_PERIOD:
        required.add("sns")
    if seed % _LEADING_LAST_EVERY == _LEADING_LAST_EVERY - 1:
        required.add("leading_last")
    if seed % _BACKUP_EVERY == _BACKUP_EVERY - 1:
        required.add("backups")
    return required


def with_operator(seeds):
    return [seed for seed in seeds if "operator" in required_features(seed)]


def reached(world):
    """Returns the pairs of features that have acted on one resource."""
    actors = defaultdict(set, {name: set(some) for name, some in world.actors.items()})
    for client, name in _uses(world.ledger):
        actors[name] |= {feature for feature, clients in CLIENTS.items() if client in clients}
    everywhere = {name for name, facts in NODE_WIDE.items() if any(map(world.facts.get, facts))}
    return {pair for some in actors.values() for pair in combinations(sorted(some | everywhere), 2)}


def _uses(ledger):
    for message in ledger.messages.values():
        if message.confirmed_at < NEVER:
            yield from ((message.producer, queue.name) for queue in message.route.queues)
            if message.route.exchange:
                yield message.producer, message.route.exchange
    for one in ledger.all_handlings():
        yield one.consumer.partition("#")[0], one.queue.name


def possible():
    mixing = [name for name in features.names() if name not in ALONE]
    return set(combinations(mixing, 2)) - set(IMPOSSIBLE)
