"""Takes one row through one scene, and judges the result."""

import asyncio
import re
from contextlib import suppress

from quorumq.errors import FailedPrecondition, NotFound
from tests.simulation.removals.scenes import Condition
from tests.simulation.removals.table import Protection

EFFECT_S = 12  # Idle expiry, compaction and the retry of a kept letter take less.
_DUE_AFTER_S = 32  # The delayed message is due when all others have been consumed.
_CALL_S_MAX = 10
_NO_SPACE = "TimeoutError|DISK_FULL|disk|STORAGE"


def label_of(table, row, kind):
    words = table.name, *row.covers.split()[:3], row.note and f"({row.note.strip()})"
    return f"{' '.join(filter(None, words))} on {kind.__name__}"


class Trial:
    def __init__(self, table, row, kind, clients, name, conditions):
        self.label = label_of(table, row, kind)
        self.scene = kind(clients, name, conditions, table.age_s + _DUE_AFTER_S)
        self._table, self._row = table, row
        self._error = ""  # of the call
        self._breakdown = ""  # the error of any other step, after which there is nothing to judge

    async def attempt(self, step, after_s):
        """Keeps a failure for the report, so that one row does not hide the faults of others."""
        await asyncio.sleep(after_s)
        if not self._breakdown:
            try:
                await step(self)
            except Exception as error:
                self._breakdown = f"{step.__name__} failed with {_text_of(error)}"

    async def set_up(self):
        scene = self.scene
        await scene.create()
        await scene.fill()
        if self._row.prepare:
            await self._row.prepare(scene)
            scene.announced.clear()
        if scene.is_paused:
            await scene.set_paused(True)
        if Condition.PROTECTED in scene.conditions:
            await scene.protect()

    async def call(self):
        try:
            async with asyncio.timeout(_CALL_S_MAX):
                await self._row.act(self.scene)
        except AssertionError:
            raise
        except Exception as error:
            self._error = _text_of(error)

    async def consume(self):
        """Runs while the disk is still full."""
        scene = self.scene
        if scene.is_paused:
            with suppress(NotFound):
                await scene.set_paused(False)
        if not self._row.is_postponed:
            await scene.consume()

    async def consume_rest(self):
        """Runs once the disk has room, and also gets the delayed message and the kept letters."""
        scene = self.scene
        if self._row.is_postponed:
            await asyncio.sleep(scene.due_in_s + EFFECT_S)
            await scene.consume()
        elif scene.delayed:
            await scene.consume_delayed()
        if scene.gone:
            await scene.consume_kept_letters()

    async def inspect(self):
        scene = self.scene
        await scene.note_events()
        if scene.is_protected:
            with suppress(FailedPrecondition):
                await scene.native.admin.delete_topic(scene.topic)
                raise AssertionError("the call has lifted the protection")

    def faults(self):
        if self._breakdown:
            yield self._breakdown
            return
        scene, error = self.scene, self._error
        if fault := self._fault_of_outcome():
            yield fault
        expected = set() if error or self._is_guarded else set(self._row.removes(scene))
        if scene.gone != expected:
            yield f"{sorted(scene.gone)} are gone instead of {sorted(expected)}"
        for source, count in scene.announced.items():
            if count != len(scene.gone) and not error:
                yield f"the {source} announced {count}, but {sorted(scene.gone)} are gone"
        if len(set(scene.received)) < len(scene.received):
            yield f"some of {scene.received} arrived twice"

    @property
    def _is_guarded(self):
        return self.scene.is_protected and self._row.protection is not Protection.ALLOWS

    def _fault_of_outcome(self):
        row, error = self._row, self._error
        is_refused = re.search(self._table.refusal, error)
        if self._is_guarded and row.protection is Protection.REFUSES and row.removes(self.scene):
            return None if is_refused else f"the protection did not refuse it: {error}"
        if self._is_guarded and is_refused and row.protection is not Protection.REFUSES:
            return None
        lacks_space = row.needs_space and Condition.FULL_DISK in self.scene.conditions
        if lacks_space and re.search(_NO_SPACE, error):
            return None
        if error and not (row.error and re.search(row.error, error)):
            return f"it failed with {error}"
        return None


def _text_of(error):
    return f"{type(error).__name__}: {error}"
