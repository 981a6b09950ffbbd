"""Draws queues, exchanges, bindings and policies."""

from __future__ import annotations

from tests.deployments import vocabulary as v
from tests.deployments.choices import Choices
from tests.deployments.model import Bind, DeclareExchange, DeclareQueue, SetPolicy, Table

MISSING_NAME = "@missing"
_RABBITMQ_TYPES = v.CLASSIC + v.QUORUM + v.STREAM
_QUEUE_PATTERNS = ("^@", "^@q", "^@q0$", "^@q[01]$", "^@q[1-3]$", "^@q(0|2|4)")


class Topology:
    """Remembers what it has drawn, so that most later steps refer to something that exists."""

    def __init__(self, choices: Choices) -> None:
        self._choices = choices
        self._random = choices.random
        self._repertoire = choices.repertoire
        exchange_count = self._random.randint(1, 3) if self._repertoire.exchange_types else 0
        self.exchange_names = [f"@x{number}" for number in range(exchange_count)]
        self.queue_names = [f"@q{number}" for number in range(self._random.randint(3, 6))]
        self.queues: dict[str, DeclareQueue] = {}
        self.exchanges: dict[str, DeclareExchange] = {}
        self.bindings: list[Bind] = []
        self.policies: list[SetPolicy] = []

    def busy_queue(self) -> str:
        """Prefers the first queues, where most dead-letter chains begin."""
        return min(self._random.choices(self.queue_names, k=2))

    def routing_key(self, exchange: str) -> str:
        bound = [one.key for one in self.bindings if one.exchange == exchange]
        if bound and self._random.random() < 0.7:
            return self._random.choice(bound).replace("*", "b").replace("#", "a")
        return self._random.choice(v.ROUTING_KEYS)

    def origin(self) -> str:
        return self._choices.pick("origin", self._repertoire.origins)

    def exchange(self, name: str) -> DeclareExchange:
        kind = self._choices.pick("exchange", self._repertoire.exchange_types)
        arguments = self._choices.table({"x-application-defined": ("text", 7)}, 0.2)
        if kind == "x-delayed-message":
            arguments["x-delayed-type"] = "direct"
        if self._choices.sometimes("alternate-exchange", 0.4):
            arguments["alternate-exchange"] = self._target(self.exchange_names)
        self.exchanges[name] = DeclareExchange(name, kind, self.origin(), arguments)
        return self.exchanges[name]

    def queue(self, name: str) -> DeclareQueue:
        kind = self._random.choice(self._repertoire.queue_types[:2])
        if self._random.random() < 0.6:
            kind = self._choices.pick("queue", self._repertoire.queue_types)
        settings = self._settings(v.QUEUE_ARGUMENTS, kind if kind in _RABBITMQ_TYPES else "classic")
        if kind != "stream" and self._choices.sometimes("dead-letter-exchange", 0.7, 0.85):
            settings |= self._dead_letter_route(name)
        if kind in v.QUORUM + v.STREAM or (kind == "classic" and self._random.random() < 0.5):
            settings["queue-type"] = kind
        arguments = {f"x-{key}": value for key, value in settings.items()}
        placement = self._choices.pick("placement", self._repertoire.placements)
        self.queues[name] = DeclareQueue(name, kind, self.origin(), arguments, placement)
        return self.queues[name]

    def binding(self, exchange: str) -> Bind:
        kind = self.exchanges[exchange].type
        key = self._random.choice((*v.ROUTING_KEYS, self.busy_queue(), self.busy_queue()))
        arguments = {}
        if kind == "topic" and self._random.random() < 0.7:
            key = self._random.choice(v.TOPIC_PATTERNS)
        elif kind == "x-consistent-hash":
            key = self._random.choice("12")
        elif kind == "headers":
            arguments = self._choices.table(v.BINDING_HEADERS, 0.4)
            if self._random.random() < 0.8:
                arguments["x-match"] = self._random.choice(v.HEADER_MATCHES)
        destination = ("queue", self._random.choice(self.queue_names))
        if self._choices.sometimes("exchange bindings", 0.25):
            destination = ("exchange", self._random.choice(self.exchange_names))
        self.bindings.append(Bind(exchange, *destination, key, arguments))
        return self.bindings[-1]

    def policy(self) -> SetPolicy:
        is_operator = self._choices.sometimes("operator policies", 0.35)
        apply_to = self._random.choice(("queues", *v.QUEUE_APPLY_TO))
        if not is_operator and self._random.random() < 0.4:
            apply_to = self._random.choice(("all", "all", "all", "exchanges"))
        pattern = "^@" if apply_to == "exchanges" else self._random.choice(_QUEUE_PATTERNS)
        definition = self._definition(apply_to, is_operator)
        number = self._random.randrange(3)
        # RabbitMQ leaves the choice among equal priorities open, so no two names share one.
        priority = number + 3 * self._random.randint(-1, 1)
        name = f"@{'operator' if is_operator else 'policy'}{number}"
        self.policies.append(SetPolicy(name, pattern, definition, apply_to, priority, is_operator))
        return self.policies[-1]

    def _definition(self, apply_to: str, is_operator: bool) -> Table:
        kind = self._random.choice(_RABBITMQ_TYPES)
        if self._random.random() < 0.8:
            kind = next((one for one in _RABBITMQ_TYPES if apply_to.startswith(one)), kind)
        definition = self._settings(v.POLICY_KEYS, kind)
        if is_operator:
            definition = {
                k: value for k, value in definition.items() if k in v.OPERATOR_POLICY_KEYS
            }
        elif kind != "stream" and self._choices.sometimes("dead-letter-exchange", 0.6, 0.85):
            definition |= self._dead_letter_route(self.queue_names[0])
        covers_exchanges = apply_to in ("all", "exchanges") and self.exchange_names
        if covers_exchanges and self._choices.sometimes("alternate-exchange", 0.6):
            definition["alternate-exchange"] = self._target(self.exchange_names)
        return definition or {"max-length-bytes": 5_000_000}

    def _settings(self, known: dict[str, v.Setting], queue_type: str) -> Table:
        settings = {}
        for key, setting in known.items():
            fits = queue_type in setting.queue_types
            is_wanted = fits or self._choices.sometimes("settings of other types", 0.06)
            if is_wanted and self._choices.sometimes(key, setting.chance, 0.6):
                settings[key] = self._random.choice(setting.values)
        # The strategy takes effect only with this overflow mode.
        if settings.get("dead-letter-strategy") == "at-least-once" and self._random.random() < 0.8:
            settings["overflow"] = "reject-publish"
        return settings

    def _dead_letter_route(self, source: str) -> Table:
        if self.exchange_names and self._random.random() < 0.6:
            exchange = self._target(self.exchange_names)
            route = {"dead-letter-exchange": exchange}
            if self._random.random() < 0.5:
                route["dead-letter-routing-key"] = self.routing_key(exchange)
            return route
        if self._choices.sometimes("retry loops", 0.1):
            return {"dead-letter-exchange": ""}
        targets = [name for name in self.queue_names if name > source]
        if self._choices.sometimes("retry loops", 0.4):
            targets = self.queue_names
        if not targets:
            return {}
        return {"dead-letter-exchange": "", "dead-letter-routing-key": self._target(targets)}

    def _target(self, names: list[str]) -> str:
        if self._choices.sometimes("missing targets", 0.15):
            return MISSING_NAME
        return self._random.choice(names)
