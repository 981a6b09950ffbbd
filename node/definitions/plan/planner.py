"""Compares definitions with a cluster, and makes the changes or only lists them.

A `Kind` compares one wanted definition with the existing one, and returns a `Change`. The `Planner`
runs the changes. A `Loss` describes the messages that a change may delete. A dry run keeps the
preview of each such change, and the real run passes its consent on to the broker, which refuses the
change if it would by then remove more (node/base/consent.py).

Nothing is remembered between runs, so a run that was interrupted at any point can be repeated.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Literal, NamedTuple, Protocol

from google.protobuf.message import Message

from node.api.provisioning.rules import difference
from node.base.impact_text import described_loss
from node.base.rpc.fan_out import AT_ONCE_MAX, for_each
from node.base.work.pace import pause_if_due
from node.base.work.steps import slices
from node.definitions.plan.settings import IsSelected, merged_message
from quorumq import errors
from quorumq.v1.policies_pb2 import PolicyImpact

# These concern one item. Any other error ends the run.
REFUSALS = (
    errors.AlreadyExists,
    errors.QuotaReached,
    errors.PermissionDenied,
    errors.InvalidRequest,
    errors.NotFound,
    errors.FailedPrecondition,
)


class Item(NamedTuple):
    """Names a definition for people."""

    kind: str
    namespace: str
    name: str


class Selection(Protocol):
    """Limits a run to some items and settings. The others stay as they are, even if they differ."""

    def __call__(self, item: Item, setting: str = "") -> bool:
        """Returns whether the run covers the item, or this setting of it (settings.py)."""


def everything(item: Item, setting: str = "") -> bool:
    """The Selection of an ordinary run."""
    return True


class Loss(NamedTuple):
    text: str  # It completes the sentence "This change ...".
    impact: PolicyImpact | None = None

    @property
    def messages(self) -> int:
        """How many messages may be deleted or leave their queues."""
        impact = self.impact or PolicyImpact()
        return impact.deleted_messages + impact.held_messages + impact.dead_lettered_messages


class Accepted(Enum):
    """States which losses the requests of a real run allow."""

    AS_SHOWN = auto()
    ANY_NUMBER = auto()  # of messages, in the queues and topics that were shown
    ANYTHING = auto()


class Conflict(Exception):
    """Reports, in a sentence, why an item cannot become what is wanted."""

    def __init__(self, problem: str, advice: str = "") -> None:
        super().__init__(problem)
        self.advice = advice


@dataclass(frozen=True, slots=True)
class Change:
    outcome: Literal["created", "updated", "removed"]
    run: Callable[[], Awaitable[object]]
    # This changes nothing. It raises what `run` would raise, as far as that can be foreseen.
    check: Callable[[], Awaitable[Loss | None]] | None = None
    # The definition as it is and as it is wanted, for a description of an update.
    versions: tuple[object, object] | None = None
    # What `run` sends, so that rights and quotas can be checked for all changes together.
    # The planner adds the consent to these messages before it calls `run`.
    requests: Sequence[Message] = ()
    # It also deletes the messages that arrive after `check`, so it always needs a confirmation.
    drops_storage: bool = False
    # The broker's preview of such a deletion, in place of `check`. Even an empty one has a consent.
    count: Callable[[], Awaitable[PolicyImpact]] | None = None
    # The part of the change that new resources depend on, in case the rest has to wait for them.
    preparation: Change | None = None


@dataclass(slots=True)
class Schedule:
    """Passes the order that a dry run has found to the real run."""

    # The steps that wait until the new resources and bindings exist.
    postponed: list[list[Item]] = field(default_factory=list)
    prepared: set[Item] = field(default_factory=set)  # Their preparations do not wait.
    losing: set[Item] = field(default_factory=set)  # They have a part in an announced loss.


class Kind[T](ABC):
    """Knows how one kind of definition is identified and changed. Raises Conflict or REFUSALS."""

    at_once = 8  # concurrent calls to the cluster
    batch_size = 1  # Above 1, `create_all` replaces the `run` of changes.

    @abstractmethod
    def key(self, value: T) -> Hashable: ...

    @abstractmethod
    async def change(self, current: T | None, wanted: T) -> Change | None:
        """Returns None if nothing differs."""

    def limited(self, current: T, wanted: T, is_selected: IsSelected) -> T:
        """Returns `current` with only the selected settings as they are `wanted`."""
        if isinstance(current, Message) and isinstance(wanted, Message):
            return merged_message(current, wanted, is_selected)
        return wanted

    async def create_all(self, values: Sequence[T]) -> None:
        raise NotImplementedError

    def by_key(self, values: Iterable[T]) -> dict[Hashable, T]:
        return {self.key(value): value for value in values}


@dataclass(eq=False, repr=False, kw_only=True)
class Planner:
    """Makes one run, and collects what became of each item."""

    is_dry_run: bool
    # A change that may delete messages is left out unless this accepts its item.
    may_lose: Callable[[Item], bool]
    accepted: Accepted = Accepted.AS_SHOWN
    # The previews whose consent the changes carry. A dry run fills it, and a real run reads it.
    shown: dict[Item, PolicyImpact] = field(default_factory=dict)
    on_progress: Callable[[Item], None] = lambda _item: None
    selects: Selection = everything
    # The changes that the run omits, each with the loss or refusal that a dry run has found.
    left_out: Mapping[Item, Loss | Exception] = field(default_factory=dict)
    changes: list[tuple[Item, Change]] = field(default_factory=list)
    unchanged: Counter[str] = field(default_factory=Counter)  # by kind
    refusals: list[tuple[Item, Exception]] = field(default_factory=list)
    losses: list[tuple[Item, Loss]] = field(default_factory=list)
    schedule: Schedule = field(default_factory=Schedule)
    _postponed: dict[Item, list[Change]] = field(default_factory=dict)

    def follow(self, schedule: Schedule) -> None:
        """Makes the run hold back the postponed changes until `make_postponed`."""
        self.schedule = schedule
        self._postponed = {item: [] for step in schedule.postponed for item in step}

    async def make_postponed(self, *, stops_at_refusal: bool) -> None:
        async def make(item: Item) -> None:
            for change in self._postponed.pop(item, ()):
                await self.attempt(item, change)

        for step in self.schedule.postponed:
            if stops_at_refusal and not self.is_complete:
                return
            is_ordered = step[0].kind.endswith("policy")  # by priority
            await for_each(step, make, 1 if is_ordered else AT_ONCE_MAX)

    @property
    def is_complete(self) -> bool:
        """Whether nothing has been left out so far."""
        return not self.refusals and all(self.may_lose(item) for item, _ in self.losses)

    async def converge[T](
        self, kind: Kind[T], current: Mapping[Hashable, T], wanted: Iterable[tuple[Item, T]]
    ) -> None:
        """Creates and updates definitions until they are as `wanted`. `current` has the existing
        ones by `kind.key`. A refusal leaves out only its own item."""
        pending: dict[Hashable, tuple[Item, T, Change]] = {}
        for item, stated in wanted:
            await pause_if_due()
            if not self.selects(item):
                continue
            key = kind.key(stated)
            try:
                value = self.limited(kind, item, current.get(key), stated)
                change = await kind.change(current.get(key), value)
            except (Conflict, *REFUSALS) as error:
                self.refusals.append((item, error))
                continue
            if (
                change is None or key in pending
            ):  # Of a repeated key, only the first change is made.
                self.unchanged[item.kind] += 1
            elif not self._leaves_out(item):
                pending[key] = item, value, change
        batches = slices(list(pending.values()), 1 if self.is_dry_run else kind.batch_size)
        earlier_count = len(self.changes)
        await for_each(batches, lambda batch: self._attempt_all(kind, batch), kind.at_once)
        if self.is_dry_run:
            self._sort_changes(earlier_count, [item for item, _, _ in pending.values()])

    def limited[T](self, kind: Kind[T], item: Item, current: T | None, wanted: T) -> T:
        """Returns what a definition is to become, given the settings that the run covers."""
        if current is None or self.selects is everything:
            return wanted
        return kind.limited(current, wanted, partial(self.selects, item))

    def _sort_changes(self, start: int, items: Sequence[Item]) -> None:
        """Puts the changes from `start` on in the order of `items`. Concurrent checks end in any
        order, but a quota that is checked afterwards must refuse the last items."""
        order = {item: index for index, item in enumerate(items)}
        self.changes[start:] = sorted(self.changes[start:], key=lambda pair: order[pair[0]])

    async def attempt(self, item: Item, change: Change) -> bool:
        """Works like `carry_out`, but records a refusal."""
        try:
            return await self.carry_out(item, change)
        except (Conflict, *REFUSALS) as error:
            self.refusals.append((item, error))
            return False

    async def carry_out(self, item: Item, change: Change) -> bool:
        """Returns False if the change is left out because it may delete messages."""
        if not self.selects(item):
            return True
        if self._leaves_out(item):
            return False
        may_lose = self.may_lose(item) or item in self.schedule.losing
        if item in self._postponed:
            if change.preparation and item in self.schedule.prepared:
                await self._run(item, change.preparation)
            self._postponed[item].append(change)
            return True
        # A real run needs no check if a loss is accepted anyway.
        if self.is_dry_run or not may_lose:
            loss = await self._check(item, change)
            if loss is not None:
                self.losses.append((item, loss))
                if not self.is_dry_run:
                    return False
        if not self.is_dry_run:
            await self._run(item, change)
        self._record(item, change)
        return True

    async def _check(self, item: Item, change: Change) -> Loss | None:
        if change.count is not None:
            impact = await change.count()
            self.shown.setdefault(item, impact)
            return loss_of(impact)
        loss = None if change.check is None else await change.check()
        if loss is not None and self.is_dry_run:
            self.shown[item] = loss.impact or PolicyImpact(may_delete_data=True)
        return loss

    async def _run(self, item: Item, change: Change) -> None:
        """Without a preview, the requests carry no consent, and the broker allows no loss."""
        impact = self.shown.get(item, PolicyImpact())
        is_from_older_node = impact.may_delete_data and not impact.consent
        permit: dict[str, bool | bytes] = {"consent": impact.consent}
        if self.accepted is Accepted.ANYTHING or is_from_older_node:
            permit = {"allow_data_loss": True}
        elif self.accepted is Accepted.ANY_NUMBER:
            permit = {"consent": impact.unlimited_consent}
        for request in change.requests:
            for name in permit.keys() & request.DESCRIPTOR.fields_by_name.keys():
                setattr(request, name, permit[name])
        await change.run()

    def _leaves_out(self, item: Item) -> bool:
        """Returns whether the run omits the item, and then records why."""
        reason = self.left_out.get(item)
        if isinstance(reason, Loss):
            self.losses.append((item, reason))
        elif reason is not None:
            self.refusals.append((item, reason))
        return reason is not None

    async def _attempt_all[T](self, kind: Kind[T], batch: Sequence[tuple[Item, T, Change]]) -> None:
        await pause_if_due()
        if len(batch) == 1:
            item, _, change = batch[0]
            await self.attempt(item, change)
            return
        try:
            await kind.create_all([value for _, value, _ in batch])
        except REFUSALS:  # One bad item refuses the whole batch, so bisection finds it.
            await self._attempt_all(kind, batch[: len(batch) // 2])
            await self._attempt_all(kind, batch[len(batch) // 2 :])
            return
        for item, _, change in batch:
            self._record(item, change)

    def _record(self, item: Item, change: Change) -> None:
        self.changes.append((item, change))
        self.on_progress(item)


def put(
    current: object,
    wanted: object,
    run: Callable[[], Awaitable[object]],
    check: Callable[[], Awaitable[Loss | None]] | None = None,
    *,
    requests: Sequence[Message] = (),
) -> Change:
    """Returns a creation if `current` is None, and otherwise an update."""
    if current is None:
        return Change("created", run, check, requests=requests)
    return Change("updated", run, check, (current, wanted), requests)


def loss_of(impact: PolicyImpact) -> Loss | None:
    return Loss(described_loss(impact), impact) if impact.may_delete_data else None


def fixed_setting(name: str, current: Message, wanted: Message) -> Conflict:
    """Returns the conflict for a setting that differs and cannot be changed."""
    problem = f"It exists with {difference(name, current, wanted)}."
    return Conflict(problem, "Delete it first, or keep it as it is.")
