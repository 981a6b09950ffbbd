"""Takes a standalone node from one version of its definitions file to the next. See start.py."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Protocol

from cluster.tasks import TaskGroup
from node.base.node_warnings import NodeWarnings
from node.base.startup import using_folder
from node.definitions.descriptions import changed_settings, label
from node.definitions.errors import DefinitionsRefused
from node.definitions.parse import sections as s
from node.definitions.plan.planner import Change, Item, Planner, Selection, everything
from node.definitions.plan.state import ClusterState
from node.definitions.plan.users import list_users
from node.definitions.rabbitmq.export import permission_item
from node.definitions.source import DefinitionsSource, Outcome
from node.definitions.standalone.fingerprints import Fingerprints
from node.protocols.amqp.vhosts import vhost_of
from node.store.metadata.catalog import TopicCatalog
from node.store.storage import standalone
from node.store.storage.folder import DataFolder
from quorumq import Client

logger = logging.getLogger(__name__)

_EMPTY_VOLUME_ADVICE = (
    ". No client has used this volume; delete it if an earlier attempt has left a conflict"
)
_LINES_MAX = 50
_REVIEW_PAUSE_S = 1.0
_REVIEW_PAUSE_FACTOR = 20  # Comparisons take at most this fraction of the time.


class StandaloneNode(Protocol):
    """Lists the parts of a starting node that an update uses."""

    @property
    def catalog(self) -> TopicCatalog: ...

    @property
    def folder(self) -> DataFolder: ...

    @property
    def warnings(self) -> NodeWarnings: ...

    @property
    def tasks(self) -> TaskGroup: ...


class Update:
    """Takes a node from the `applied` version of its definitions to the `wanted` one."""

    def __init__(
        self,
        name: str,
        diff_command: str,
        source: DefinitionsSource,
        node: StandaloneNode,
        client: Client,
        applied: Fingerprints,
        wanted: Fingerprints,
    ) -> None:
        self._name = name
        self._diff_command = diff_command
        self._source = source
        self._node = node
        self._client = client
        self._applied = applied
        self._wanted = wanted
        # The definitions that `cluster health` reports, or None if they could not be compared.
        self._unapplied: set[Item] | None = set()
        self._departed: set[Item] = set()  # See Fingerprints.departed.
        # The rights that returning users still have. The file may now grant them fewer.
        self._former_rights: set[Item] = set()

    def _has_changed(self, item: Item, setting: str = "") -> bool:
        return item in self._former_rights or self._wanted.differs(self._applied, item, setting)

    def skip(self) -> None:
        logger.info("the definitions in %s have not changed, and are not applied", self._name)
        self._store_or_warn(self._wanted)  # Another release may compute other fingerprints.

    async def apply_all(self, default_user: str) -> None:
        """Completes the first start, which may have been interrupted, even with another file."""
        is_repeated = bool(self._applied.items)
        with using_folder(self._node.folder.path):
            self._store(self._wanted.attempted(self._applied))
        try:
            await self._disable_departed_users(default_user)
            trial = await self._compare(self._has_changed)
            self._log_all(trial.notes)
            trial.raise_problems("nothing was changed")
            outcome = await self._source.apply(self._client, trial)
            outcome.raise_problems("a part was applied")
            await self._enable_returned_users()
        except DefinitionsRefused as refused:
            advice = _EMPTY_VOLUME_ADVICE if is_repeated else ""
            raise DefinitionsRefused(f"{self._name}: {refused}{advice}", refused.problems) from None
        with using_folder(self._node.folder.path):
            self._store(self._wanted)
        count = len(outcome.planner.changes)
        logger.info("applied the definitions in %s: %d changes", self._name, count)

    async def adopt(self) -> None:
        """Serves a volume without fingerprints, on which any difference may be an operator's."""
        logger.info(
            "this volume has no record of earlier definitions, so only future changes of %s are"
            " applied",
            self._name,
        )
        self._applied = self._wanted
        try:
            trial = await self._compare(everything)
            self._log_differences(trial)
            self._unapplied = _differing(trial)
            self._wanted = self._wanted.with_inherited(self._unapplied)
        except Exception as error:  # Nothing may keep a node with data from starting.
            logger.warning("cannot compare %s with this node: %s", self._name, error)
        self._store_or_warn(self._wanted)
        self._report()

    async def apply_changes(self, default_user: str) -> None:
        try:
            await self._disable_departed_users(default_user)
            await self._make_possible_changes()
            await self._replace_imported_passwords()
            await self._enable_returned_users()
            await self._log_what_stays()
            pending = await self._record_progress()
            trial = await self._compare(everything)
            self._log_differences(trial)
            refused = {item for item, _ in trial.planner.refusals}
            inherited = self._applied.inherited_among(_differing(trial))
            self._record_inherited(inherited)
            self._unapplied = pending | refused | inherited
        except Exception as error:  # Nothing may keep a node with data from starting.
            logger.warning("cannot apply %s; the next start tries again: %s", self._name, error)
            self._unapplied = None
        self._report()

    async def _disable_departed_users(self, default_user: str) -> None:
        leaving: list[Item] = []
        for user in await list_users(self._client.security):
            item = Item("user", "", user.name)
            has_left = self._applied.has(item) and not self._wanted.has(item)
            if user.is_disabled and self._applied.has_departed(item):
                self._departed.add(item)
            elif has_left and not user.is_disabled and user.name != default_user:
                leaving.append(item)
        # After a crash, a disabled user that is not recorded would count as an operator's doing.
        self._record_departed(self._departed.union(leaving))
        for item in leaving:
            await self._client.security.alter_user(item.name, disabled=True)
            logger.warning("disabled %s, which is no longer in %s", label(item), self._name)
        await self._find_former_rights()

    async def _find_former_rights(self) -> None:
        names = {item.name for item in self._departed if self._wanted.has(item)}
        if not names:
            return
        state = ClusterState(())
        await state.load(self._client, with_access=True)
        for item, entry in state.sections[s.ACLS].items():
            if entry.principal in names and not entry.deny:
                self._former_rights |= {item, permission_item(entry)}

    async def _enable_returned_users(self) -> None:
        """A user whose new password or rights were refused stays disabled until a later start."""
        returned = {item for item in self._departed if self._wanted.has(item)}
        if not returned:
            return
        pending = _differing(await self._compare(self._has_changed))
        if not pending.isdisjoint(self._former_rights):
            return
        stated = self._source.content.of(s.USERS)
        returned -= pending
        for item in sorted(returned):
            if not (item in stated and stated[item].is_disabled):
                await self._client.security.alter_user(item.name, disabled=False)
                logger.info("enabled %s, which is in %s again", label(item), self._name)
        self._record_departed(self._departed - returned)

    def _record_departed(self, users: set[Item]) -> None:
        self._departed = users
        self._wanted = self._wanted.with_departed(users)
        if self._wanted.departed != self._applied.departed:
            # The node no longer matches the earlier file, so a start with that must not skip it.
            self._store_or_warn(replace(self._applied.with_departed(users), file=""))

    async def _make_possible_changes(self) -> None:
        """Leaves out what is refused, and then checks the rest again, which may depend on it."""
        left_out: dict[Item, str] = {}

        def selects(item: Item, setting: str = "") -> bool:
            return item not in left_out and self._has_changed(item, setting)

        count = 0
        while True:
            outcome = trial = await self._compare(selects)
            if not any(map(selects, trial.refused)):
                outcome = await self._source.apply(self._client, trial)
                _log_changes(outcome.planner)
                count += len(outcome.planner.changes)
            refused = {item: text for item, text in outcome.refused.items() if selects(item)}
            if not refused:
                break
            left_out |= refused
        self._log_all([*trial.notes, *(f"not applied: {text}" for text in left_out.values())])
        logger.info("applied the definitions in %s: %d changes", self._name, count)

    async def _replace_imported_passwords(self) -> None:
        """An import of RabbitMQ's format keeps existing passwords, since it cannot compare them."""
        for item, user in self._source.content.of(s.USERS).items():
            is_from_file = self._applied.has(item) or item in self._departed
            if user.password_hash and is_from_file and self._has_changed(item):
                await self._client.security.alter_user(item.name, password_hash=user.password_hash)
                logger.info("updated %s (password: (new))", label(item))

    async def _log_what_stays(self) -> None:
        """Names the definitions that have left the file, which a start does not delete."""
        state = ClusterState(())
        await state.load(self._client, with_access=True)
        access: list[str] = []
        others: list[str] = []
        for section, values in state.sections.items():
            texts = access if section in (s.USERS, s.ACLS) else others
            for item, value in sorted(values.items()):
                if item in self._departed:
                    continue
                names = item, _imported_item(item, value)
                if any(map(self._applied.has, names)) and not any(map(self._wanted.has, names)):
                    texts.append(
                        f"no longer in {self._name}, but still on this node: {label(item)}"
                    )
        self._log_all(access)
        self._log_all(others, logging.INFO)

    async def _record_progress(self) -> set[Item]:
        """Returns the changed definitions that the node still lacks. The next start tries those."""
        trial = await self._compare(self._has_changed)
        pending = set(filter(self._has_changed, _differing(trial)))
        if returned := set(filter(self._wanted.has, self._departed)):
            users = await list_users(self._client.security)
            pending |= returned & {Item("user", "", one.name) for one in users if one.is_disabled}
        self._store_or_warn(self._wanted.except_for(pending, self._applied))
        return pending

    def _record_inherited(self, items: set[Item]) -> None:
        """Keeps the differences that an earlier release has left, so that the next start warns."""
        self._wanted = self._wanted.with_inherited(items)
        if self._wanted.inherited != self._applied.inherited:
            self._store_or_warn(self._applied.with_inherited(items))

    async def _compare(self, selects: Selection) -> Outcome:
        trial = await self._source.compare(self._client, selects)
        trial.refuse_losses()
        return trial

    def _log_differences(self, trial: Outcome) -> None:
        """Names what differs although the file has not changed it."""
        texts = {
            item: f"it would have {change.outcome} {_described(item, change)}"
            for item, change in trial.planner.changes
        }
        texts |= trial.refused
        kept = (text for item, text in texts.items() if not self._has_changed(item))
        self._log_all([f"an unchanged part of {self._name} is not applied: {one}" for one in kept])

    def _log_all(self, texts: list[str], level: int = logging.WARNING) -> None:
        for text in texts[:_LINES_MAX]:
            logger.log(level, "%s", text)
        if (more := len(texts) - _LINES_MAX) > 0:
            logger.log(level, "and %d more; see `%s`", more, self._diff_command)

    def _report(self) -> None:
        self._node.warnings.register(self._warnings)
        if self._unapplied != set():
            self._node.tasks.start(self._review(), name="definitions")

    def _warnings(self) -> Iterator[str]:
        advice = f"see the node's log, and run `{self._diff_command}` where the node runs"
        if self._unapplied is None:
            yield f"the changes of {self._name} were not applied; {advice}"
        elif count := len(self._unapplied):
            yield f"{count:,} of the definitions in {self._name} are not applied; {advice}"

    async def _review(self) -> None:
        """Ends the warning when an operator has made the node match the file."""
        catalog = self._node.catalog
        version = catalog.counters.version
        pause_s = _REVIEW_PAUSE_S
        while self._unapplied != set():
            await asyncio.sleep(pause_s)
            if catalog.counters.version == version:
                continue
            version = catalog.counters.version
            began = time.monotonic()
            try:
                pending = await self._record_progress()
                differing = _differing(await self._compare(everything))
                self._record_inherited(self._applied.inherited_among(differing))
                self._unapplied = pending | (differing & (self._unapplied or set()))
            except Exception as error:  # It would stop the node.
                logger.debug("cannot compare %s with this node: %s", self._name, error)
            pause_s = max(_REVIEW_PAUSE_S, _REVIEW_PAUSE_FACTOR * (time.monotonic() - began))

    def _store_or_warn(self, fingerprints: Fingerprints) -> None:
        try:
            self._store(fingerprints)
        except OSError as error:
            logger.warning("cannot record which definitions are applied: %s", error)

    def _store(self, fingerprints: Fingerprints) -> None:
        self._applied = fingerprints
        standalone.write_fingerprints(self._node.folder, fingerprints.dump())


def _imported_item(item: Item, value: Any) -> Item:
    """Returns the name that a definition of the node has in a file of RabbitMQ's format."""
    if item.kind == "acl":
        return permission_item(value)
    if item.kind == "virtual host":
        return item._replace(name=vhost_of(item.name))
    return item._replace(namespace=vhost_of(item.namespace)) if item.namespace else item


def _differing(trial: Outcome) -> set[Item]:
    return {item for item, _ in trial.planner.changes} | trial.refused.keys()


def _log_changes(run: Planner) -> None:
    for item, change in run.changes:
        logger.info("%s %s", change.outcome, _described(item, change))


def _described(item: Item, change: Change) -> str:
    settings = ", ".join(changed_settings(item, change))
    return f"{label(item)} ({settings})" if settings else label(item)
