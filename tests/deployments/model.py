"""The steps of a deployment, which a player translates for one broker.

Settings have RabbitMQ's names. In every name and pattern, `@` stands for a prefix that the player
chooses. Any subsequence of a deployment must be playable, so a step can name a queue or consumer
that does not exist, and the broker may refuse it.
"""

from __future__ import annotations

from dataclasses import MISSING, dataclass, field, fields, replace
from typing import Any, dataclass_transform

Table = dict[str, Any]


@dataclass_transform(frozen_default=True)
class Step:
    """A frozen dataclass whose `repr` omits defaults, so that it can be pasted into a test."""

    def __init_subclass__(cls) -> None:
        dataclass(frozen=True, repr=False)(cls)

    def defaults(self) -> Table:
        return {
            one.name: one.default_factory() if one.default is MISSING else one.default
            for one in fields(self)
            if (one.default, one.default_factory) != (MISSING, MISSING)
        }

    def __repr__(self) -> str:
        defaults = self.defaults()
        shown = [
            f"{name}={value!r}" if name in defaults else repr(value)
            for name, value in vars(self).items()
            if value != defaults.get(name, MISSING)
        ]
        return f"{type(self).__name__}({', '.join(shown)})"


class DeclareQueue(Step):
    """`arguments` includes `x-queue-type`, unless the declaration leaves the type out."""

    queue: str
    type: str
    origin: str
    arguments: Table = field(default_factory=dict)
    placement: str = ""


class DeleteQueue(Step):
    queue: str


class Purge(Step):
    queue: str


class DeclareExchange(Step):
    exchange: str
    type: str
    origin: str
    arguments: Table = field(default_factory=dict)


class DeleteExchange(Step):
    exchange: str


class Bind(Step):
    exchange: str
    destination_kind: str  # "queue" or "exchange"
    destination: str
    key: str = ""
    arguments: Table = field(default_factory=dict)


class Unbind(Step):
    binding: Bind


class SetPolicy(Step):
    name: str
    pattern: str
    definition: Table
    apply_to: str = "all"
    priority: int = 0
    is_operator: bool = False


class DeletePolicy(Step):
    name: str
    is_operator: bool = False


class Publish(Step):
    """Sends a message for each body, which is unique. Without an exchange, `key` names a queue.

    `address_form` selects among the protocol's ways to name the target, modulo their number.
    """

    protocol: str
    key: str
    bodies: tuple[str, ...]
    exchange: str = ""
    properties: Table = field(default_factory=dict)
    headers: Table = field(default_factory=dict)
    is_persistent: bool = True
    address_form: int = 0
    transaction: str = ""  # "", "commit" or "rollback"
    is_restricted: bool = False


class Take(Step):
    """Receives at most one message for each outcome, settles them in order, and leaves."""

    protocol: str
    queue: str
    outcomes: tuple[str, ...]
    is_restricted: bool = False


class Subscribe(Step):
    """Starts a consumer that holds its messages until a `Settle` or `Disconnect`."""

    consumer: str
    protocol: str
    queue: str
    prefetch: int = 1
    arguments: Table = field(default_factory=dict)
    is_browser: bool = False
    is_restricted: bool = False


class Settle(Step):
    """Settles the oldest message that the consumer holds."""

    consumer: str
    outcome: str


class Pause(Step):
    """Stops deliveries to the consumer, which keeps the messages that it holds."""

    consumer: str


class Disconnect(Step):
    consumer: str
    is_abrupt: bool = False


class Revoke(Step):
    """Denies "read" or "write" on a queue or exchange to the user of `is_restricted` steps.

    That user starts with both rights on everything.
    """

    right: str
    resource: str


class Grant(Step):
    """Undoes a `Revoke`."""

    right: str
    resource: str


class LoseMajority(Step):
    queue: str


class RegainMajority(Step):
    queue: str


class Restore(Step):
    """Backs up a queue and restores it under another name."""

    queue: str
    copy: str


class Reimport(Step):
    """Exports the definitions and imports them again, which should change nothing."""


@dataclass(frozen=True)
class Deployment:
    """`setup` has only declarations, bindings and policies. Iteration yields all steps."""

    setup: tuple[Step, ...]
    steps: tuple[Step, ...]

    def __iter__(self):
        return iter((*self.setup, *self.steps))


def substituted(value: Any, old: str, new: str) -> Any:
    """Replaces text in every string of a deployment, step or plain value, such as `@`."""
    match value:
        case str() if old in value:
            return value.replace(old, new)
        case dict():
            return {key: substituted(each, old, new) for key, each in value.items()}
        case list() | tuple():
            return type(value)(substituted(each, old, new) for each in value)
        case Step() | Deployment():
            return replace(value, **substituted(vars(value), old, new))
    return value
