"""Records a deployment on RabbitMQ, and then requires the same observations of quorumq."""

import time
from contextlib import closing
from typing import Any, NamedTuple

from tests.amqp.parity.comparison import PATIENCE_S
from tests.amqp.parity.deployments import known_differences
from tests.amqp.parity.deployments.management_client import Refused
from tests.amqp.parity.deployments.player import Player, ReadBack
from tests.amqp.parity.deployments.script import script
from tests.amqp.parity.deployments.situation import Observation, Situation
from tests.deployments import model as m


class Difference(NamedTuple):
    number: int  # of the observation
    step: m.Step
    path: tuple
    rabbitmq: Any
    quorumq: Any


def record(deployment, new_host):
    """Returns RabbitMQ's observations."""
    now = Situation(m.substituted(list(deployment), "@", ""))
    observations = []
    with closing(Player(new_host())) as player:
        for planned in script(now):
            for step in known_differences.avoiding(planned, now):
                answer = player.play(step)
                counts = player.host.counts() if _can_move_messages(step, now) else now.counts
                observations.append(Observation(step, answer, counts, player.new_messages()))
                now.follow(observations[-1])
    return observations


def replay(observations, new_host, patience_s=PATIENCE_S):
    """Returns the differences, up to the first step after which a message is in another place."""
    now = Situation([one.step for one in observations])
    differences = []
    with closing(Player(new_host())) as player:
        for number, theirs in enumerate(observations):
            if isinstance(theirs.step, m.DeclareQueue) and isinstance(theirs.answer, Refused):
                continue
            ours = theirs._replace(answer=player.play(theirs.step))
            if _can_move_messages(theirs.step, now):
                ours = _observe(player, ours.answer, theirs, patience_s)
            now.follow(theirs)
            has_diverged = _places(theirs) != _places(ours)
            view = _places if has_diverged else _details
            found = [
                Difference(number, theirs.step, *one) for one in _compare(view(theirs), view(ours))
            ]
            differences += [
                one for one in found if has_diverged or not known_differences.is_known(one, now)
            ]
            if has_diverged:
                break
    return differences


def _can_move_messages(step, now):
    """Counting costs more than most steps do, so it is left to the next step that needs it."""
    match step:
        case ReadBack() | m.Revoke() | m.Grant():
            return False
        case m.Bind() | m.Unbind() | m.DeclareExchange() | m.DeleteExchange():
            return any(count.waiting_dead_letters for count in now.counts.values())
        case m.Disconnect():
            return now.held[step.consumer] or isinstance(now.consumers[step.consumer], m.Subscribe)
    return True


def _observe(player, answer, expected, patience_s):
    """Waits until the messages are where RabbitMQ has them.

    The counts include dead letters on their way, so they do not agree before those have arrived.
    """
    messages = {}
    started = time.monotonic()
    while True:
        counts = player.host.counts()
        for consumer, new in player.new_messages().items():
            messages.setdefault(consumer, []).extend(new)
        observed = Observation(expected.step, answer, counts, messages)
        waited_s = time.monotonic() - started
        if _places(observed) == _places(expected) or waited_s > patience_s:
            return observed
        time.sleep(min(0.002 + waited_s, 1))


def _places(observation):
    bodies = {name: [one["body"] for one in new] for name, new in observation.messages.items()}
    is_refused = isinstance(observation.answer, Refused) and not isinstance(
        observation.step, m.Publish
    )
    return {"refused": is_refused, "counts": observation.counts, "bodies": bodies}


def _details(observation):
    answer = observation.answer
    return {
        "answer": repr(answer) if isinstance(answer, Refused) else answer,
        "messages": observation.messages,
    }


def _compare(theirs, ours, path=()):
    """Yields the path and both values of each difference between two nested values."""
    if theirs == ours:
        return
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for key in theirs | ours:
            yield from _compare(theirs.get(key), ours.get(key), (*path, key))
    elif type(theirs) is type(ours) is list and len(theirs) == len(ours) and type(ours[0]) is dict:
        yield from _compare(dict(enumerate(theirs)), dict(enumerate(ours)), path)
    else:
        yield path, theirs, ours
