"""Runs one target under atheris: `python -m tests.fuzz.worker TARGET [LIBFUZZER ARGUMENT ...]`."""

from __future__ import annotations

import logging
import sys
from random import Random

import atheris  # type: ignore[import-untyped]

from tests.fuzz import protobuf_fields


def _mutate_protobuf(data: bytes, bytes_max: int, seed: int) -> bytes:
    def mutate_bytes(part: bytes) -> bytes:
        mutated: bytes = atheris.Mutate(part, min(bytes_max, 2 * len(part) + 16))
        return mutated

    random = Random(seed)
    if random.random() < 0.2:  # Malformed encodings are needed too.
        return mutate_bytes(data)
    return protobuf_fields.mutate(data, random, mutate_bytes)[:bytes_max]


def main() -> None:
    logging.disable()  # Every damaged frame would log a warning.
    with atheris.instrument_imports(include=["cluster", "node"]):
        from tests.fuzz.targets import TARGETS
    target = TARGETS[sys.argv.pop(1)]
    mutator = {"custom_mutator": _mutate_protobuf} if target.is_protobuf else {}
    atheris.Setup(sys.argv, target.check, **mutator)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
