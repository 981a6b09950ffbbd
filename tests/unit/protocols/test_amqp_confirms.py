"""Tests that confirms in any order reach a client as exactly one outcome for each message."""

import random

import pika.frame
import pytest

from node.protocols.amqp.confirms import ConfirmSequence


def methods_of(data):
    while data:
        size, frame = pika.frame.decode_frame(data)
        data = data[size:]
        yield frame.method


@pytest.mark.parametrize("seed", range(10))
def test_each_message_is_confirmed_once_and_never_early(seed):
    chance, sequence = random.Random(seed), ConfirmSequence(3)
    sizes = [chance.randint(1, 5) for _ in range(30)]
    outcomes_of_runs = [[chance.random() < 0.8 for _ in range(size)] for size in sizes]
    runs = [(sum(sizes[:n]) + 1, outcomes) for n, outcomes in enumerate(outcomes_of_runs)]
    chance.shuffle(runs)
    unconfirmed = set(range(1, sum(sizes) + 1))
    for first, outcomes in runs:
        seen = {}
        for method in methods_of(sequence.frames(first, outcomes)):
            tag = method.delivery_tag
            for number in [n for n in unconfirmed if n <= tag] if method.multiple else [tag]:
                unconfirmed.remove(number)
                seen[number] = method.NAME == "Basic.Ack"
        assert seen == dict(enumerate(outcomes, first))
    (last,) = methods_of(sequence.frames(sum(sizes) + 1, [True] * 100))
    assert (last.delivery_tag, last.multiple) == (sum(sizes) + 100, True)
