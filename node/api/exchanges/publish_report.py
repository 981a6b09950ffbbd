"""Builds the results of a Publish call, which say what each queue did with its copy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from node.api.access.exchange_rights import describe_right
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps
from node.messaging.routing.copies import Failures, RoutedMessage
from node.messaging.routing.router import Route
from quorumq.v1 import routing_pb2 as pb

NAMES_MAX = 100  # in each list of one PublishResult
_NAME_US = 5  # to check the caller's rights on one


class PublishReport:
    """Serves one call, whose messages must stay alive because it knows them by identity."""

    def __init__(self, context: RequestContext) -> None:
        self._context = context
        self._refusals: dict[int, dict[str | None, RequestRefused]] = {}

    def note_refusal(
        self, message: RoutedMessage, storage_id: str | None, refused: RequestRefused
    ) -> None:
        """Is a RefusalListener."""
        self._refusals.setdefault(id(message), {})[storage_id] = refused

    def results(
        self, messages: Sequence[RoutedMessage], failures: Failures
    ) -> Steps[list[pb.PublishResult]]:
        stored_by_all: dict[Route, pb.PublishResult] = {}
        results = []
        for message, failure in zip(messages, failures, strict=True):
            route = message.route
            if failure is not None or id(message) in self._refusals:
                result = yield from self._result(route, self._refusals.get(id(message), {}))
                if failure is not None:
                    result.error.CopyFrom(failure.error)
            elif route in stored_by_all:
                result = stored_by_all[route]
            else:
                result = stored_by_all[route] = yield from self._result(route, {})
            results.append(result)
        return results

    def _result(
        self, route: Route, refusals: Mapping[str | None, RequestRefused]
    ) -> Steps[pb.PublishResult]:
        result = pb.PublishResult(queue_count=len(route.destinations))
        for queue in route.destinations:
            if len(result.queues) == NAMES_MAX and not refusals:
                break
            refused = refusals.get(queue.storage_id) or refusals.get(None)
            result.refused_count += refused is not None
            listed = len(result.queues if refused is None else result.refusals)
            if listed < NAMES_MAX and self._context.has(describe_right(queue)):
                if refused is None:
                    result.queues.append(queue.name)
                else:
                    result.refusals.add(queue=queue.name, reason=refused.error.reason)
            if route.extra_copies:
                yield _NAME_US
        return result
