"""Decides when a planned promotion has everything that a Kafka source will ever have.

A mirror cannot stop Kafka's clients. It waits until the source has not changed for a while, no
copied group has members, and all records and offsets are stored here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from node.api.mirrors.sources import MirrorRun, SourceError
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.log_offsets import EARLIEST, LATEST
from node.protocols.sources.kafka.connection import Brokers
from node.protocols.sources.kafka.copier import KafkaCopier, Notes, problem_of
from node.protocols.sources.kafka.offsets import list_offsets

_POLL_S = 0.25
_NAMED_MAX = 5


class Drain:
    """Takes the place of the copier's own loops."""

    def __init__(self, run: MirrorRun, brokers: Brokers, copier: KafkaCopier) -> None:
        self._run = run
        self._brokers = brokers
        self._copier = copier
        self._ends: dict[tuple[str, int], int] | None = None
        self._offsets: dict[str, object] | None = None
        self._changed_at = 0.0
        self._change = ""  # what the source did last

    async def finish(self, quiet_s: float) -> None:
        """Returns after a round that began when the source had been unchanged for `quiet_s`."""
        now = asyncio.get_running_loop().time
        with Notes(self._run) as notes:
            while True:
                began = now()
                try:
                    obstacles, is_copied = await self._round()
                except (SourceError, RequestRefused) as error:
                    obstacles, is_copied = [problem_of(error)], False
                is_quiet = began >= self._changed_at + quiet_s
                if is_quiet and is_copied and not obstacles:
                    return
                if self._change and not is_quiet:
                    obstacles.insert(0, self._change)
                if obstacles:
                    notes.show({"": f"the promotion waits, because {'; '.join(obstacles)}"})
                elif is_copied:
                    notes.show({}, {"": f"the source must stay unchanged for {quiet_s:g} s"})
                else:
                    notes.show({})
                await asyncio.sleep(max(_POLL_S, now() - began))

    async def _round(self) -> tuple[list[str], bool]:
        """Returns what an operator has to solve, and whether all records are stored. It checks the
        records before it copies the offsets, which never pass them."""
        copier = self._copier
        await copier.copy_topics()
        places = {key: (copy.topic, copy.index) for key, copy in copier.copies.items()}
        found = await list_offsets(self._brokers, places.values(), LATEST)
        ends = {key: found[place] for key, place in places.items()}
        firsts = await list_offsets(self._brokers, places.values(), EARLIEST)
        behind = [
            copy
            for key, copy in copier.copies.items()
            if not copy.has_reached(firsts[places[key]], ends[key])
        ]
        if ends != self._ends:
            before = ends if self._ends is None else self._ends
            written = (places[key][0].name for key in ends if ends[key] != before.get(key, 0))
            self._changed("producers still write to {}; stop them", written)
        self._ends = ends
        groups = await copier.copy_groups()
        offsets: dict[str, object] = {group.name: group.offsets for group in groups}
        if offsets != self._offsets:
            former = offsets if self._offsets is None else self._offsets
            moved = (name for name in offsets if offsets[name] != former.get(name))
            self._changed("the groups {} still commit offsets; stop their consumers", moved)
        self._offsets = offsets
        staged = (g.name for g in groups if any(None in one.values() for one in g.offsets.values()))
        obstacles = [
            _about(
                "the groups {} have active members; stop their consumers",
                (group.name for group in groups if group.has_members),
            ),
            _about(
                "transactions are still open at the source in {}",
                (copy.progress.subject for copy in behind if copy.awaits_transaction),
            ),
            _about("transactions have not committed the offsets of the groups {}", staged),
            _about("the topics {} have problems", copier.topic_notes.problems),
            "some group offsets are not copied" if copier.group_notes.problems else "",
            copier.sink.first_refusal(),
        ]
        return list(filter(None, obstacles)), not behind

    def _changed(self, text: str, names: Iterable[str]) -> None:
        self._changed_at = asyncio.get_running_loop().time()
        self._change = _about(text, names) or self._change


def _about(text: str, names: Iterable[str]) -> str:
    """Puts the first names into the text. Returns an empty string if there are none."""
    listed = sorted(set(names))
    more = f" and {len(listed) - _NAMED_MAX} more" if len(listed) > _NAMED_MAX else ""
    return text.format(", ".join(listed[:_NAMED_MAX]) + more) if listed else ""
