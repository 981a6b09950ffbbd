"""Implements EXPIRE, TTL, their variants and PERSIST, alone and within MULTI.

Each change becomes an `ExpiryRule`: a deadline with the conditions NX, XX, GT or LT, which the
partition evaluates. A place is the index of a command among those of its transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from node.api.redis_streams.entries import EXPIRED, AdmittedExpiry, Condition
from node.api.redis_streams.keys import Topic
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.steps import weighed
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

# A form of time has a unit in milliseconds, and says whether it counts from the present.
_TIME_FORMS = (1000, True), (1, True), (1000, False), (1, False)
_SETTERS = dict(zip(("expire", "pexpire", "expireat", "pexpireat"), _TIME_FORMS, strict=True))
_GETTERS = dict(zip(("ttl", "pttl", "expiretime", "pexpiretime"), _TIME_FORMS, strict=True))
EXPIRY_CHANGES = (*_SETTERS, "persist")
EXPIRY_CHANGES_MAX = 1_000  # in one transaction
_CONDITIONS = {
    b"nx": Condition.UNSET,
    b"xx": Condition.SET,
    b"gt": Condition.LATER,
    b"lt": Condition.EARLIER,
}
_KEYS_PER_TURN = 16
_RETENTION_ADVICE = "'quorumq topic alter --retention' limits the age of its entries"


class ExpiryChanges:
    """Takes commands, each as its name and its arguments, through one attempt of a transaction."""

    def __init__(
        self, session: ClientSession, commands: Sequence[tuple[str, Sequence[bytes]]]
    ) -> None:
        self._session = session
        self._commands = commands
        self._replies: list[Reply] = [0] * len(commands)
        self._rules: dict[bytes, dict[int, ExpiryRule]] = {}  # by key and place
        self._admitted: dict[bytes, AdmittedExpiry | None] = {}

    async def prepare(self) -> None:
        """Checks the rights, before an XADD creates a stream that would then never expire."""
        commands = self._commands
        steps = weighed(self._parse, range(len(commands)), lambda n: 3 + len(commands[n][1]))
        await self._session.api.work.run(steps)
        await self.admit()

    async def admit(self) -> list[AdmittedExpiry]:
        """Returns the changes of the streams that exist by now."""
        for key, rules in self._rules.items():
            if key not in self._admitted:
                await self._admit(key, rules)
            if len(self._rules) > _KEYS_PER_TURN:
                await asyncio.sleep(0)
        return self.admitted

    @property
    def admitted(self) -> list[AdmittedExpiry]:
        return [one for one in self._admitted.values() if one is not None]

    async def replies(self) -> list[Reply]:
        """Follows the commit. It waits for any deletion, so that KEYS no longer lists the key."""
        for key, admitted in self._admitted.items():
            if admitted is not None:
                for place, held in zip(self._rules[key], admitted.outcomes, strict=True):
                    self._replies[place] = held
                if any(rule.ms and not rule.is_relative for rule in admitted.rules):
                    with ignoring("NO_LEADER", "PERMISSION_DENIED"):
                        await deadline_of(self._session, admitted.topic)
        return self._replies

    def _parse(self, place: int) -> None:
        name, args = self._commands[place]
        try:
            rule = _rule(name, args, self._session.api.wall_ms())
        except CommandError as error:
            self._replies[place] = error.with_traceback(None)
        else:
            self._rules.setdefault(args[0], {})[place] = rule

    async def _admit(self, key: bytes, rules: dict[int, ExpiryRule]) -> None:
        session = self._session
        api = self._session.api.stream_entries
        # PERSIST has nothing to refuse on a key without a deadline.
        if not any(rule.ms for rule in rules.values()) and await _ttl("pttl", session, [key]) < 0:
            self._admitted[key] = None
            return
        try:
            found = api.find_expirable(*session.stream(key), session.new_context())
            topic: Topic | None = await unless_missing(found)
            if topic is not None:
                check_deletable(session, key, topic, "expire", _RETENTION_ADVICE)
                self._admitted[key] = AdmittedExpiry(topic, list(rules.values()), [])
        except CommandError as error:
            self._admitted[key] = None
            for place, rule in rules.items():
                self._replies[place] = error.with_traceback(None) if rule.ms else 0


async def require_expiry(session: ClientSession, name: str) -> None:
    """Raises CommandError while the cluster has nodes that do not know the command."""
    if name not in _SETTERS:
        return
    try:
        await session.api.stream_entries.ensure_expiry()
    except RequestRefused as refused:
        if refused.reason != "FEATURE_NOT_ENABLED":
            raise
        text = f"ERR unsupported command '{name.upper()}': {refused.error.message}"
        raise CommandError(text) from None


def may_delete(name: str, request: Sequence[bytes]) -> bool:
    """Returns whether a change of the deadline may remove the key at once."""
    return name != "persist" and (not _SETTERS[name][1] or request[2][:1] in (b"-", b"0"))


def _rule(name: str, args: Sequence[bytes], now_ms: int) -> ExpiryRule:
    if name == "persist":
        return ExpiryRule(conditions=Condition.SET)
    conditions, (unit_ms, is_relative) = _conditions(args[2:]), _SETTERS[name]
    ms = parse_integer(args[1]) * unit_ms
    if not -INTEGER_MAX - 1 <= ms <= INTEGER_MAX - now_ms * is_relative:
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
    async def attempt() -> Reply:
        changes = ExpiryChanges(session, [(name, args)])
        await changes.prepare()
        if admitted := changes.admitted:
            api = session.api
            context = session.new_context()
            await api.stream_entries.add_atomically((), (), api.transactions, context, admitted)
        return (await changes.replies())[0]

    await require_expiry(session, name)
    # If the stream has expired meanwhile, the key may already name its successor.
    reply = await unless_missing(attempt())
    return (await unless_missing(attempt()) or 0) if reply is None else reply


async def _ttl(name: str, session: ClientSession, args: Sequence[bytes]) -> int:
    (topic,), (unit_ms, is_relative) = await find_topics(session, args), _GETTERS[name]
    if topic is None or (found := await deadline_of(session, topic)) is None:
        return -2
    if not found.deadline_ms:
        return -1
    return (max(0, found.deadline_ms - found.now_ms * is_relative) + unit_ms // 2) // unit_ms


COMMANDS = (
    *(Command(name, -3, partial(_change, name), "write fast", (1, 1)) for name in _SETTERS),
    *(Command(name, 2, partial(_ttl, name), "readonly fast", (1, 1)) for name in _GETTERS),
    Command("persist", 2, partial(_change, "persist"), "write fast", (1, 1)),
)
