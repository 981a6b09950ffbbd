"""What a player can play, and the part of it that one seed uses."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from random import Random

from tests.deployments import vocabulary
from tests.deployments.model import Step, Table


@dataclass(frozen=True)
class Repertoire:
    """Protocols, origins and placements are the player's own names, and are only passed on.

    A queue type that RabbitMQ lacks, such as a JMS topic, gets a classic queue's arguments.
    `without` has the step classes and the names of choices that must never be drawn: a key of the
    vocabulary, or a name that the generator passes to `Choices.sometimes`.
    """

    publishers: Sequence[str]
    consumers: Sequence[str]
    origins: Sequence[str]
    queue_types: Sequence[str] = ("classic", "quorum", "stream", "exclusive")
    exchange_types: Sequence[str] = vocabulary.EXCHANGE_TYPES
    placements: Sequence[str] = ("",)
    outcomes: Sequence[str] = vocabulary.OUTCOMES
    without: Collection[str | type[Step]] = ()


class Choices:
    """Switches off about half of the named choices, so that the others meet more often."""

    def __init__(self, seed: int, repertoire: Repertoire) -> None:
        self._seed = seed
        self._without = {getattr(one, "__name__", one) for one in repertoire.without}
        self.repertoire = repertoire
        self.random = Random(seed)

    def is_on(self, name: str, share_of_seeds: float = 0.5) -> bool:
        if name in self._without:
            return False
        return Random(f"{self._seed} {name}").random() < share_of_seeds

    def sometimes(self, name: str, chance: float, share_of_seeds: float = 0.5) -> bool:
        return self.is_on(name, share_of_seeds) and self.random.random() < chance

    def pick(self, dimension: str, values: Sequence):
        """Returns one of the values that are on, or of all if none is."""
        enabled = [value for value in values if self.is_on(f"{dimension} {value}")]
        return self.random.choice(enabled or values)

    def table(self, values_by_key: dict[str, Sequence], chance: float) -> Table:
        return {
            key: self.random.choice(values)
            for key, values in values_by_key.items()
            if self.sometimes(key, chance)
        }
