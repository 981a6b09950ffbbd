"""Authenticates, authorizes and audits every call, before any service sees it.

The APIs wrap their services with `query`, `change` or `download`. Each of these calls `admit`,
which identifies the caller and returns a Ticket, and `authorize`, which applies the call's rules.

A *review* checks a ticket again after rights or credentials have changed, and revokes it if they no
longer suffice. *Forwards* are routes that deny entries follow; see node/api/auth/forwards/.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, cast

from google.protobuf.message import Message

from cluster.interfaces import StorageError
from node.api.access.reply_topics import ReplyRule
from node.api.access.rules import AccessRule, Rule, missing_right
from node.api.access.ticket import Ticket
from node.api.auth.audit import AuditLog
from node.api.auth.authenticator import GROUPS_CHANGED, Authenticator, unless_outdated
from node.api.auth.credentials import Origin, Password, ScramProof, SignedRequest
from node.api.auth.forwards.index import forwards_of
from node.api.auth.mirrored_rights import StandbyAuthorizer
from node.api.auth.options import AuthMode, SecurityOptions
from node.api.auth.permissions import ANONYMOUS, AuthMethod, Permission, Principal
from node.api.auth.quotas import PrincipalQuotas, Traffic
from node.api.consent.effects import Effect
from node.api.consent.gate import Gate
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.api.events.changes import ChangeEvents
from node.api.events.ignored_settings import IgnoredSettings
from node.api.events.reading import EventReader
from node.base.background.timing import RETRY_S, every, poll_until
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.shares import Slots
from node.log.events.service import EventLog
from node.log.redis_streams.renaming import renaming_of
from node.messaging.queues.transient.directory import TransientDirectory
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.v1.definitions_pb2 import StoredRedisKey
from quorumq.channel import CallFailed
from quorumq.v1.security_pb2 import CreateTokenResponse

type Serve[Q: Message, R] = Callable[[Q, RequestContext], Awaitable[R]]
type ApiCall[Q: Message, R] = Callable[[Q, RequestContext], Coroutine[Any, Any, R]]

REVIEW_EVERY_S = 1.0
_PAUSE_PER_TICKET_S = 100e-6  # A series of changes must not keep a node busy with reviews.
_INDEXING_PAUSE_S = 0.002
_STOP_POLL_S = 0.005
_EXPIRY_MARGIN_MS = 100  # A poll needs a moment to end.
_LATE_POLL_MS_MAX = 5_000  # On a node that has stalled, it can end this long after the expiry.
_LOADING = "this node has just loaded its catalog, and is still applying the caller's deny entries"


class TrialPassed(Exception):
    """Ends a dry run (`RequestContext.trial`) that passed authorization, before it has effects."""


class Admission:
    """Decides whether a call may start and whether it may continue.

    While authentication is disabled, it only resolves names in the caller's namespace. `gate` is
    called lazily, because the gate needs services that need this object.
    """

    def __init__(
        self,
        access: CatalogAccess,
        options: SecurityOptions,
        *,
        authenticator: Authenticator,
        audit: AuditLog,
        events: EventLog,
        counters: NodeCounters,
        transient: TransientDirectory,
        gate: Callable[[], Gate],
    ) -> None:
        self.mode = options.mode
        self.is_enabled = options.mode is not AuthMode.DISABLED
        self.hides_names = self.is_enabled and options.hides_names
        self.catalog = access.catalog
        self.authorizer = StandbyAuthorizer(access.catalog)
        self.reply_rule = ReplyRule(access.catalog, transient, hides_names=options.hides_names)
        self.quotas = PrincipalQuotas(access.catalog, counters)
        self.challenge = authenticator.challenge
        self.single_sign_on = authenticator.single_sign_on
        self.changes = ChangeEvents(access, events)
        self.events = EventReader(access, events)
        self.ignored_settings = IgnoredSettings(access, events)
        self._access = access
        self._gate = gate
        self._authenticator = authenticator
        self._audit = audit
        self._audits_changes = self.is_enabled or options.audit_file is not None
        self._counters = counters
        self._calls = Slots("calls_max", options.calls_max)
        self._running_calls = 0  # of `query`, `change` and `download`
        self._is_stopped = False
        self._tickets: dict[Ticket, None] = {}  # the running calls that reviews cover
        self._review_due = asyncio.Event()
        self._forwards_due = asyncio.Event()
        self._reviewed_changes = 0  # the catalog's `access_changes` at the last review
        self.watchers: dict[Callable[[], None], None] = {}  # called when rights may have changed

    @property
    def gate(self) -> Gate:
        return self._gate()

    async def admit(self, operation: str, context: RequestContext) -> Ticket:
        """Authenticates the caller. The ticket must be used as a context manager at once."""
        if not self.is_enabled:
            return Ticket(operation, context)
        origin = context.origin()
        try:
            await self._authenticate(context, origin)
        except RequestRefused as refused:
            self._audit.denial(operation, self._claimed(context), origin.host, refused)
            raise
        context.client.user = "" if context.principal is ANONYMOUS else context.principal.name
        user = context.principal.restricted_name
        context.restricted_user = user
        context.authorizer = self.authorizer if user else None
        if user and context.client.claim_slot is not None:
            await context.client.claim_slot(user)
        if self.quotas.claim_slot is not None:
            await self.quotas.prepare_entry(context.principal, origin.connection_id)
        self.quotas.enter(context.principal, origin.connection_id)
        if context.is_call:
            try:
                self._calls.take(user)
            except RequestRefused:
                self.quotas.leave(context.principal, origin.connection_id)
                raise
        ticket = Ticket(operation, context, origin)
        self._track(ticket)
        return ticket

    async def stop(self, *, within_s: float) -> None:
        """Rejects further calls and waits for the running ones, which still need the services."""
        self._is_stopped = True
        await poll_until(lambda: not self._running_calls, _STOP_POLL_S, Deadline(within_s))

    def replace_principal(self, connection_id: str, principal: Principal) -> None:
        """Gives the running calls of a connection newer credentials of the same principal."""
        for ticket in self._tickets:
            context = ticket.context
            is_same = context.principal.name == principal.name
            if is_same and ticket.origin.connection_id == connection_id:
                context.principal = principal

    def record_denial(self, operation: str, context: RequestContext, why: RequestRefused) -> None:
        """Audits a caller that was rejected before `admit`."""
        self._audit.denial(operation, context.principal, context.client_host(), why)

    async def authorize(self, ticket: Ticket, request: Any, *rules: Rule) -> None:
        """Qualifies the request's names in place, and raises RequestRefused if it is denied."""
        context = ticket.context
        if context.namespace != DEFAULT_NAMESPACE:  # The services assume the default.
            for rule in rules:
                if isinstance(rule, AccessRule):
                    rule.qualify(request, context)
        if context.authorizer is None:
            return
        forwards_of(self.catalog).is_serving = True
        try:
            return self._check(ticket, request, rules)
        except RequestRefused as refused:
            if refused.reason not in ("PERMISSION_DENIED", "PRODUCER_EXPIRED"):
                raise
        # This node's catalog may be behind, so a denial is checked again after catching up.
        await self.await_forwards(context)
        is_fresh = await self.refresh_rights()
        try:
            with unless_outdated(is_fresh):
                self._check(ticket, request, rules)
        except RequestRefused as refused:
            self._audit.denial(ticket.operation, context.principal, ticket.origin.host, refused)
            raise

    async def refresh_rights(self) -> bool:
        """Catches up with the rights and names that other nodes have just changed. Returns whether
        the controller has answered."""
        return await self._access.fresh(Deadline(FRESH_S))

    async def authorize_replies(
        self, ticket: Ticket, topic: str, batch: bytes | memoryview
    ) -> None:
        """Applies `reply_rule` to a batch of any size."""
        for number, rule in enumerate(self.reply_rule.parts(batch)):
            if number:
                await asyncio.sleep(0)
            await self.authorize(ticket, topic, rule)

    def query[Q: Message, R](
        self, operation: str, serve: Serve[Q, R], rule: Rule, *more: Rule
    ) -> ApiCall[Q, R]:
        """Returns an API call that admits a request and then passes it to a service."""
        return self._call(operation, (rule, *more), lambda t, request: serve(request, t.context))

    def change[Q: Message, R](
        self,
        operation: str,
        serve: Serve[Q, R],
        rule: Rule,
        *more: Rule,
        effect: Effect | None = None,
    ) -> ApiCall[Q, R]:
        """Works like `query` for a change, which passes the gate and which the audit log records.
        Raises KeyError unless node/api/consent/descriptions.py says what the operation removes."""
        self.gate.describer(operation)
        observed = partial(self.gate.run, operation, serve, effect=effect)
        if not self._audits_changes:
            return self.query(operation, observed, rule, *more)

        async def audited(ticket: Ticket, request: Q) -> R:
            context = ticket.context
            outcome = "OUTCOME_UNKNOWN"
            caller = operation, context.principal, context.client_host(), request
            self._audit.require_room()
            self._audit.change(*caller, "STARTED")
            created = ""
            try:
                # That entry must remain if the node dies after the change has committed.
                await self._audit.written()
                with AS_REFUSALS:
                    response = await observed(request, context)
                outcome = "OK"
                if isinstance(response, CreateTokenResponse):
                    created = response.token.token_id
            except RequestRefused as refused:
                outcome = refused.reason
                raise
            finally:
                self._audit.change(*caller, outcome, created=created)
            await self._audit.written()
            return response

        return self._call(operation, (rule, *more), audited)

    async def run_change[R](
        self,
        operation: str,
        context: RequestContext,
        audited: Message,
        needs: Callable[[], Iterable[Permission]],
        run: Callable[[], Awaitable[R]],
        effect: Effect | None = None,
    ) -> R:
        """Admits and runs a change that is not an RPC. The audit log shows `audited` for it."""
        call = self.change(operation, lambda *_: run(), lambda *_: needs(), effect=effect)
        return await call(audited, context)

    def download[Q: Message, M: Message](
        self,
        operation: str,
        serve: Serve[Q, M],
        *rules: Rule,
        waits_on: Callable[[Q], str] | None = None,
    ) -> ApiCall[Q, M]:
        """Works like `query` for a call that returns records, which count toward a quota.
        `waits_on` returns the topic of a long poll."""

        async def metered(ticket: Ticket, request: Q) -> M:
            context = ticket.context
            self.quotas.check(context.principal, Traffic.CONSUME)
            if waits_on is not None:
                await self.bind_to_name(ticket, waits_on(request))
            response = await ticket.guard(lambda: serve(request, context))
            if context.authorizer is not None:
                self.quotas.charge(context.principal, Traffic.CONSUME, response.ByteSize())
            return response

        return self._call(operation, rules, metered)

    async def bind_to_name(self, ticket: Ticket, topic: str) -> None:
        """Revokes a reading call if its topic, a Redis stream, is renamed. The call would otherwise
        get records sent to the new name, under its rights on the old name."""
        name = ticket.context.qualify(topic)
        row = self.catalog.topic_by_name(name)
        if row is None:
            await self._access.fresh(Deadline.of(ticket.context))
            row = self.catalog.topic_by_name(name)
        if row is not None and StoredRedisKey.FromString(row.settings).HasField("redis_key"):
            ticket.stream = row
            self._track(ticket)

    def is_loading(self, principal: Principal) -> bool:
        """Returns whether this node has yet to find out where the principal's deny entries lead."""
        is_loading = self.authorizer.is_loading(principal)
        if is_loading:
            self._forwards_due.set()
        return is_loading

    async def await_forwards(self, context: RequestContext) -> None:
        """Holds a call that this node cannot decide yet, because it has just started."""
        deadline = Deadline.of(context)
        while self.is_loading(context.principal):
            if not deadline.left_s():
                raise RequestRefused("NO_LEADER", _LOADING)
            await asyncio.sleep(RETRY_S)

    async def index_forwards(self) -> None:
        """Updates the ForwardIndex in the background, where that takes too long for a request."""
        while True:
            with suppress(StorageError):  # The next change or call causes another attempt.
                while (forwards := forwards_of(self.catalog)).has_work:
                    forwards.take_turn()
                    self.catalog_changed()
                    await asyncio.sleep(_INDEXING_PAUSE_S)
            self._forwards_due.clear()
            await self._forwards_due.wait()

    def catalog_changed(self) -> None:
        if self.is_enabled and forwards_of(self.catalog).has_work:
            self._forwards_due.set()
        if self._reviewed_changes != self.catalog.access_changes:
            self._review_due.set()

    async def review_tickets(self) -> None:
        """Revokes calls whose credentials or rights have ended since they were admitted. That
        happens right after a change, so that a call which waits leases nothing in vain."""
        alterations = 0
        while True:
            await self._review_due.wait()
            self._review_due.clear()
            has_changed = alterations != self.catalog.alterations
            has_changed |= self._reviewed_changes != self.catalog.access_changes
            self._reviewed_changes = self.catalog.access_changes
            alterations = self.catalog.alterations
            for ticket in self._tickets:
                self._revoke_if_ended(ticket, has_changed)
            if has_changed:
                for watcher in list(self.watchers):
                    watcher()
            await asyncio.sleep(min(REVIEW_EVERY_S, len(self._tickets) * _PAUSE_PER_TICKET_S))

    async def maintain(self) -> None:
        """Follows the root token's file, and frees the memory of idle principals."""
        async for _ in every(REVIEW_EVERY_S):
            self._authenticator.root_token.reload()
            self.quotas.forget_idle()
            self._review_due.set()  # Credentials also expire without a change of the catalog.

    def review(self, ticket: Ticket) -> None:
        """Reviews a call that is about to take effect, without waiting for `review_tickets`."""
        if ticket.reviewed_changes != self.catalog.access_changes:
            ticket.reviewed_changes = self.catalog.access_changes
            self._revoke_if_ended(ticket, rights_changed=True)

    def _revoke_if_ended(self, ticket: Ticket, rights_changed: bool) -> None:
        if ticket.revocation is not None:
            return
        if why := self._revocation(ticket, rights_changed):
            self._audit.denial(ticket.operation, ticket.context.principal, ticket.origin.host, why)
            ticket.revoke(why)
        elif rights_changed and ticket.stream and (why := renaming_of(self.catalog, ticket.stream)):
            ticket.revoke(why)

    def _track(self, ticket: Ticket) -> None:
        if ticket.reviewer is None:
            ticket.reviewer = self
            ticket.reviewed_changes = self.catalog.access_changes
            self._tickets[ticket] = None

    def _call[Q: Message, R](
        self, operation: str, rules: tuple[Rule, ...], run: Callable[[Ticket, Q], Awaitable[R]]
    ) -> ApiCall[Q, R]:
        async def call(request: Q, context: RequestContext) -> R:
            with AS_REFUSALS, await self.admit(context.preview or operation, context) as ticket:
                await self.authorize(ticket, request, *rules)
                if context.trial is not None:
                    context.authorizer = context.trial
                    self._check(ticket, request, rules)
                    raise TrialPassed
                if self._is_stopped:
                    raise RequestRefused("NODE_DRAINING", "the node is shutting down")
                self._running_calls += 1
                try:
                    if context.preview:
                        return cast(R, await self.gate.preview(operation, request, context))
                    return await run(ticket, request)
                except RequestRefused as refused:
                    self.events.explain(refused, request, context)
                    raise
                finally:
                    self._running_calls -= 1

        return call

    async def _authenticate(self, context: RequestContext, origin: Origin) -> None:
        if context.principal is ANONYMOUS:
            context.principal = await self._authenticator.authenticate(
                context.credentials(), origin
            )
            if context.principal is ANONYMOUS:
                self._counters.anonymous_requests += 1
        elif why := self._why_ended(context):
            login = context.client.login
            if login is not None and login.principal is context.principal:
                # The connection closes first, as clients would not retry after the call's error.
                login.revoke(RequestRefused("UNAUTHENTICATED", why))
            raise _ended(why)

    def _why_ended(self, context: RequestContext) -> str:
        """Returns why the credentials of a call no longer admit it, or an empty string.

        The calls of a connection with a login follow its newest credentials, and do not fail when
        those expire. The review of the login closes the connection instead. A client that has
        renewed its token then connects again, whereas it would give up a message that was denied.
        """
        login = context.client.login
        if login is None or login.principal.name != context.principal.name:
            return self._authenticator.why_revoked(context.principal)
        context.principal = login.principal
        return self._authenticator.why_withdrawn(context.principal)

    def wait_ms_max(self, context: RequestContext) -> float:
        """Returns how long a poll may wait, so that it ends before its credentials expire."""
        if context.client.login is not None:
            return inf
        return max(0, self._authenticator.remaining_ms(context.principal) - _EXPIRY_MARGIN_MS)

    def _is_late_poll(self, ticket: Ticket) -> bool:
        """Returns whether `wait_ms_max` is about to end a poll whose credentials have expired."""
        context = ticket.context
        if ticket.operation != "Pull" or context.client.login is not None:
            return False
        return -_LATE_POLL_MS_MAX < self._authenticator.remaining_ms(context.principal) <= 0

    def _claimed(self, context: RequestContext) -> Principal:
        """Returns whom a rejected caller claimed to be. An unknown user name is left out, because
        it may be a password that was typed into the wrong field."""
        with suppress(RequestRefused):  # The credentials may be malformed.
            credentials = context.credentials()
            if (
                isinstance(credentials, Password | ScramProof)
                and credentials.user in self.catalog.users
            ):
                return Principal(credentials.user, AuthMethod.PASSWORD)
            if isinstance(credentials, SignedRequest):
                key = self.catalog.tokens.get(credentials.key_id)
                if key:
                    return Principal(key.user, AuthMethod.ACCESS_KEY, proof=key.token_id)
        return context.principal

    def _check(self, ticket: Ticket, request: Any, rules: tuple[Rule, ...]) -> None:
        context = ticket.context
        for rule in rules:
            for permission in rule(request, context):
                if not context.has(permission):
                    raise missing_right(context, permission)
                ticket.depends_on(permission)

    def _revocation(self, ticket: Ticket, rights_changed: bool) -> RequestRefused | None:
        context = ticket.context
        if self._is_late_poll(ticket):
            why = self._authenticator.why_withdrawn(context.principal)
        elif not ticket.is_login:
            why = self._why_ended(context)
        elif why := self._authenticator.why_revoked(context.principal):
            ticket.has_expired = not self._authenticator.why_withdrawn(context.principal)
        if why:
            return _ended(why)
        if rights_changed and ticket.permissions and not any(map(context.has, ticket.permissions)):
            if self.authorizer.is_loading(context.principal):
                return RequestRefused("NO_LEADER", _LOADING)
            return missing_right(context, next(iter(ticket.permissions)))
        return None

    def release(self, ticket: Ticket) -> None:
        del self._tickets[ticket]
        if not self.is_enabled:
            return
        if ticket.context.is_call:
            self._calls.give(ticket.context.restricted_user)
        self.quotas.leave(ticket.context.principal, ticket.origin.connection_id)


def _ended(why: str) -> RequestRefused:
    """A call whose groups have changed may be retried, and then gets the rights of the new ones."""
    return RequestRefused("THROTTLED" if why == GROUPS_CHANGED else "UNAUTHENTICATED", why)


class _AsRefusals:
    """Converts the exceptions of lower layers, so that adapters handle RequestRefused only."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # A broken connection is reported by the adapter's own `send`, and goes back to it as is.
        unchanged = (RequestRefused, ConnectionError, CallFailed, TrialPassed)
        if isinstance(error, Exception) and not isinstance(error, unchanged):
            raise refused_of(error) from error


AS_REFUSALS = _AsRefusals()
