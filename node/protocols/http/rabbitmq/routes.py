"""Finds the handler of a request, and words credentials and errors as RabbitMQ does."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from urllib.parse import unquote

from aiohttp import web

from node.api.auth.credentials import Credentials, Password
from node.api.auth.options import AuthMode
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.protocols.amqp.errors import AmqpError, ReplyCode
from node.protocols.amqp.handshake import GUEST
from node.protocols.connection.login import TOKEN_USER, credentials_of
from node.protocols.http.browser_guard import is_from_browser
from node.protocols.http.errors import HttpRefused, error_headers, http_status
from node.protocols.http.exchange import Exchange, JsonEndpoint, JsonReply
from node.protocols.http.rabbitmq import (
    bindings,
    connections,
    definitions,
    exchanges,
    health,
    messages,
    overview,
    permissions,
    policies,
    queues,
    unsupported,
    users,
    vhost_deletion,
    vhosts,
)
from node.protocols.http.rabbitmq.call import Handler, ManagementCall, missing
from node.protocols.http.server import HttpServer

_OPERATION = "RabbitmqManagement"
_CHECKS = "health/checks/"
_ONE_BINDING: dict[str, Handler] = {"GET": bindings.get_binding, "DELETE": bindings.unbind}
_ROUTES: dict[str, dict[str, Handler]] = {
    "overview": {"GET": overview.get_overview},
    "version": {"GET": overview.get_version},
    "cluster-name": {"GET": overview.get_cluster_name},
    "feature-flags": {"GET": overview.list_feature_flags},
    "whoami": {"GET": overview.who_am_i},
    "vhosts": {"GET": vhosts.list_vhosts},
    "vhosts/:vhost": {
        "GET": vhosts.get_vhost,
        "PUT": vhosts.put_vhost,
        "DELETE": vhost_deletion.delete_vhost,
    },
    "vhost-limits": {"GET": vhosts.list_limits},
    "vhost-limits/:vhost": {"GET": vhosts.list_limits},
    "vhost-limits/:vhost/:name": {"PUT": vhosts.put_limit, "DELETE": vhosts.delete_limit},
    "users": {"GET": users.list_users},
    "users/without-permissions": {"GET": permissions.list_users_without},
    "users/:user": {"GET": users.get_user, "PUT": users.put_user, "DELETE": users.delete_user},
    "users/:user/permissions": {"GET": permissions.list_permissions},
    "vhosts/:vhost/permissions": {"GET": permissions.list_permissions},
    "permissions": {"GET": permissions.list_permissions},
    "permissions/:vhost/:user": {
        "GET": permissions.get_permission,
        "PUT": permissions.put_permission,
        "DELETE": permissions.delete_permission,
    },
    "topic-permissions/:vhost/:user": {
        "GET": permissions.no_topic_permission,
        "PUT": permissions.put_topic_permission,
        "DELETE": permissions.no_topic_permission,
    },
    "nodes": {"GET": overview.list_nodes},
    "nodes/:name": {"GET": overview.get_node},
    "nodes/:name/memory": {"GET": overview.get_node_memory},
    "queues": {"GET": queues.list_queues},
    "queues/detailed": {"GET": queues.list_queues},
    "queues/:vhost": {"GET": queues.list_queues},
    "queues/:vhost/:name": {
        "GET": queues.get_queue,
        "PUT": queues.declare_queue,
        "DELETE": queues.delete_queue,
    },
    "queues/:vhost/:name/contents": {"DELETE": queues.purge_queue},
    "queues/:vhost/:name/bindings": {"GET": bindings.list_of_queue},
    "queues/:vhost/:name/get": {"POST": messages.get},
    "exchanges": {"GET": exchanges.list_exchanges},
    "exchanges/:vhost": {"GET": exchanges.list_exchanges},
    "exchanges/:vhost/:name": {
        "GET": exchanges.get_exchange,
        "PUT": exchanges.declare_exchange,
        "DELETE": exchanges.delete_exchange,
    },
    "exchanges/:vhost/:name/bindings/source": {"GET": bindings.list_from_exchange},
    "exchanges/:vhost/:name/bindings/destination": {"GET": bindings.list_to_exchange},
    "exchanges/:vhost/:name/publish": {"POST": messages.publish},
    "bindings": {"GET": bindings.list_bindings},
    "bindings/:vhost": {"GET": bindings.list_bindings},
    "bindings/:vhost/e/:source/q/:queue": {"GET": bindings.list_between, "POST": bindings.bind},
    "bindings/:vhost/e/:source/e/:exchange": {"GET": bindings.list_between, "POST": bindings.bind},
    "bindings/:vhost/e/:source/q/:queue/:key": _ONE_BINDING,
    "bindings/:vhost/e/:source/e/:exchange/:key": _ONE_BINDING,
    "connections": {"GET": connections.list_connections},
    "connections/:name": {
        "GET": connections.get_connection,
        "DELETE": connections.close_connection,
    },
    "connections/username/:user": {
        "GET": connections.list_connections,
        "DELETE": connections.close_of_user,
    },
    "connections/:name/channels": {"GET": connections.list_channels},
    "vhosts/:vhost/connections": {"GET": connections.list_connections},
    "channels": {"GET": connections.list_all_channels},
    "channels/:name": {"GET": connections.get_channel},
    "vhosts/:vhost/channels": {"GET": connections.list_all_channels},
    "consumers": {"GET": connections.list_consumers},
    "consumers/:vhost": {"GET": connections.list_consumers},
    **policies.routes("policies", is_operator=False),
    **policies.routes("operator-policies", is_operator=True),
    **unsupported.routes(),
    "parameters": {"GET": definitions.list_parameters},
    "parameters/:component": {"GET": definitions.list_parameters},
    "parameters/:component/:vhost": {"GET": definitions.list_parameters},
    "definitions": {"GET": definitions.export},  # ManagementApi adds POST to both.
    "definitions/:vhost": {"GET": definitions.export},
    "aliveness-test/:vhost": {"GET": health.check_ready},
    "healthchecks/node": {"GET": health.check_ready},
    _CHECKS + "virtual-hosts": {"GET": health.check_ready},
    _CHECKS + "is-in-service": {"GET": health.check_ready},
    _CHECKS + "metadata-store/initialized": {"GET": health.check_ready},
    _CHECKS + "metadata-store/initialized/with-data": {"GET": health.check_ready},
    _CHECKS + "ready-to-serve-clients": {"GET": health.check_ready_for_clients},
    _CHECKS + "below-node-connection-limit": {"GET": health.check_connection_limit},
    _CHECKS + "alarms": {"GET": health.check_alarms},
    _CHECKS + "local-alarms": {"GET": health.check_local_alarms},
    _CHECKS + "node-is-quorum-critical": {"GET": health.check_quorum_critical},
    _CHECKS + "port-listener/:port": {"GET": health.check_port},
    _CHECKS + "protocol-listener/:names": {"GET": health.check_protocols},
    _CHECKS + "certificate-expiration/:count/:unit": {"GET": health.check_certificate},
}
_STATUS_BY_CODE = {ReplyCode.NOT_FOUND: 404, ReplyCode.ACCESS_REFUSED: 403}
_ERROR_BY_STATUS = {
    401: "not_authorized",
    403: "not_authorised",
    404: "Object Not Found",
    405: "method_not_allowed",
    429: "too_many_requests",
    500: "internal_server_error",
    503: "service_unavailable",
    504: "timeout",
}


class ManagementApi:
    """Serves RabbitMQ's management API, which has its own routes and error format."""

    # This leaves the versions of quorumq's own API alone.
    route = r"/api/{path:(?!v\d+(?:/|$))[\s\S]*}"

    def __init__(self, server: HttpServer, import_definitions: Handler) -> None:
        routes = dict(_ROUTES)
        for route in ("definitions", "definitions/:vhost"):
            routes[route] = routes[route] | {"POST": import_definitions}
        self._templates = [(route.split("/"), handlers) for route, handlers in routes.items()]
        self._server = server
        self._pattern_budget = WorkBudget()

    def endpoint_of(self, request: web.Request) -> JsonEndpoint:
        handle = partial(self._handle, request)
        return JsonEndpoint(request.method, "", _OPERATION, handle, credentials=self._credentials)

    def error_reply(self, request: web.Request, refused: RequestRefused) -> JsonReply:
        status = http_status(refused)
        headers = error_headers(refused.error)
        if status == 409:  # RabbitMQ reports conflicts as bad requests.
            status = 400
        # .NET sends no password until it is asked. A browser would show a dialog and remember it.
        if status == 401 and not is_from_browser(request.headers):
            headers["WWW-Authenticate"] = 'Basic realm="quorumq"'
        if status == 405:
            handlers_by_method, _ = self._resolve(request)
            headers["Allow"] = ", ".join(handlers_by_method)
        error = {
            "error": _ERROR_BY_STATUS.get(status, "bad_request"),
            "reason": refused.error.message,
        }
        return JsonReply(lambda: error, status=status, headers=headers)

    async def _handle(self, request: web.Request, exchange: Exchange) -> JsonReply:
        handlers, path = self._resolve(request)
        handler = handlers.get("GET" if request.method == "HEAD" else request.method)
        if handler is None:
            advice = "see the manual for the supported part"
            what = f"{request.method} {request.rel_url.raw_path[:200]!a}"
            text = f"quorumq does not serve {what} of RabbitMQ's management API; {advice}"
            raise HttpRefused(405 if handlers else 404, text)
        node = self._server.node
        if node.api.callers.auth_mode is AuthMode.PERMISSIVE:  # Wrong credentials must fail.
            await node.api.callers.authenticate(_OPERATION, exchange.context)
        listed = node.config.amqp_virtual_hosts
        if listed and "vhost" in path and path["vhost"] not in listed:
            raise missing(f"vhost {path['vhost']} not found")
        try:
            return await handler(ManagementCall(self._server, exchange, path, self._pattern_budget))
        except AmqpError as error:
            raise HttpRefused(_STATUS_BY_CODE.get(error.code, 400), error.text) from None

    def _resolve(self, request: web.Request) -> tuple[Mapping[str, Handler], dict[str, str]]:
        """Returns the handlers of a path by method, and the values of its placeholders."""
        segments = _segments(request)
        for template, handlers in self._templates:
            if len(template) == len(segments):
                values = _placeholder_values(template, segments)
                if values is not None:
                    return handlers, values
        return {}, {}

    def _credentials(self, given: Credentials | None) -> Credentials | None:
        """Reads a name and a password as AMQP does, because tools use one pair for both."""
        if not isinstance(given, Password):
            return given
        if given == GUEST and self._server.node.api.callers.auth_mode is AuthMode.PERMISSIVE:
            return None
        # The name `:token` cannot be sent, because the colon separates it from the password.
        return credentials_of(given.user or TOKEN_USER, given.password)


def _segments(request: web.Request) -> list[str]:
    """Splits the path before decoding it, because `%2F` is the usual virtual host."""
    raw = request.rel_url.raw_path.removesuffix("/").split("/")[2:]
    try:
        return [unquote(segment, errors="strict") for segment in raw] or [""]
    except UnicodeDecodeError:
        raise RequestRefused("BAD_REQUEST", "the path is not valid UTF-8") from None


def _placeholder_values(template: list[str], segments: list[str]) -> dict[str, str] | None:
    """Returns None unless the segments match. A placeholder `:name` takes any non-empty one."""
    values = {}
    for part, segment in zip(template, segments, strict=True):
        if part.startswith(":") and segment:
            values[part[1:]] = segment
        elif part != segment:
            return None
    return values
