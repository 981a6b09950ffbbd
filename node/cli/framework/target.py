"""Decides which servers a command connects to, and with which credentials."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace

from node.cli.framework import context_file, failures
from node.cli.framework.global_options import GlobalOptions
from node.cli.framework.secret_input import ask_secret
from quorumq.channel_security import ChannelSecurity
from quorumq.client import Connecting, connect_with, security_for
from quorumq.security_options import VARIABLES, ConnectOptions, label
from quorumq.servers import SERVERS_VARIABLE, bootstrap_endpoints


@dataclass(frozen=True, slots=True)
class ClusterTarget:
    """Holds the outcome of combining flags, environment and context."""

    endpoints: list[str]
    security: ChannelSecurity
    context: str | None  # the context that names these servers

    def connect(self, *, timeout_s: float, endpoint: str | None = None) -> Connecting:
        """Connects to the cluster, or only through `endpoint`, which one of its nodes reported."""
        endpoints = self.endpoints if endpoint is None else bootstrap_endpoints(endpoint)
        return connect_with(endpoints, self.security, timeout_s=timeout_s)


def resolve(settings: GlobalOptions, *, interactive: bool = True) -> ClusterTarget:
    """Combines flags, environment and saved context, in that order of precedence.

    A context that `--context` names outranks the environment. Any context is ignored if servers
    outside it are given. Raises ValueError or CommandFailed. Unless `interactive`, it neither
    prompts nor warns.
    """
    flags = ConnectOptions(**settings.security)
    environment = ConnectOptions.from_environment()
    options = flags.over(environment)
    endpoints = bootstrap_endpoints(settings.servers)
    has_servers = settings.servers is not None or (
        not settings.context and os.environ.get(SERVERS_VARIABLE, "").strip()
    )
    contexts = context_file.load()
    name = contexts.selected(settings.context)
    if name is not None:
        context = contexts.named(name)
        if not has_servers or set(endpoints) <= set(context.servers):
            endpoints = endpoints if has_servers else list(context.servers)
            # Otherwise an exported root token would silently override `--context`.
            options = (
                flags.over(context.options).over(environment)
                if settings.context
                else options.over(context.options)
            )
        else:
            if interactive and (settings.context or os.environ.get(context_file.CONTEXT_VARIABLE)):
                source = SERVERS_VARIABLE if settings.servers is None else "--server"
                failures.warn(f"context {name} is ignored, because {source} names other servers")
            name = None
    options.check_conflicts()
    needs_password = options.user and not (options.password or options.password_file)
    if needs_password and interactive and sys.stdin.isatty():
        options = replace(options, password=ask_secret(f"password of {options.user}"))
    return ClusterTarget(endpoints, security_for(endpoints, options), name)


def with_flags(message: str) -> str:
    """Replaces the client library's option names in a message with those of the command line."""
    for value, flag in (("true", "--tls"), ("false", "--no-tls")):
        message = message.replace(f"{label('tls')} to {value}", f"{flag} (QUORUMQ_TLS={value})")
    for name, variable in VARIABLES.items():
        flag = "--" + name.replace("_", "-")
        has_flag = name not in ("token", "password", "tls")
        message = message.replace(label(name), f"{flag} ({variable})" if has_flag else variable)
    return message
