"""Answers for what quorumq does not have. Tools read these lists even if they use none of it."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused
from node.protocols.http.exchange import JsonReply
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import Handler, ManagementCall, missing
from node.protocols.http.rabbitmq.users import LIMITS_ADVICE

_EMPTY_LISTS = (
    *("federation-links", "federation-links/:vhost", "global-parameters"),
    *("topic-permissions", "users/:user/topic-permissions", "vhosts/:vhost/topic-permissions"),
    *("user-limits", "user-limits/:user"),
)
_REFUSALS = {
    "user-limits/:user/:name": f"limits of users are not supported; {LIMITS_ADVICE}",
    "parameters/:component/:vhost/:name": (
        "shovels, federation and other parameters are not supported"
    ),
}
_PATHS_OF_COMPONENTS = {"vhost-limits": "vhost-limits", "operator_policy": "operator-policies"}


def routes() -> dict[str, dict[str, Handler]]:
    lists: dict[str, dict[str, Handler]] = {path: {"GET": _list_nothing} for path in _EMPTY_LISTS}
    return lists | {path: _refusing(reason) for path, reason in _REFUSALS.items()}


async def _list_nothing(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, [])


def _refusing(reason: str) -> dict[str, Handler]:
    async def refuse(call: ManagementCall) -> JsonReply:
        # Tools take 404 for a successful deletion, so what exists elsewhere must not get it.
        path = _PATHS_OF_COMPONENTS.get(call.path.get("component", ""))
        if path and call.exchange.request.method != "GET":
            raise RequestRefused("BAD_REQUEST", f"change this parameter through /api/{path}")
        if call.exchange.request.method == "PUT":
            raise RequestRefused("BAD_REQUEST", reason)
        raise missing(reason)

    return dict.fromkeys(("GET", "PUT", "DELETE"), refuse)
