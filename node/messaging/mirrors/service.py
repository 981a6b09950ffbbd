"""Creates, describes and changes mirrors, and owns the tasks that run them on this node.

The requests only change a mirror's row in the catalog, on which coordinator.py then acts. A row has
a `peer_cluster_id` if the other side is a quorumq cluster.

A *promotion* ends the copying and makes the copies writable. A planned one begins in the phase
DRAINING, which copies the rest, and a forced one in HALTING. Despite the name, `config.drain` is
another matter: such a mirror, a *drain*, removes the messages from the queues of its source.
A *conflict* is a local row that is in the way of a copy. A replaced topic is *set aside*, which
keeps it in SET_ASIDE_NAMESPACE until it expires or is deleted.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from urllib.parse import urlsplit

from cluster.controller.commands import Done
from node.base.consent import offer_consent, parsed, refuse_data_loss, require_covered
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.base.rpc.peer_channel import NodeChannels
from node.base.tls.mirror_login import SourceSecurity, guard_first_login, tls_context
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.coordinator import RETRY_S_MAX, MirrorCoordinator
from node.messaging.mirrors.failback.extents import Extents
from node.messaging.mirrors.failback.replacement import is_conflict
from node.messaging.mirrors.feed.catalog import CatalogFeed, check_new_selection
from node.messaging.mirrors.feed.logs import LogFeed
from node.messaging.mirrors.feed.streams import FeedStreams
from node.messaging.mirrors.places import CopiedPlaces
from node.messaging.mirrors.progress import ProgressBoard
from node.messaging.mirrors.promotion import Promoter
from node.messaging.mirrors.promotion_checks import promotion_impact, require_promotion_consent
from node.messaging.mirrors.run import (
    DrainingDriver,
    MirrorRun,
    MirrorTools,
    NamespacedDriver,
    RateLimits,
    SourceDriver,
    SourceError,
)
from node.messaging.mirrors.standby.driver import REPLACE_FLAG, StandbyDriver
from node.messaging.mirrors.standby.followers import Followers
from node.messaging.mirrors.standby.link import Connect
from node.messaging.mirrors.status import add_own_records, describe, report_losses
from node.messaging.transactions.inspection import TransactionInspector
from node.store.metadata.mirrors.commands import PutMirror, SetAside
from node.store.metadata.mirrors.model import (
    FOLLOWING_PHASES,
    OUTGOING_PHASES,
    SET_ASIDE_NAMESPACE,
    Conflicts,
    MirrorPhase,
    StoredMirror,
)
from node.store.metadata.topics.model import is_short_name
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact

PLAN_ITEMS_MAX = 1_000
CONFIG_BYTES_MAX = 256 << 10  # with the secrets
_NAME = re.compile(r"[A-Za-z0-9._-]{1,100}")
_SECRET_PARAMETER = re.compile(r"pass|secret|token", re.IGNORECASE)
_DRAINING_SCHEMES = "amqp://", "openwire://", "stomp://", "sqs://"


class MirrorService:
    """The API of mirrors. `drivers` maps the scheme of a source's address to a driver factory."""

    def __init__(
        self,
        context: MirrorContext,
        transactions: TransactionInspector,
        channels: NodeChannels,
        connect: Connect,
    ) -> None:
        self._context = context
        self._catalog = context.catalog
        self.tools = tools = MirrorTools(context, ProgressBoard(context), RateLimits(context))
        self._connect = connect
        self.extents = Extents(context)
        self.catalog_feed = CatalogFeed(context)
        self.feed = FeedStreams(context, LogFeed(context, transactions), channels)
        self._standby = standby = StandbyDriver(connect, self.extents)
        self.drivers: dict[str, Callable[[], SourceDriver]] = {"quorumq": lambda: standby}
        places = CopiedPlaces(context)
        # These two start their own tasks.
        Followers(tools, places, connect)
        MirrorCoordinator(tools, Promoter(context, places), self._driver, standby.lift_hand_over)

    def _driver(self, config: pb.MirrorConfig) -> SourceDriver:
        if (new_driver := self.drivers.get(config.source.partition("://")[0])) is None:
            schemes = ", ".join(f"{scheme}://" for scheme in self.drivers)
            raise bad_request("config.source", f"must begin with one of {schemes}")
        return new_driver()

    async def create(self, request: pb.CreateMirrorRequest, call: Call) -> pb.CreateMirrorResponse:
        """Checks the source and stores the mirror. A dry run returns the plan instead."""
        deadline = Deadline.of(call)
        driver = self._driver(request.config)
        if not request.config.allow_plaintext:
            request.config.allow_plaintext = False  # It is absent in the mirrors of older releases.
        _check_creation(request)
        await self._context.access.current(deadline)
        if isinstance(driver, NamespacedDriver) and not request.config.target_namespace:
            request.config.target_namespace = self._implied_namespace(request, driver)
        _check_namespaces(request.config)
        if isinstance(driver, DrainingDriver) and not request.config.allow_data_loss:
            request.config.allow_data_loss = False  # It is absent in the drains of older releases.
        row = StoredMirror(
            name=request.name,
            phase=MirrorPhase.RUNNING,
            config=request.config.SerializeToString(deterministic=True),
            secrets=request.secrets.SerializeToString(deterministic=True),
        )
        row = self._context.labelled(row)
        response = pb.CreateMirrorResponse()
        if request.dry_run or not self._is_repeated_creation(row):
            run = MirrorRun(self.tools, row)
            try:
                async with asyncio.timeout(deadline.left_s() * 0.9):
                    row = replace(row, peer_cluster_id=await driver.check(run))
                    if isinstance(driver, DrainingDriver):
                        response.impact.CopyFrom(await driver.estimate(run))
                    if request.dry_run:
                        await _plan(driver, MirrorRun(self.tools, row), response)
                        return response
            except TimeoutError:
                raise _unusable(run, "it did not answer in time") from None
            except SourceError as error:
                raise _unusable(run, str(error)) from error
            if not request.config.allow_data_loss:
                refuse_data_loss(response.impact, "this drain", "config.allow_data_loss")
            if request.consent:
                require_covered(request.consent, response.impact, "this drain")

            def make() -> PutMirror:
                return PutMirror(
                    mirror=self._find(row.name) if self._is_repeated_creation(row) else row
                )

            await self._context.access.submit(make, Done, deadline)
        response.mirror.CopyFrom(await describe(self.tools, self._find(row.name)))
        return response

    def _implied_namespace(self, request: pb.CreateMirrorRequest, driver: NamespacedDriver) -> str:
        """Returns the `target_namespace` for a request without one. Empty means `default`."""
        if (existing := self._catalog.mirror_by_name.get(request.name)) is not None:
            config = pb.MirrorConfig.FromString(existing.config)
            if config.source == request.config.source and not config.target_namespace:
                return ""  # An earlier release may have created it, and a repeat must match.
        namespace = driver.namespace_of(request.config.source)
        return "" if namespace == "default" else namespace

    def _is_repeated_creation(self, row: StoredMirror) -> bool:
        """Returns whether the creation is a repeat. Raises RequestRefused if the name is taken."""
        existing = self._catalog.mirror_by_name.get(row.name)
        is_same = existing and _definition(existing) == _definition(row)
        if existing and not (is_same and existing.phase in FOLLOWING_PHASES):
            text = f"there is another mirror {row.name}; delete it first, or choose another name"
            raise RequestRefused("ALREADY_EXISTS", text)
        return existing is not None

    def _find(self, name: str) -> StoredMirror:
        if (row := self._catalog.mirror_by_name.get(name)) is None:
            raise RequestRefused("MIRROR_NOT_FOUND", f"there is no mirror {name[:200]}")
        return row

    async def _current(self, name: str, call: Call) -> StoredMirror:
        await self._context.access.current(Deadline.of(call))
        return self._find(name)

    async def get(self, request: pb.GetMirrorRequest, call: Call) -> pb.GetMirrorResponse:
        await self._context.access.fresh(Deadline.of(call))
        row = self._find(request.name)
        mirror = await describe(self.tools, row)
        await add_own_records(mirror, MirrorRun(self.tools, row), self.extents, self._connect)
        impact = await promotion_impact(self._context, row) if request.estimate_promotion else None
        return pb.GetMirrorResponse(mirror=mirror, impact=impact)

    async def list(self, _request: pb.ListMirrorsRequest, call: Call) -> pb.ListMirrorsResponse:
        await self._context.access.fresh(Deadline.of(call))
        rows = [row for _, row in sorted(self._catalog.mirror_by_name.items())]
        mirrors = await ask_each(rows, lambda row: describe(self.tools, row))
        for mirror in mirrors:
            del mirror.parts[:]
        return pb.ListMirrorsResponse(mirrors=mirrors)

    async def alter(self, request: pb.AlterMirrorRequest, call: Call) -> pb.AlterMirrorResponse:
        row = _require_following(await self._current(request.name, call))
        new = _altered(row, request)
        if request.consent:
            impact = await self._alteration_impact(row, new, Deadline.of(call))
            require_covered(request.consent, impact, "this drain")
        is_resumed = request.HasField("paused") and not request.paused
        if is_resumed:
            new = self._context.labelled(new)
        if request.replace_conflicts and row.peer_cluster_id:  # Its driver does the work.
            new = new.with_rescan(Conflicts.REPLACE)
        elif request.replace_conflicts:
            await self._set_conflicts_aside(row, Deadline.of(call))
            new = new.with_rescan(row.rescan.conflicts)
        elif is_resumed and self._catalog.row_problems(row.number, 1):
            new = new.with_rescan(row.rescan.conflicts)
        await self._context.change(new)
        return pb.AlterMirrorResponse(mirror=await describe(self.tools, self._find(row.name)))

    async def preview_alteration(
        self, request: pb.PreviewMirrorAlterationRequest, call: Call
    ) -> pb.PreviewMirrorAlterationResponse:
        row = _require_following(await self._current(request.alteration.name, call))
        new = _altered(row, request.alteration)
        impact = await self._alteration_impact(row, new, Deadline.of(call))
        return pb.PreviewMirrorAlterationResponse(impact=impact)

    async def _alteration_impact(
        self, row: StoredMirror, new: StoredMirror, deadline: Deadline
    ) -> PolicyImpact:
        """Only a drain that becomes free to lose data can delete anything."""
        run = MirrorRun(self.tools, new)
        was_allowed = pb.MirrorConfig.FromString(row.config).allow_data_loss
        driver = self._driver(run.config)
        if was_allowed or not run.config.allow_data_loss or not isinstance(driver, DrainingDriver):
            return PolicyImpact()
        try:
            async with asyncio.timeout(deadline.left_s() / 2):
                return await driver.estimate(run)
        except TimeoutError, SourceError:  # The change itself does not need the source.
            impact = PolicyImpact(may_delete_data=True, incomplete_resources=1)
            impact.warnings.append("the backlog at the source could not be counted")
            offer_consent(impact, {}, omits_resources=True)
            return impact

    async def _set_conflicts_aside(self, row: StoredMirror, deadline: Deadline) -> None:
        keep_ms = MirrorRun(self.tools, row).keep_deleted_ms
        for problems in self._catalog.row_problem_pages(row.number):
            topic_ids = tuple(filter(None, (problem.topic_id for problem in problems)))
            command = partial(SetAside, mirror=row.number, topic_ids=topic_ids, keep_ms=keep_ms)
            await self._context.access.submit(command, Done, deadline)

    async def promote(
        self, request: pb.PromoteMirrorRequest, call: Call
    ) -> pb.PromoteMirrorResponse:
        row = await self._current(request.name, call)
        if row.phase in (*OUTGOING_PHASES, MirrorPhase.DELETING):
            _require_following(row)  # This raises the error for the phase.
        parsed(request.consent)  # An invalid one must not be stored.
        is_repeat = row.phase is MirrorPhase.DRAINING and not request.force
        if row.phase in FOLLOWING_PHASES and not is_repeat:
            await self._begin_promotion(row, request, call)
        elif is_repeat:
            await self._renew_consent(row, request)
        return pb.PromoteMirrorResponse(mirror=await describe(self.tools, self._find(row.name)))

    async def _renew_consent(self, row: StoredMirror, request: pb.PromoteMirrorRequest) -> None:
        """Passes a later confirmation to the check at the end of a planned promotion."""
        report = pb.MirrorPromotion.FromString(row.promotion)
        is_checked = report.consent or pb.MirrorConfig.FromString(row.config).drain
        is_new = request.allow_data_loss or request.consent not in (b"", report.consent)
        if is_checked and is_new and not report.allow_data_loss:
            report.allow_data_loss = request.allow_data_loss
            report.consent = request.consent
            await self._context.change(row, promotion=report.SerializeToString())

    async def _begin_promotion(
        self, row: StoredMirror, request: pb.PromoteMirrorRequest, call: Call
    ) -> None:
        if self._context.is_inherited(row) and not request.force:
            raise _conflict(row, "was started under another cluster_label; resume it, or force it")
        await require_promotion_consent(self._context, row, request)
        report = pb.MirrorPromotion(is_forced=request.force, began_at_ms=self._context.now_ms())
        report.allow_data_loss = request.allow_data_loss
        report.consent = request.consent
        report.machine_version = self._catalog.counters.machine_version
        if request.force:
            await report_losses(self.tools, row, report)
        elif not row.is_replacing:
            blocker = await self._blocker(row, call)
            if blocker:
                text = f"has not copied everything ({blocker}); solve that, or force it"
                raise _conflict(row, text)
        phase = MirrorPhase.HALTING if request.force else MirrorPhase.DRAINING
        await self._context.change(row, phase=phase, promotion=report.SerializeToString())

    async def _blocker(self, row: StoredMirror, call: Call) -> str:
        """Returns a problem that a planned promotion would wait for in vain."""
        for problem in self._catalog.row_problems(row.number, 1):
            remedy = f"; see `mirror resume {REPLACE_FLAG}`" if is_conflict(problem) else ""
            return f"{problem.subject}: {problem.message}{remedy}"
        for note in (await describe(self.tools, row)).problems:
            if REPLACE_FLAG in note.message:
                return f"{note.subject}: {note.message}".removeprefix(": ")
        if not row.peer_cluster_id:  # Another kind of broker never becomes read-only.
            return ""
        patience = Deadline(min(RETRY_S_MAX + 1, Deadline.of(call).left_s() / 2))
        return await self._standby.lasting_problem(MirrorRun(self.tools, row), patience)

    async def delete(self, request: pb.DeleteMirrorRequest, call: Call) -> pb.DeleteMirrorResponse:
        row = await self._current(request.name, call)
        if row.phase in (MirrorPhase.DRAINING, MirrorPhase.HALTING, MirrorPhase.RELEASING):
            raise _conflict(row, "is being promoted")
        if row.phase is not MirrorPhase.DELETING:
            if row.topics and not request.delete_topics:
                text = (
                    f"has {row.topics} read-only topics; promote it first, or delete them with it"
                )
                raise _conflict(row, text)
            if row.set_aside_topics and not request.delete_topics:
                text = (
                    f"keeps {row.set_aside_topics} topics in the namespace {SET_ASIDE_NAMESPACE},"
                    " which may be the only copies; back up what you need, and delete them with it"
                    " (--delete-topics)"
                )
                raise _conflict(row, text)
            await self._context.change(row, phase=MirrorPhase.DELETING)
        return pb.DeleteMirrorResponse()


