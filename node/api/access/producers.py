"""Binds producer identities to the principal that opened them."""

from __future__ import annotations

import hmac

from node.api.access.admission import Admission
from node.api.access.rules import denied
from node.api.auth.options import AuthMode
from node.api.auth.permissions import Action, Permission
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.base.rpc.errors import RequestRefused
from node.log.produce.producers import ProducerService
from node.store.metadata.topics.model import EPOCH_MAX, namespace_of
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

_UNOWNED_EPOCH = 1  # of an unnamed producer that an unrestricted caller has opened


class ProducerOwnership:
    """Keeps one principal from fencing another's producer or spoiling its sequence numbers.

    The catalog records the owner of a name. Unnamed producers are too many for that, but their
    epoch never changes, so it serves as a MAC of the producer id and the principal.

    `name_rule` and `identity_rule` are access rules that either raise or require no permission.
    """

    def __init__(self, service: ProducerService, admission: Admission) -> None:
        self._service = service
        self._catalog = admission.catalog
        self._accepts_unowned = admission.mode is not AuthMode.REQUIRED

    async def open(
        self, request: pb.OpenProducerRequest, context: RequestContext
    ) -> pb.OpenProducerResponse:
        if context.authorizer is None:
            return await self._service.open_producer(request, context)
        response = await self._service.open_producer(
            request,
            context,
            owner=context.principal.name,
            takes_over=_administers(context.qualify(request.name), context),
        )
        if not request.HasField("name"):
            response.epoch = self._epoch(response.producer_id, context)
        return response

    def name_rule(self, request: pb.OpenProducerRequest, context: RequestContext) -> tuple[()]:
        """Denies a name that another principal owns, or that lies in an unrelated namespace."""
        name = context.qualify(request.name)
        if not name or _administers(name, context):
            return ()
        namespaces = (namespace_of(context.qualify(topic)) for topic in request.topics)
        if namespace_of(name) not in (DEFAULT_NAMESPACE, *namespaces):
            raise denied(f"the producer name {name} is not in the namespace of one of its topics")
        known = self._catalog.producer(name)
        if known is not None and known.owner not in ("", context.principal.name):
            raise denied(f"the producer name {name} belongs to another principal")
        return ()

    def identity_rule(self, request: wire.ProduceRequest, context: RequestContext) -> tuple[()]:
        """Denies a batch whose producer id and epoch were not issued to the caller."""
        producer_id = request.producer.producer_id
        epoch = request.producer.epoch
        if not producer_id:
            return ()
        named = self._catalog.producer_by_id(producer_id)
        if named is not None:
            # A higher epoch than the catalog's could lock the name out of a partition.
            if named.owner in ("", context.principal.name) and epoch <= named.epoch:
                return ()
        elif epoch == self._epoch(producer_id, context):
            return ()
        elif epoch == _UNOWNED_EPOCH and producer_id < self._catalog.numbers.next_producer_id:
            if self._accepts_unowned:
                return ()
            text = f"producer {producer_id} was not opened by the caller; open it again"
            raise RequestRefused("PRODUCER_EXPIRED", text)
        raise denied(f"producer {producer_id} with epoch {epoch} was not opened by the caller")

    def _epoch(self, producer_id: int, context: RequestContext) -> int:
        """Returns the epoch of the caller's unnamed producer, which is above _UNOWNED_EPOCH."""
        # Clients only ever see a hash of the cluster id, so it can serve as the key.
        text = f"producer {producer_id} {context.principal.name}"
        mac = hmac.digest(self._catalog.cluster_id.encode(), text.encode(), "sha256")
        return _UNOWNED_EPOCH + 1 + int.from_bytes(mac[:8]) % (EPOCH_MAX - _UNOWNED_EPOCH)


def _administers(name: str, context: RequestContext) -> bool:
    return bool(name) and context.has(Permission(Action.ADMIN, name))
