"""Serves AddPermission and RemovePermission. They edit a queue's Policy, which is only stored."""

from __future__ import annotations

import re
from typing import Any

import orjson

from node.api.queues.calls import QueueChange
from node.protocols.sqs import queue_attributes
from node.protocols.sqs.call import SqsCall, required
from node.protocols.sqs.errors import SqsError, invalid_value
from node.protocols.sqs.queue_admin import report_without_effect
from node.protocols.sqs.resolver import QueueOperations
from node.protocols.sqs.shapes import REQUESTS, Parameters
from node.protocols.sqs.sqs_queue import SqsQueue, change_of

ACTIONS_MAX = 7
PRINCIPALS_MAX = 50
STATEMENTS_MAX = 20
_LABEL = re.compile(r"[A-Za-z0-9_-]{1,80}")
_ACCOUNT = re.compile(r"[0-9]{12}")
_OWNER_ACTIONS = frozenset(
    {"AddPermission", "RemovePermission", "CreateQueue", "DeleteQueue", "SetQueueAttributes"}
)


class QueuePermissions(QueueOperations):
    """Writes the statements that SQS would, and reports that they grant nothing."""

    async def add_permission(self, call: SqsCall) -> None:
        queue = await self._resolver.queue_of(call)
        arn = self._resolver.arn(queue.name)
        statement = _statement(call.parameters, arn)

        def change(current: SqsQueue) -> QueueChange:
            policy, statements = _policy(current)
            if any(has_label(existing, statement["Sid"]) for existing in statements):
                raise invalid_value("Label", statement["Sid"], "Already exists.")
            if len(statements) >= STATEMENTS_MAX:
                message = f"A policy can have at most {STATEMENTS_MAX} statements."
                raise SqsError("OverLimit", message)
            policy = policy or {"Version": "2012-10-17", "Id": f"{arn}/SQSDefaultPolicy"}
            return _with_statements(current, policy, [*statements, statement])

        queue = await self._resolver.update(queue, change, call)
        report_without_effect(queue, {"Policy": queue.stored["Policy"]}, call, is_change=True)

    async def remove_permission(self, call: SqsCall) -> None:
        queue = await self._resolver.queue_of(call)
        label = required(call.parameters, "Label")
        former = queue.stored.get("Policy", "")

        def change(current: SqsQueue) -> QueueChange:
            policy, statements = _policy(current)
            kept = [existing for existing in statements if not has_label(existing, label)]
            if len(kept) == len(statements):
                where = "" if statements else " on existing policy"
                raise invalid_value("Label", label, f"can't find label{where}.")
            return _with_statements(current, policy, kept)

        queue = await self._resolver.update(queue, change, call)
        # The caller may believe that it has just revoked somebody's access.
        report_without_effect(queue, {"Policy": former}, call, is_change=True)


def _statement(parameters: Parameters, queue_arn: str) -> Parameters:
    label = required(parameters, "Label")
    actions = required(parameters, "Actions")
    accounts = parameters.get("AWSAccountIds", [])
    if not _LABEL.fullmatch(label):
        reason = "Can only include alphanumeric characters, hyphens, or underscores."
        raise invalid_value("Label", label, f"{reason} 1 to 80 in length.")
    if not accounts or not all(map(_ACCOUNT.fullmatch, accounts)):
        raise invalid_value("PrincipalId", f"[{', '.join(accounts)}]", "Unable to verify.")
    for kind, count, most in (
        ("Actions", len(actions), ACTIONS_MAX),
        ("Principals", len(accounts), PRINCIPALS_MAX),
    ):
        if count > most:
            raise SqsError("OverLimit", f"{count} {kind} were found, maximum allowed is {most}.")
    for action in actions:
        if action in _OWNER_ACTIONS:
            reason = "Only the queue owner is allowed to invoke this action."
            raise invalid_value("ActionName", f"SQS:{action}", reason)
        if action != "*" and action not in REQUESTS:
            reason = "Please refer to the appropriate WSDL for a list of valid actions."
            raise invalid_value("ActionName", f"SQS:{action}", reason)
    return {
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": one_or_many([f"arn:aws:iam::{one}:root" for one in accounts])},
        "Action": one_or_many([f"SQS:{action}" for action in actions]),
        "Resource": queue_arn,
    }


def one_or_many(values: list[str]) -> str | list[str]:
    return values[0] if len(values) == 1 else values


def _policy(queue: SqsQueue) -> tuple[Parameters, list[Any]]:
    policy = orjson.loads(queue.stored.get("Policy") or "{}")
    statements = policy.get("Statement", [])
    return policy, statements if isinstance(statements, list) else [statements]


def has_label(statement: Any, label: str) -> bool:
    return isinstance(statement, dict) and statement.get("Sid") == label


def _with_statements(queue: SqsQueue, policy: Parameters, statements: list[Any]) -> QueueChange:
    text = orjson.dumps(policy | {"Statement": statements}).decode() if statements else ""
    changes = queue_attributes.normalized({"Policy": text}, is_fifo=queue.is_fifo)
    return change_of(queue, changes, "")
