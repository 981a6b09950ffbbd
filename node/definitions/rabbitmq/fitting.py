"""Completes the definitions of an export where their meaning depends on the cluster.

An export states only some settings of a virtual host, does not state by which rule a policy matches
types of queues, and can have policies that the cluster cannot store. Nothing here changes the
cluster, and the result is planned like any other file.
"""

from __future__ import annotations

from dataclasses import replace

from node.api.policy_rules import matched_kinds
from node.api.virtual_host_rules import changed_host
from node.base.impact_text import described_loss
from node.base.work.pace import paced
from node.definitions.parse import sections as s
from node.definitions.parse.findings import Findings
from node.definitions.plan.planner import REFUSALS, Change, Conflict, Item
from node.definitions.plan.topology import PolicyKind
from node.definitions.plan.virtual_hosts import list_hosts
from node.definitions.preview.trial import refused_changes
from node.definitions.rabbitmq.export import Export
from node.definitions.rabbitmq.folding import Folding
from node.definitions.rabbitmq.policies import ExportedPolicy
from node.protocols.rabbitmq_json.policy_json import REMATCH_ADVICE, changes_only_matching
from node.v1.virtual_hosts_pb2 import PutVirtualHostRequest, VirtualHost
from quorumq import Client, errors
from quorumq.v1.policies_pb2 import Policy


async def fitted(export: Export, client: Client) -> Export:
    """Returns a completed copy. Raises QuorumqError."""
    sections = {section: dict(values) for section, values in export.sections.items()}
    result = replace(export, sections=sections, findings=Findings(export.findings))
    if result.of(s.VIRTUAL_HOSTS):
        await _complete_hosts(result, client)
    if result.of(s.QUOTAS):
        await _complete_quotas(result, client)
    obstacles = await _fit_policies(result, client) if result.policies else {}
    await Folding(result, obstacles).run()
    if result.permissions:
        await _note_wider_rights(result, client)
    return result


async def _complete_hosts(export: Export, client: Client) -> None:
    """Adds the settings that stay. Leaves out a host of which the file has only the name, if it
    exists by being in use."""
    hosts = export.sections[s.VIRTUAL_HOSTS]
    stored = {host.namespace: host for host in await list_hosts(client.admin)}
    async for item, stated in paced(list(hosts.items())):
        namespace = stated.namespace
        settings = export.host_settings[namespace]
        change = PutVirtualHostRequest(host=stated, fields=settings)
        hosts[item] = changed_host(stored.get(namespace), change)
        is_bare = "description" not in settings and stated == VirtualHost(namespace=namespace)
        if not is_bare or namespace in stored:
            continue
        if namespace in export.namespaces or await list_hosts(client.admin, namespace):
            del hosts[item]


async def _complete_quotas(export: Export, client: Client) -> None:
    """Adds the limits that RabbitMQ does not have, so that they stay."""
    quotas = export.sections[s.QUOTAS]
    for stored in await client.security.list_quotas():
        item = s.QUOTAS.item(stored.quota)
        if item in quotas:
            stored.quota.MergeFrom(quotas[item])
            quotas[item] = stored.quota


async def _fit_policies(export: Export, client: Client) -> dict[Item, str]:
    """Returns each new or changed policy, with the reason why it cannot be stored, if any."""
    kind = PolicyKind(client.policies)
    stored = kind.by_key(await client.policies.list_policies())
    obstacles: dict[Item, str] = {}
    changes: list[tuple[Item, Change]] = []
    async for exported in paced(export.policies):
        current = stored.get(kind.key(exported.policy))
        try:
            change = await kind.change(current, exported.policy)
        except Conflict:  # The plan reports it.
            continue
        if change is None:
            continue
        if obstacle := await _obstacle_to(exported, client):
            obstacles[exported.item] = obstacle
        elif current is not None and await _keeps_matching(current, exported, export, client):
            export.add(s.POLICIES, current)
        else:
            obstacles[exported.item] = ""
            changes.append((exported.item, change))
    for item, error in (await refused_changes(client, changes)).items():
        if isinstance(error, errors.QuotaReached):  # It fits alone, but not after the others.
            obstacles[item] = str(error)
    return obstacles


async def _obstacle_to(exported: ExportedPolicy, client: Client) -> str:
    """Returns an empty string if nothing calls for folding the policy."""
    if exported.pattern_fault:
        return f"the pattern of {exported.item.name} {exported.pattern_fault}"
    try:
        await client.policies.put_policy(exported.policy, validate_only=True)
    except (errors.QuotaReached, errors.PermissionDenied) as error:
        return str(error)
    except REFUSALS:
        pass  # The plan reports it.
    return ""


async def _keeps_matching(
    current: Policy, exported: ExportedPolicy, export: Export, client: Client
) -> bool:
    """A policy's `matching` is its rule for the types of queues that it applies to. If only that
    differs, the stored policy is kept where a change would have no effect or delete data."""
    if not changes_only_matching(current, exported.policy):
        return False
    try:
        checked = await client.policies.put_policy(exported.policy, validate_only=True)
    except REFUSALS:  # The plan reports it.
        return False
    if checked.impact.may_delete_data:
        loss = described_loss(checked.impact, is_conditional=True)
        problem = f"It keeps its rule for queue types, because the change {loss}."
        export.findings.note(exported.item, problem, REMATCH_ADVICE)
        return True
    is_same = bool(current.matching) and matched_kinds(current) == exported.kinds
    return is_same or checked.policy == current


async def _note_wider_rights(export: Export, client: Client) -> None:
    grants = (entry for entry in await client.security.list_acls() if not entry.deny)
    holders = {grant.principal for grant in grants if grant.cluster or grant.topic == "*/*"}
    for user, namespace in export.permissions:
        if user in holders:
            item = Item("permission", export.vhosts[namespace], user)
            problem = "The user keeps its rights on the cluster or on all namespaces."
            export.findings.note(item, problem, "`quorumq acl revoke` removes them.")