def _definition(row: StoredMirror) -> tuple[pb.MirrorConfig, bytes]:
    """Returns the fields that must be equal for a creation to count as a repeat."""
    config = pb.MirrorConfig.FromString(row.config)
    config.ClearField("allow_data_loss")
    config.ClearField("allow_plaintext")
    config.DiscardUnknownFields()  # the label
    return config, row.secrets


async def _plan(driver: SourceDriver, run: MirrorRun, response: pb.CreateMirrorResponse) -> None:
    async with aclosing(driver.plan(run)) as items:
        async for item in items:
            if len(response.plan) == PLAN_ITEMS_MAX:
                response.is_plan_partial = True
                return
            response.plan.append(item)


def _altered(row: StoredMirror, request: pb.AlterMirrorRequest) -> StoredMirror:
    """Returns the mirror with the requested settings. Raises RequestRefused."""
    new = row
    config = pb.MirrorConfig.FromString(row.config)
    if request.HasField("paused"):
        if request.paused and row.phase is MirrorPhase.DRAINING:
            raise _conflict(row, "is being promoted; resume it to cancel that")
        phase = MirrorPhase.PAUSED if request.paused else MirrorPhase.RUNNING
        new = replace(new, phase=phase, promotion=b"")
    if request.HasField("bytes_per_s"):
        config.bytes_per_s = request.bytes_per_s
        new = replace(new, config=config.SerializeToString(deterministic=True))
    if request.HasField("allow_data_loss"):
        if not config.drain:
            raise bad_request("allow_data_loss", "applies only to a mirror that drains queues")
        config.allow_data_loss = request.allow_data_loss
        new = replace(new, config=config.SerializeToString(deterministic=True))
    if request.HasField("secrets") or request.HasField("allow_plaintext"):
        _check_size(request)
        stored = pb.MirrorSecrets.FromString(row.secrets)
        secrets = request.secrets if request.HasField("secrets") else stored
        guard_first_login(config, stored)
        if request.HasField("allow_plaintext"):
            config.allow_plaintext = request.allow_plaintext
        # Both raise RequestRefused for secrets that cannot be used.
        check_secrets = SourceSecurity if row.peer_cluster_id else tls_context
        check_secrets(config, secrets)
        new = replace(
            new,
            config=config.SerializeToString(deterministic=True),
            secrets=secrets.SerializeToString(deterministic=True),
        )
    return new


