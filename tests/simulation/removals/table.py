"""Defines the rows of a protocol's table, and the words with which they name messages."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any

from tests.simulation.matrix.clients import Clients
from tests.simulation.removals.scenes import FOREIGN, MESSAGES, FullQueue, Queue, Scene

type Step = Callable[[Scene], Awaitable[Any]]
type Selection = Callable[[Scene], Collection[int]]


class Refused(Exception):
    """Stands for an error that a protocol's client returns instead of raising it."""


def nothing(_scene):
    return ()


def everything(_scene):
    return MESSAGES


def waiting(scene):
    return scene.waiting


def backlog(scene):
    return scene.waiting | scene.delayed


def kept(scene):
    return scene.kept


def taken(scene):
    return scene.taken


def over_a_mebibyte(scene):
    """Applies to a LargeTopic."""
    return scene.waiting & {0, 1, 2}


def only(*numbers, among=everything):
    return lambda scene: set(numbers) & set(among(scene))


def oldest(count):
    return lambda scene: sorted(scene.waiting)[:count]


def all_but_newest(count):
    return lambda scene: sorted(scene.waiting)[:-count]


class Protection(Enum):
    """Says what a protection does to a call that would remove messages."""

    REFUSES = auto()
    ALWAYS_REFUSES = auto()  # It does so even if the call would find nothing to remove.
    ALLOWS = auto()  # It is the work of a consumer, or it names each message.
    SPARES = auto()  # The call may succeed, but without that effect.


@dataclass(frozen=True)
class Row:
    """`covers` has the names that the row exercises, from the product's own tables."""

    covers: str
    act: Step
    removes: Selection = nothing
    _: KW_ONLY
    note: str = ""  # distinguishes rows that cover the same names
    on: Sequence[type[Scene]] = (Queue,)
    prepare: Step | None = None  # runs when the queue is filled, before any other condition holds
    protection: Protection = Protection.REFUSES
    error: str = ""  # matches an error with which the call may fail in any scene
    needs_space: bool = False  # It may fail on a full disk.
    # A pause, a delayed message or a full disk postpones its effect, so it is judged after them.
    is_postponed: bool = False
    needs_own_cluster: bool = False


@dataclass(frozen=True)
class Table:
    """`offered` returns every call and setting that the protocol has. Each needs a row, or must be
    listed in `harmless`, whose keys are the reasons. `refusal` matches a protection's error."""

    name: str
    offered: Callable[[Clients], Iterable[str]]
    rows: Sequence[Row]
    harmless: Mapping[str, str]
    refusal: str
    age_s: int = 6  # of the messages when the call is made


PROTECTED = "is protected.*To lift that"

EXPIRING = {"protection": Protection.SPARES, "is_postponed": True}  # the row of an idle expiry

# These are the usual reasons why a call is harmless.
READS = "It only reads."
CONNECTS = "It concerns only a connection, whose unsettled messages return to their queues."
ANSWERS = "Only the broker sends it."
ACCESS = "It changes only who may do what."
ROUTES = "It only ends or adds a route for future messages."
TRANSACTS = "It only groups sends and acknowledgements, which have rows."


def consuming(covers, receiver, *, removes=taken, **options):
    """Returns a row in which a receiver of matrix/receivers.py settles two messages."""

    async def act(scene):
        async with receiver(scene.clients, scene, window=2) as consumer:
            scene.taken |= set(map(int, await consumer.receive()))
            await consumer.acknowledge()
        assert len(scene.taken) == (0 if scene.is_paused else 2), f"it received {scene.taken}"

    return Row(covers, act, removes, protection=Protection.ALLOWS, **options)


def _add_unrouted_source(scene):
    return scene.add_source(dead_letter_exchange="amq.direct", dead_letter_routing_key=scene.name)


def releasing_letters(covers, act, *, prepare=_add_unrouted_source, **options):
    """Returns a row whose call lets another queue's dead letters into a full queue. By default,
    they wait for a binding of `amq.direct` with the queue's name as its key."""
    return Row(
        covers,
        act,
        oldest(len(FOREIGN)),
        note="letters of another queue",
        on=(FullQueue,),
        prepare=prepare,
        protection=Protection.SPARES,
        is_postponed=True,
        **options,
    )
