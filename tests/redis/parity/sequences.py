"""Draws random stream commands with all their options, some of them malformed.

The stream `low` has small explicit ids. The ids of `high` lie in the future, where those that `*`
generates do not depend on the clock. The stream `clock` has only generated ids, and commands name
only those of its ids that exist or existed. The stream `none` is never created.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from tests.redis.parity.normalisation import HOUR_MS
from tests.redis.parity.wire import Command

_FIRST_MS = {"low": 1, "high": 9_000_000_000_000, "clock": 0, "none": 1}
_POLICIES = ("KEEPREF", "DELREF", "ACKED")
_NAMES = ("a", "b", "value", "key", "", "ü", "two words", "quorumq-x")
_VALUES = ("1", "007", "-0", "", "text", 'a"\\\r\n', "\udcff\x00", '{"a":1}', "é" * 200)
_BAD_WORDS = ("", "x", "-1", "1.5", "1-x", "1-2-3", "(", "(-", "-", "+", "$", "9" * 20, "COUNT")


class StepSource:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._ids: dict[str, list[str]] = {key: [] for key in _FIRST_MS}
        self._key = "low"
        self._weights: dict[Callable[[], list[Any]], float] = {
            **{self._xadd: 22, self._xrange: 6, self._xread: 4, self._xtrim: 2, self._xdel: 4},
            **{self._xsetid: 1.5, self._xgroup: 7, self._xreadgroup: 14, self._xack: 6},
            **{self._xnack: 3, self._xpending: 7, self._xclaim: 6, self._xautoclaim: 5},
            **{self._xinfo: 10, self._idempotence: 1, self._key_command: 2},
        }

    def prologue(self) -> list[list[Command]]:
        keys = ("low", "high", "clock")
        commands = [["XGROUP", "CREATE", key, "g1", "0", "MKSTREAM"] for key in keys]
        commands += [["XCFGSET", key, "IDMP-DURATION", 3600] for key in keys[1:]]
        commands.append(["XADD", "high", _FIRST_MS["high"], "a", "1"])
        return [[_encoded(command)] for command in commands]

    def epilogue(self) -> list[list[Command]]:
        return [[_encoded(["XINFO", "STREAM", key, "FULL", "COUNT", 0])] for key in _FIRST_MS]

    def draw(self) -> list[Command]:
        """Returns one command, a pipeline or a transaction."""
        kind = self._random.random()
        if kind < 0.02:
            return self._renaming()
        if kind < 0.9:
            return [self._command()]
        commands = [self._command(is_alone=False) for _ in range(self._random.randint(2, 5))]
        if kind < 0.95:
            return commands
        return [(b"MULTI",), *commands, (b"EXEC",) if kind < 0.995 else (b"DISCARD",)]

    def follow(self, step: list[Command], replies: list[Any]) -> None:
        """Notes the ids that were added, so that later commands can name them."""
        if step[-1] == (b"EXEC",) and isinstance(replies[-1], list):
            step, replies = step[1:-1], replies[-1]
        for command, reply in zip(step, replies, strict=True):
            if command[0].upper() == b"XADD" and isinstance(reply, bytes):
                self._ids[command[1].decode()].append(reply.decode())

    def _command(self, *, is_alone: bool = True) -> Command:
        self._key = self._random.choices(list(_FIRST_MS), (10, 5, 5, 1))[0]
        (draw,) = self._random.choices(list(self._weights), list(self._weights.values()))
        words = draw()
        # Whether the deliveries of one pipeline share a millisecond decides the order of CLAIM.
        if not is_alone and draw in (self._xreadgroup, self._xclaim, self._xautoclaim):
            return self._command(is_alone=False)
        if self._chance(0.1) and self._key in ("low", "none"):
            words = self._damaged(words)
        if self._chance(0.1):
            words = [w.lower() if str(w).isupper() else w for w in words]
        return _encoded(words)

    def _renaming(self) -> list[Command]:
        """Moves a stream away and back, because the ids of later commands depend on its key."""
        key, other = self._random.sample(list(_FIRST_MS), 2)
        commands = [
            [self._one("RENAME", "RENAMENX"), key, self._one("moved", "moved", key)],
            ["EXISTS", key, "moved"],
            ["XLEN", "moved"],
            ["RENAMENX", "moved", key if other == "none" else other],
            ["RENAME", "moved", key],
        ]
        if self._chance(0.3):
            commands = [["MULTI"], *commands, ["EXEC"]]
        return list(map(_encoded, commands))

    def _damaged(self, words: list[Any]) -> list[Any]:
        """Drops, replaces or adds words, but not so that an id would come from the clock."""
        first = 3 if words[0] in ("XGROUP", "XINFO") else 2
        index = self._random.randint(min(first, len(words)), len(words))
        head, bad = words[:index], self._one(*_BAD_WORDS)
        tails = ([], words[index + 1 :], [bad, *words[index + 1 :]], [bad, *words[index:]])
        damaged = head + self._one(*tails)
        is_unpredictable = "~" in words or "BLOCK" in words or "MKSTREAM" in words
        return words if is_unpredictable or (words[0], self._key) == ("XADD", "none") else damaged

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _one(self, *choices: Any) -> Any:
        return self._random.choice(choices)

    def _maybe(self, probability: float, *words: Any) -> list[Any]:
        return list(words) if self._chance(probability) else []

    def _shuffled(self, *options: list[Any]) -> list[Any]:
        return [word for option in self._random.sample(options, len(options)) for word in option]

    def _last_ms(self) -> int:
        ids = self._ids[self._key]
        return int(ids[-1].split("-")[0]) if ids else _FIRST_MS[self._key]

    def _id(self) -> str:
        ids = self._ids[self._key]
        if ids and self._chance(0.8):
            return self._one(*ids[-10:])
        if self._key == "clock" or self._chance(0.15):
            return self._one("0", "0-0", "0-1")
        ms = max(0, self._last_ms() + self._random.randint(-4, 1))
        return f"{ms}{self._one('', '-0', '-1', '-5')}"

    def _some_ids(self) -> list[str]:
        return [self._id() for _ in range(self._one(1, 1, 2, 4))]

    def _counted_ids(self) -> list[Any]:
        ids = self._some_ids()
        return ["IDS", len(ids), *ids]

    def _bound(self, infinite: str) -> str:
        return self._one(infinite, infinite, self._id(), f"({self._id()}")

    def _count(self) -> list[Any]:
        return self._maybe(0.5, "COUNT", self._one(0, 1, 1, 2, 2, 3, 100, -1))

    def _policy(self) -> list[Any]:
        return self._maybe(0.6, self._one(*_POLICIES))

    def _group(self) -> str:
        return self._random.choices(("g1", "g2", "Group 3/ü"), (12, 4, 1))[0]

    def _consumer(self) -> str:
        return self._one("ann", "ann", "bob", "bob", "Pod 7/ü", "")

    def _idle_limit(self) -> int:
        return self._one(0, 0, 0, HOUR_MS // 2, 3 * HOUR_MS // 2)

    def _trimming(self) -> list[Any]:
        limit = self._maybe(0.5, "LIMIT", self._one(0, 10))
        if self._chance(0.15):
            return [*self._one(["MAXLEN", "~", 10_000], ["MINID", "~", 0]), *limit]
        strategy, threshold = self._one(("MAXLEN", self._one(0, 3, 6, 12)), ("MINID", self._id()))
        return [strategy, *self._maybe(0.3, "="), threshold, *self._maybe(0.05, *limit)]

    def _xadd(self) -> list[Any]:
        ms = self._last_ms() + self._one(0, 0, 1, 1, 2)
        explicit = self._one(f"{ms}-*", f"{ms}-*", ms + 1, f"{ms}-{self._one(0, 1, 5)}")
        is_generated = self._key == "clock" or (self._key == "high" and self._chance(0.6))
        producer = self._one("p1", "p2")
        once = self._one(["IDMP", producer, self._one("i1", "i2", "i3")], ["IDMPAUTO", producer])
        options = self._shuffled(
            self._maybe(1 if self._key == "none" else 0.1, "NOMKSTREAM"),
            self._maybe(0.12, *self._trimming(), *self._policy()),
            self._maybe(0.15 if is_generated else 0.01, *once),
        )
        fields = [(self._one(*_NAMES), self._one(*_VALUES)) for _ in range(self._one(1, 1, 2, 3))]
        words = [word for field in fields for word in field]
        return ["XADD", self._key, *options, "*" if is_generated else explicit, *words]

    def _xrange(self) -> list[Any]:
        start, end = self._bound("-"), self._bound("+")
        words = self._one(["XRANGE", self._key, start, end], ["XREVRANGE", self._key, end, start])
        return words + self._count()

    def _streams(self, *special_ids: str) -> list[Any]:
        keys = [self._key, *self._maybe(0.2, self._one(*_FIRST_MS))]
        ids = []
        for self._key in keys:
            ids.append(self._one(*special_ids, self._id()))
        return ["STREAMS", *keys, *ids]

    def _xread(self) -> list[Any]:
        options = self._shuffled(self._count(), self._maybe(0.2, "BLOCK", 5))
        return ["XREAD", *options, *self._streams("0", "$", "+", self._one("0", ">"))]

    def _xtrim(self) -> list[Any]:
        return ["XTRIM", self._key, *self._shuffled(self._trimming(), self._policy())]

    def _xdel(self) -> list[Any]:
        if self._chance(0.5):
            return ["XDEL", self._key, *self._some_ids()]
        return ["XDELEX", self._key, *self._shuffled(self._policy(), self._counted_ids())]

    def _xsetid(self) -> list[Any]:
        self._key = self._one("low", "low", "none")
        added = self._maybe(0.4, "ENTRIESADDED", self._one(0, 5, 100))
        options = self._shuffled(added, self._maybe(0.4, "MAXDELETEDID", self._id()))
        return ["XSETID", self._key, self._one(self._id(), self._last_ms() + 1), *options]

    def _xgroup(self) -> list[Any]:
        start = [self._one("0", "$", self._id())]
        start += self._maybe(0.3, "ENTRIESREAD", self._one(0, 2, 1000, -1, -2))
        creation = start + self._maybe(0 if self._key == "none" else 0.2, "MKSTREAM")
        subcommands = [("CREATE", creation), ("SETID", start)] * 3 + [("DESTROY", [])]
        subcommands += [(name, [self._consumer()]) for name in ("CREATECONSUMER", "DELCONSUMER")]
        subcommand, rest = self._one(*subcommands)
        return ["XGROUP", subcommand, self._key, self._group(), *rest]

    def _xreadgroup(self) -> list[Any]:
        options = self._shuffled(
            self._count(),
            self._maybe(0.1, "BLOCK", 5),
            self._maybe(0.1, "NOACK"),
            self._maybe(0.12, "CLAIM", self._idle_limit()),
        )
        streams = self._streams(*">>>>>0", self._one(*">>$+"))
        # Redis 8.8 claims nothing from a stream that follows one whose history is read.
        if "CLAIM" in options and len(streams) > 3:
            streams[-2] = ">"
        return ["XREADGROUP", "GROUP", self._group(), self._consumer(), *options, *streams]

    def _xack(self) -> list[Any]:
        if self._chance(0.6):
            return ["XACK", self._key, self._group(), *self._some_ids()]
        options = self._shuffled(self._policy(), self._counted_ids())
        return ["XACKDEL", self._key, self._group(), *options]

    def _xnack(self) -> list[Any]:
        mode = self._one("SILENT", "FAIL", "FATAL")
        options = self._maybe(0.2, "RETRYCOUNT", self._one(0, 7)) + self._maybe(0.2, "FORCE")
        return ["XNACK", self._key, self._group(), mode, *self._counted_ids(), *options]

    def _xpending(self) -> list[Any]:
        words = self._maybe(0.3, "IDLE", self._idle_limit())
        words += [self._bound("-"), self._bound("+"), self._one(0, 1, 2, 100, 100, -1)]
        words += self._maybe(0.3, self._consumer())
        return ["XPENDING", self._key, self._group(), *self._maybe(0.7, *words)]

    def _xclaim(self) -> list[Any]:
        options = self._shuffled(
            self._maybe(0.4, *self._one(["IDLE", HOUR_MS], ["IDLE", 2 * HOUR_MS], ["TIME", -1])),
            self._maybe(0.2, "RETRYCOUNT", self._one(0, 7)),
            self._maybe(0.3, "FORCE"),
            self._maybe(0.3, "JUSTID"),
            self._maybe(0.1, "LASTID", self._id()),
        )
        claimer = [self._key, self._group(), self._consumer(), self._idle_limit()]
        return ["XCLAIM", *claimer, *self._some_ids(), *options]

    def _xautoclaim(self) -> list[Any]:
        claimer = [self._key, self._group(), self._consumer(), self._idle_limit()]
        options = self._shuffled(self._count(), self._maybe(0.3, "JUSTID"))
        return ["XAUTOCLAIM", *claimer, self._bound("-"), *options]

    def _xinfo(self) -> list[Any]:
        return self._one(
            ["XINFO", "STREAM", self._key],
            ["XINFO", "STREAM", self._key, "FULL", *self._count()],
            ["XINFO", "GROUPS", self._key],
            ["XINFO", "CONSUMERS", self._key, self._group()],
        )

    def _idempotence(self) -> list[Any]:
        # Redis expires such a record by the time in its id, so a background task removes a low one.
        if self._key != "low" and self._chance(0.6):
            return ["XIDMPRECORD", self._key, "p1", self._one("i1", "i4"), self._id()]
        duration = self._maybe(0.6, "IDMP-DURATION", self._one(0, 1000, 2000))
        size = self._maybe(0.6, "IDMP-MAXSIZE", self._one(0, 2, 50))
        return ["XCFGSET", self._key, *self._shuffled(duration, size)]

    def _key_command(self) -> list[Any]:
        return [self._one("XLEN", "XLEN", "XLEN", "TYPE", "EXISTS"), self._key]


def _encoded(words: list[Any]) -> Command:
    return tuple(str(word).encode(errors="surrogateescape") for word in words)
