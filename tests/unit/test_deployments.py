"""The generator of deployments and its shrinker."""

from dataclasses import replace

import pytest

from tests.deployments import model, vocabulary
from tests.deployments.choices import Repertoire
from tests.deployments.generator import generate
from tests.deployments.shrinker import shrink

EVERYTHING = Repertoire(publishers=("a", "b"), consumers=("a", "b"), origins=("a", "b"))


def drawn(repertoire, seeds):
    """Returns the step classes and queue arguments of these seeds."""
    steps = [step for seed in seeds for step in generate(seed, repertoire)]
    queues = [step for step in steps if isinstance(step, model.DeclareQueue)]
    return {*map(type, steps), *(key[2:] for queue in queues for key in queue.arguments)}


def test_a_seed_always_draws_the_same_deployment():
    assert generate(1, EVERYTHING) == generate(1, EVERYTHING) != generate(2, EVERYTHING)


@pytest.mark.longer
def test_every_step_and_argument_is_drawn():
    assert drawn(EVERYTHING, range(60)) >= {
        *model.Step.__subclasses__(),
        *vocabulary.QUEUE_ARGUMENTS,
    }


def test_what_a_player_cannot_play_is_not_drawn():
    without = {model.Restore, model.SetPolicy, model.Pause, "max-length"}
    repertoire = replace(EVERYTHING, exchange_types=(), without=without)
    assert not drawn(repertoire, range(20)) & {*without, model.Bind, model.DeclareExchange}


def test_shrinking_leaves_only_what_fails():
    def fails(steps):
        return any("m001" in getattr(step, "bodies", ()) for step in steps)

    (step,) = shrink(generate(3, replace(EVERYTHING, without={model.Subscribe})), fails)
    assert repr(step) == f"Publish({step.protocol!r}, {step.key!r}, ('m001',))"
