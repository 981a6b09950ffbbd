"""Runs one target under atheris: `python -m tests.fuzz.worker TARGET [LIBFUZZER ARGUMENT ...]`."""

from __future__ import annotations

import gc
import logging
import sys
from random import Random
from types import FunctionType

import atheris  # type: ignore[import-untyped]

from tests.fuzz import protobuf_fields
from tests.fuzz.target import FuzzTarget
from tests.fuzz.targets import TARGETS


def _mutate_protobuf(data: bytes, bytes_max: int, seed: int) -> bytes:
    def mutate_bytes(part: bytes) -> bytes:
        mutated: bytes = atheris.Mutate(part, min(bytes_max, 2 * len(part) + 16))
        return mutated

    random = Random(seed)
    if random.random() < 0.2:  # Malformed encodings are needed too.
        return mutate_bytes(data)
    return protobuf_fields.mutate(data, random, mutate_bytes)[:bytes_max]


def _reached_packages(target: FuzzTarget) -> set[str]:
    """Returns the broker's packages in which the target's seeds call a function."""
    seeds = target.seeds()
    target.check(seeds[0])  # This imports and starts whatever the target needs.
    packages: set[str] = set()
    sys.settrace(lambda frame, *_: packages.add(frame.f_globals.get("__package__") or ""))
    for seed in seeds:
        target.check(seed)
    sys.settrace(None)
    return {name for name in packages if name.partition(".")[0] in ("cluster", "node")}


def _instrument(packages: set[str]) -> None:
    """Instruments only these packages, because the whole broker takes longer than the fuzzing."""
    assert packages, "the seeds reach no code of the broker"
    for found in gc.get_objects():
        if type(found) is FunctionType and found.__globals__.get("__package__") in packages:
            atheris.instrument_func(found)


def main() -> None:
    logging.disable()  # Every damaged frame would log a warning.
    target = TARGETS[sys.argv.pop(1)]
    _instrument(_reached_packages(target))
    mutator = {"custom_mutator": _mutate_protobuf} if target.is_protobuf else {}
    atheris.Setup(sys.argv, target.check, **mutator)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
