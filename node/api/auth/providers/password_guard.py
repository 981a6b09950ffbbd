"""Keeps the nodes from locking an account by repeating a password that its provider has refused.

A directory locks an account after a few failed logins, often three to five. One outdated client
that retries at every node would reach that number within seconds, and lock its owner out of
everything else that uses the directory. Limiting each node alone is not enough, because the nodes
would still fail at the same moment.

All nodes therefore share the provider's last answer to each password, and only one of them sends a
given password at a time:

1. A node claims the password, and then asks the others for their claims and their last answers.
2. Of two simultaneous claims, at least one sees the other. It is withdrawn and made again later.
3. The node sends the password unless the last answer rules that out, and records the new answer.

Nodes know a password only by a keyed hash, and only in memory. A node that does not answer is
ignored, which can cost a further failed login but never blocks one.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import random
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from cluster.api import Cluster, peer_method
from node.api.auth.providers.provider import LoginDenied, PasswordWithheld
from node.base.rpc.fan_out import ask_each
from node.v1 import security_pb2 as pb

logger = logging.getLogger(__name__)

# The pause after each refusal. The last exceeds the 30 minutes after which Active Directory usually
# forgets failed logins, and it has seen only four until then.
PAUSES_S = (15, 2 * 60, 16 * 60, 35 * 60)
COUNTED_PAUSE_S = 24 * 3_600  # while the directory still counts a failure against the account
FORMER_PASSWORD_S = 3_600  # for which Active Directory accepts the password before the current one
_ANSWERS_MAX = 100_000
_ACCEPTANCE_S = 0.25  # So soon after an acceptance, a crowd with one password needs no claims.
_CLAIM_RETRY_S = (0.01, 0.1)
_CLAIM_WAIT_S_MAX = 2.0  # A node whose requests hang must not hold up the others.
_ASK_TIMEOUT_S = 0.5
_SHARE = peer_method("auth.password_answer", pb.PasswordAnswer, pb.PasswordAnswer)


class Revision(NamedTuple):
    """Changes with whatever can turn a refused password into a right one, or the reverse."""

    password_set: str = ""  # the time of the last change, in the directory's own format
    password_number: int = 0  # It grows by one with each change. 0 means unknown.
    restrictions: str = ""


@dataclass(frozen=True, slots=True)
class AccountState:
    """Holds what is known about an account before its password is sent. By default, nothing is."""

    revision: Revision = Revision()  # noqa: RUF009
    counts_failures: bool = False  # A further failed login would bring it closer to a lockout.
    # The time since the last change, if the directory still accepts the former password.
    former_password_age_s: float | None = None
    retry_requested_at: float = -inf  # In the loop's time. Earlier refusals cause no pause.


@dataclass(frozen=True, slots=True)
class _Answer:
    given_at: float  # in the loop's time
    refusals: int  # in a row. 0 means that the password was accepted.
    revision: Revision


class PasswordGuard:
    """Decides when a password may be sent to a provider. Without a cluster, it asks nobody."""

    def __init__(self, cluster: Cluster | None = None) -> None:
        self._cluster = cluster
        self._answers: OrderedDict[bytes, _Answer] = OrderedDict()  # by digest, oldest first
        self._claims: set[bytes] = set()
        self._random = random.Random(cluster.node_id if cluster else 0)
        if cluster is not None:
            cluster.calls.serve(_SHARE, self._share)

    @asynccontextmanager
    async def attempt(
        self, account: str, password: str, state: AccountState | None = None
    ) -> AsyncIterator[None]:
        """Runs a block that sends the password, and raises LoginDenied if it is refused.

        Raises PasswordWithheld instead of running it if the password must not be sent now.
        """
        state = state or AccountState()
        digest = self._digest(account, password)
        async with self._claim(digest):
            last = self._answers.get(digest)
            if last is not None:
                _check(last, state)
            refusals = last.refusals if last and last.revision == state.revision else 0
            try:
                yield
            except LoginDenied:
                self._keep(digest, _Answer(_now(), refusals + 1, state.revision))
                if refusals:
                    logger.info("the same password of %r was refused again", account)
                await self._share_with_all(digest)
                raise
            self._keep(digest, _Answer(_now(), 0, state.revision))
        if last is not None and last.refusals:
            await self._share_with_all(digest)

    @asynccontextmanager
    async def _claim(self, digest: bytes) -> AsyncIterator[None]:
        """Waits until no other attempt with this password runs, or one has just succeeded."""
        give_up_at = _now() + _CLAIM_WAIT_S_MAX
        while not self._was_just_accepted(digest) and _now() < give_up_at:
            if digest not in self._claims:
                self._claims.add(digest)
                try:
                    is_contested = await self._share_with_all(digest)
                    if not is_contested:
                        yield
                        return
                finally:
                    self._claims.remove(digest)
            await asyncio.sleep(self._random.uniform(*_CLAIM_RETRY_S))
        yield

    def _was_just_accepted(self, digest: bytes) -> bool:
        last = self._answers.get(digest)
        return last is not None and not last.refusals and _now() - last.given_at < _ACCEPTANCE_S

    async def _share_with_all(self, digest: bytes) -> bool:
        """Exchanges the last answers. Returns whether another node has claimed the password."""
        if (cluster := self._cluster) is None:
            return False
        request = self._message(digest)

        async def share_with(node_id: int) -> bool:
            asked_at = _now()
            response = await cluster.calls.try_ask(node_id, _SHARE, request, _ASK_TIMEOUT_S)
            if response is None:
                return False
            self._learn(response, asked_at)
            return response.is_claimed

        return any(await ask_each(list(filter(cluster.is_alive, cluster.peers)), share_with))

    async def _share(self, request: pb.PasswordAnswer) -> pb.PasswordAnswer:
        self._learn(request, _now())
        return self._message(request.digest)

    def _message(self, digest: bytes) -> pb.PasswordAnswer:
        message = pb.PasswordAnswer(digest=digest, is_claimed=digest in self._claims)
        if last := self._answers.get(digest):
            message.age_s = _now() - last.given_at
            message.refusals = last.refusals
            message.password_set, message.password_number, message.restrictions = last.revision
        return message

    def _learn(self, message: pb.PasswordAnswer, sent_at: float) -> None:
        if not message.HasField("age_s"):
            return
        revision = Revision(message.password_set, message.password_number, message.restrictions)
        told = _Answer(sent_at - message.age_s, message.refusals, revision)
        last = self._answers.get(message.digest)
        if last is None or told.given_at > last.given_at:
            self._keep(message.digest, told)

    def _keep(self, digest: bytes, answer: _Answer) -> None:
        self._answers[digest] = answer
        self._answers.move_to_end(digest)
        if len(self._answers) > _ANSWERS_MAX:
            self._answers.popitem(last=False)

    def _digest(self, account: str, password: str) -> bytes:
        # Clients never see the real cluster id, and it is the same on all nodes.
        key = self._cluster.catalog.cluster_id if self._cluster else ""
        return hmac.digest(key.encode(), ascii((account, password)).encode(), "sha256")


def _check(last: _Answer, state: AccountState) -> None:
    """Raises PasswordWithheld if the provider's last answer to a password rules out sending it."""
    if not last.refusals:
        if _is_former_password(last, state):
            raise PasswordWithheld("it is the account's former password")
        return
    if last.revision != state.revision or last.given_at < state.retry_requested_at:
        return
    pause_s = PAUSES_S[min(last.refusals, len(PAUSES_S)) - 1]
    if state.counts_failures:
        pause_s = COUNTED_PAUSE_S
    if _now() < last.given_at + pause_s:
        raise PasswordWithheld(f"it was refused, and is not sent again for up to {pause_s} s")


def _is_former_password(accepted: _Answer, state: AccountState) -> bool:
    """Returns whether the password has been replaced, but the directory would still accept it."""
    if state.former_password_age_s is None:
        return False
    before = accepted.revision
    current = state.revision
    if current.password_set == before.password_set:
        return False
    # The time can change without the password, and a second change can bring this one back.
    if current.password_number not in (0, before.password_number + 1):
        return False
    # The change came after the acceptance, whatever the directory's clock says.
    return min(state.former_password_age_s, _now() - accepted.given_at) < FORMER_PASSWORD_S


def _now() -> float:
    return asyncio.get_running_loop().time()