def _check_creation(request: pb.CreateMirrorRequest) -> None:
    config = request.config
    if not _NAME.fullmatch(request.name):
        raise bad_request("name", "must have 1 to 100 characters of A-Za-z0-9._-")
    _check_size(request)
    check_new_selection(config)
    try:
        query = urlsplit(config.source).query
    except ValueError:
        raise bad_request("config.source", "is not an address") from None
    if "@" in config.source or _SECRET_PARAMETER.search(query):
        raise bad_request("config.source", "must not contain a login; use `user` and `secrets`")
    tls_context(config, request.secrets)
    if config.source.startswith(_DRAINING_SCHEMES) and not (config.drain or request.dry_run):
        text = "is required (--drain), because this mirror removes the messages from its source"
        raise bad_request("config.drain", text)
    if config.keep_deleted_ms < 0:
        raise bad_request("config.keep_deleted_ms", "is negative")


def _check_namespaces(config: pb.MirrorConfig) -> None:
    for namespace in filter(None, (*config.namespaces, config.target_namespace)):
        if not is_short_name(namespace) or namespace == SET_ASIDE_NAMESPACE:
            raise bad_request("config.namespaces", f"{namespace[:200]!r} cannot be mirrored")


def _check_size(request: pb.CreateMirrorRequest | pb.AlterMirrorRequest) -> None:
    if request.ByteSize() > CONFIG_BYTES_MAX:
        raise bad_request("config", f"and the secrets have more than {CONFIG_BYTES_MAX} bytes")


def _require_following(row: StoredMirror) -> StoredMirror:
    """Returns the row of a mirror that still follows its source, or raises RequestRefused."""
    if row.phase in OUTGOING_PHASES:
        raise _conflict(row, "belongs to another cluster, which copies this one")
    if row.phase not in FOLLOWING_PHASES:
        raise _conflict(row, "has ended; to copy its source again, delete it and create it anew")
    return row


def _conflict(row: StoredMirror, why: str) -> RequestRefused:
    return RequestRefused("OPERATION_CONFLICT", f"mirror {row.name} {why}")


def _unusable(run: MirrorRun, why: str) -> RequestRefused:
    return RequestRefused("BAD_CONFIG", f"{run.config.source[:200]} cannot be mirrored: {why}")
