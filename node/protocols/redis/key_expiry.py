"""Implements EXPIRE, TTL, their variants and PERSIST, alone and within MULTI.

Each change becomes an `ExpiryRule`: a deadline with the conditions NX, XX, GT or LT, which the
partition evaluates. A rule whose `ms` is 0 stands for PERSIST.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from node.api.redis_streams.entries import EXPIRED, AdmittedExpiry, Condition
from node.api.redis_streams.keys import Topic
from node.base.rpc.errors import ignoring
from node.base.work.pace import pause_if_due
from node.base.work.steps import mapped
from node.protocols.redis.command import Command
from node.protocols.redis.handlers import (
    INTEGER_MAX,
    CommandError,
    Reply,
    parse_integer,
    unless_missing,
)
from node.protocols.redis.key_commands import check_deletable, deadline_of, find_topics
from node.protocols.redis.replies import quoted
from node.protocols.redis.session import ClientSession
from node.v1.entries_pb2 import ExpiryRule

# For each command: its unit of time in milliseconds, and whether the time is relative to now.
_SETTERS = {
    "expire": (1000, True),
    "pexpire": (1, True),
    "expireat": (1000, False),
    "pexpireat": (1, False),
}
_GETTERS = {
    "ttl": (1000, True),
    "pttl": (1, True),
    "expiretime": (1000, False),
    "pexpiretime": (1, False),
}
_TTL_NO_KEY = -2
_TTL_NO_DEADLINE = -1
EXPIRY_CHANGES = (*_SETTERS, "persist")
EXPIRY_CHANGES_MAX = 1_000  # in one transaction
_CONDITIONS = {
    b"nx": Condition.UNSET,
    b"xx": Condition.SET,
    b"gt": Condition.LATER,
    b"lt": Condition.EARLIER,
}
_RETENTION_ADVICE = "'quorumq topic alter --retention' limits the age of its entries"


class ExpiryChanges:
    """The EXPIRE and PERSIST commands of one attempt at a transaction, as (name, arguments).

    The caller runs `prepare`, and `admit` again if XADDs may have created streams. It then commits
    the admitted changes, which have passed all checks, and collects the `replies`.
    """

    def __init__(
        self, session: ClientSession, commands: Sequence[tuple[str, Sequence[bytes]]]
    ) -> None:
        self._session = session
        self._commands = commands
        self._replies: list[Reply] = [0] * len(commands)  # 0 means that nothing has changed.
        self._rules: dict[bytes, dict[int, ExpiryRule]] = {}  # by key and index in `commands`
        # By key; None if there is nothing to commit. A key whose stream is missing has no entry, so
        # the next `admit` tries it again.
        self._admitted: dict[bytes, AdmittedExpiry | None] = {}

    async def prepare(self) -> None:
        """Checks the rights, before an XADD creates a stream that would then never expire."""

        steps = mapped(self._parse, range(len(self._commands)))
        await self._session.api.work.run(steps)
        await self.admit()

    async def admit(self) -> list[AdmittedExpiry]:
        """Returns the changes of the streams that exist by now."""
        for key, rules in self._rules.items():
            if key not in self._admitted:
                await self._admit(key, rules)
            await pause_if_due()
        return self.admitted

    @property
    def admitted(self) -> list[AdmittedExpiry]:
        return [expiry for expiry in self._admitted.values() if expiry is not None]

    async def replies(self) -> list[Reply]:
        """Returns the replies after the commit. If a deadline has already passed, this waits for
        the deletion, so that KEYS no longer lists the key."""
        for key, admitted in self._admitted.items():
            if admitted is not None:
                for index, outcome in zip(self._rules[key], admitted.outcomes, strict=True):
                    self._replies[index] = outcome
                may_have_passed = any(rule.ms and not rule.is_relative for rule in admitted.rules)
                if may_have_passed:  # Asking for the deadline waits for the deletion.
                    with ignoring("NO_LEADER", "PERMISSION_DENIED"):
                        await deadline_of(self._session, admitted.topic)
        return self._replies

    def _parse(self, index: int) -> None:
        name, args = self._commands[index]
        try:
            rule = _rule(name, args, self._session.api.wall_ms())
        except CommandError as error:
            self._replies[index] = error.with_traceback(None)
        else:
            self._rules.setdefault(args[0], {})[index] = rule

    async def _admit(self, key: bytes, rules: dict[int, ExpiryRule]) -> None:
        session = self._session
        api = self._session.api.stream_entries
        # PERSIST does nothing to a key without a deadline, so the checks below do not apply.
        is_only_persist = not any(rule.ms for rule in rules.values())
        if is_only_persist and await _ttl("pttl", session, [key]) < 0:
            self._admitted[key] = None
            return
        try:
            lookup = api.find_expirable(*session.stream(key), session.new_context())
            topic: Topic | None = await unless_missing(lookup)
            if topic is not None:
                check_deletable(session, key, topic, "expire", _RETENTION_ADVICE)
                if not is_only_persist:
                    await session.keys.require_unprotected(topic, session.new_context())
                self._admitted[key] = AdmittedExpiry(topic, list(rules.values()), [])
        except CommandError as error:
            self._admitted[key] = None
            for index, rule in rules.items():
                self._replies[index] = error.with_traceback(None) if rule.ms else 0


def may_delete(name: str, request: Sequence[bytes]) -> bool:
    """Returns whether a change of the deadline may remove the key at once."""
    if name == "persist":
        return False
    _, is_relative = _SETTERS[name]
    if not is_relative:
        return True
    duration = request[2]
    return duration[:1] in (b"-", b"0")  # negative or zero


def _rule(name: str, args: Sequence[bytes], now_ms: int) -> ExpiryRule:
    if name == "persist":
        return ExpiryRule(conditions=Condition.SET)
    conditions = _conditions(args[2:])
    unit_ms, is_relative = _SETTERS[name]
    ms = parse_integer(args[1]) * unit_ms
    base_ms = now_ms if is_relative else 0
    if not -INTEGER_MAX - 1 <= ms <= INTEGER_MAX - base_ms:
        raise CommandError(f"ERR invalid expire time in '{name}' command")
    if ms <= 0:
        return ExpiryRule(ms=EXPIRED, conditions=conditions)
    return ExpiryRule(ms=ms, is_relative=is_relative, conditions=conditions)


def _conditions(words: Sequence[bytes]) -> Condition:
    conditions = Condition(0)
    for word in words:
        if (condition := _CONDITIONS.get(word[:3].lower())) is None:
            raise CommandError(f"ERR Unsupported option {quoted(word)}")
        conditions |= condition
    if Condition.UNSET in conditions and conditions != Condition.UNSET:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if Condition.LATER | Condition.EARLIER in conditions:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return conditions


async def _change(name: str, session: ClientSession, args: Sequence[bytes]) -> Reply:
    """Runs EXPIRE, one of its variants or PERSIST outside MULTI."""

    async def attempt() -> Reply:
        changes = ExpiryChanges(session, [(name, args)])
        await changes.prepare()
        if admitted := changes.admitted:
            api = session.api
            context = session.new_context()
            await api.stream_entries.add_atomically((), (), api.transactions, context, admitted)
        return (await changes.replies())[0]

    reply = await unless_missing(attempt())
    if reply is None:  # The stream has expired meanwhile, and the key may name a new one.
        reply = await unless_missing(attempt()) or 0
    return reply


async def _ttl(name: str, session: ClientSession, args: Sequence[bytes]) -> int:
    (topic,) = await find_topics(session, args)
    expiry = None if topic is None else await deadline_of(session, topic)
    if expiry is None:
        return _TTL_NO_KEY
    if not expiry.deadline_ms:
        return _TTL_NO_DEADLINE
    unit_ms, is_relative = _GETTERS[name]
    base_ms = expiry.now_ms if is_relative else 0
    time_ms = max(0, expiry.deadline_ms - base_ms)
    return (time_ms + unit_ms // 2) // unit_ms  # rounded to the nearest unit


COMMANDS = (
    *(Command(name, -3, partial(_change, name), "write fast", (1, 1)) for name in _SETTERS),
    *(Command(name, 2, partial(_ttl, name), "readonly fast", (1, 1)) for name in _GETTERS),
    Command("persist", 2, partial(_change, "persist"), "write fast", (1, 1)),
)
