"""Serves /api/policies and /api/operator-policies.

A queue or exchange can have settings beside its declared arguments. RabbitMQ has no such thing, so
they appear as the resource's *own policy*, whose pattern matches only its name.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Sequence
from functools import partial

from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.arguments import ALTERNATE_EXCHANGE, policy_definition
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http import json_input
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import Handler, ManagementCall, missing, no_content
from node.protocols.http.rabbitmq.exchanges import all_exchanges
from node.protocols.rabbitmq_json import policy_json
from node.protocols.rabbitmq_json.items import Definition, InvalidDefinitions
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo
from quorumq.v1.routing_pb2 import ExchangeInfo

logger = logging.getLogger(__name__)


def routes(root: str, *, is_operator: bool) -> dict[str, dict[str, Handler]]:
    listed: dict[str, Handler] = {"GET": partial(_list, is_operator)}
    one: dict[str, Handler] = {
        "GET": partial(_get, is_operator),
        "PUT": partial(_put, is_operator),
        "DELETE": partial(_delete, is_operator),
    }
    return {root: listed, f"{root}/:vhost": listed, f"{root}/:vhost/:name": one}


def policy_items(
    stored: Sequence[pb.Policy], queues: Sequence[QueueInfo], exchanges: Sequence[ExchangeInfo]
) -> list[JsonObject]:
    """Returns the policies, and one for each resource that has settings beside its arguments."""
    items = [policy_json.policy_item(one) for one in stored if not one.is_operator]
    taken = {(item["vhost"], item["name"]) for item in items}
    own = _own_policies(queues, exchanges)
    return items + [item for item in own if (item["vhost"], item["name"]) not in taken]


async def _list(is_operator: bool, call: ManagementCall) -> JsonReply:
    return await listing.listed(call, await _items(call, is_operator=is_operator))


async def _get(is_operator: bool, call: ManagementCall) -> JsonReply:
    return listing.single(call, await _named(call, is_operator=is_operator))


async def _put(is_operator: bool, call: ManagementCall) -> JsonReply:
    """Applies the policy even if it deletes data, because the request has no way to confirm.

    Applications repeat their policies at every start. A repetition can still differ from the stored
    policy in `matching`, the rule for queue types, and that alone must never delete data.
    """
    policy = _given_policy(call, is_operator=is_operator)
    stored = await call.policies()
    is_repeated = any(policy_json.changes_only_matching(one, policy) for one in stored)
    request = pb.SetPolicyRequest(policy=policy, allow_data_loss=not is_repeated)
    try:
        response = await call.api.policies.set_policy(request, call.context)
    except RequestRefused as error:
        if not is_repeated or error.reason != "OPERATION_CONFLICT":
            raise
        text = "policy %r of namespace %s keeps its rule for queue types: %s. %s"
        logger.warning(text, policy.name, policy.namespace, error, policy_json.REMATCH_ADVICE)
        return no_content()
    ignored = policy_json.ignored_settings(policy_json.definition_of(policy))
    call.api.ignored_settings.of_policy(policy.namespace, policy.name, ignored, call.context)
    return no_content(is_created=not response.existed)


def _given_policy(call: ManagementCall, *, is_operator: bool) -> pb.Policy:
    """Validates and converts the request's body. Raises RequestRefused."""
    body = call.exchange.body
    json_input.as_utf8(json.dumps(body, ensure_ascii=False), "policy")  # rejects lone surrogates
    given = Definition("the policy", call.path["vhost"], body)
    try:
        keys = given.table("definition").keys()
        if not keys:
            raise ValueError("no policy provided")
        if unknown := sorted(keys - {*policy_json.EFFECTIVE_KEYS, *policy_json.STORAGE_KEYS}):
            raise ValueError(f"{str(unknown)[:200]} are not recognised policy settings")
        return policy_json.policy_of(
            given, call.namespace, call.path["name"], is_operator=is_operator
        )
    except (InvalidDefinitions, ValueError) as error:
        raise RequestRefused("BAD_REQUEST", f"Validation failed: {error}") from None


async def _delete(is_operator: bool, call: ManagementCall) -> JsonReply:
    request = pb.DeletePolicyRequest(
        namespace=call.namespace,
        name=call.path["name"],
        is_operator=is_operator,
        allow_data_loss=True,
    )
    if (await call.api.policies.delete_policy(request, call.context)).existed:
        return no_content()
    await _named(call, is_operator=is_operator)  # This raises 404 unless it is an own policy.
    text = f"'{request.name}' stands for settings of one queue or exchange, and ends with it"
    raise RequestRefused("BAD_REQUEST", text)


async def _named(call: ManagementCall, *, is_operator: bool) -> JsonObject:
    name = call.path["name"]
    may_be_own = name.startswith(("queue.", "exchange."))
    for item in await _items(call, is_operator=is_operator, with_own=may_be_own):
        if item["name"] == name:
            return item
    kind = "operator policy" if is_operator else "policy"
    raise missing(f"there is no {kind} '{name}'")


async def _items(
    call: ManagementCall, *, is_operator: bool, with_own: bool = True
) -> list[JsonObject]:
    stored = [one for one in await call.policies() if one.is_operator == is_operator]
    if is_operator or not with_own:
        return await call.convert(len(stored), lambda: [*map(policy_json.policy_item, stored)])
    queues = [] if call.has_many_queues else await call.queues()
    exchanges = await all_exchanges(call)
    count = len(stored) + len(queues) + len(exchanges)
    return await call.convert(count, partial(policy_items, stored, queues, exchanges))


def _own_policies(
    queues: Sequence[QueueInfo], exchanges: Sequence[ExchangeInfo]
) -> Iterator[JsonObject]:
    for queue in queues:
        if definition := policy_definition(queue.policy):
            yield _own_policy("queue", queue, definition)
    for exchange in exchanges:
        if exchange.config.HasField("default_alternate_exchange"):
            definition = {ALTERNATE_EXCHANGE: exchange.config.default_alternate_exchange}
            yield _own_policy("exchange", exchange, definition)


def _own_policy(kind: str, target: QueueInfo | ExchangeInfo, definition: JsonObject) -> JsonObject:
    name, pattern = policy_json.own_policy_identity(kind, target.name)
    return {
        "vhost": vhost_of(target.namespace),
        "name": name,
        "pattern": pattern,
        "apply-to": f"{kind}s",
        "definition": definition,
        "priority": 0,
    }
