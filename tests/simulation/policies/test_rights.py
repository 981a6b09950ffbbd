"""Checks who may see and change policies, and that changes are audited."""

import json

from quorumq.v1 import policies_pb2 as pb
from tests.simulation.api.secured import refused, root, secured
from tests.simulation.policies.harness import request_for


@secured
async def test_policies_need_rights_on_the_whole_namespace_and_are_audited(setup):
    api = setup.api.policies
    owner = await setup.user("owner", "admin shop/*")
    tenant = await setup.user("tenant", "admin shop/j*")
    viewer = await setup.user("viewer", "describe shop/*")
    rules = request_for("^jobs", namespace="shop", length_max=5)
    cap = request_for(namespace="shop", is_operator=True, length_max=3)
    removal = pb.DeletePolicyRequest(namespace="shop", name="rules", is_operator=True)

    for request, who in ((rules, tenant), (rules, viewer), (cap, owner), (request_for(), owner)):
        with refused("PERMISSION_DENIED"):
            await api.set_policy(request, who())
    await api.set_policy(rules, owner())
    await api.set_policy(cap, root())
    await api.set_policy(request_for(), root())
    with refused("PERMISSION_DENIED"):
        await api.delete_policy(removal, owner())

    everything = pb.ListPoliciesRequest(all_namespaces=True)
    for who, count in ((root, 3), (owner, 2), (viewer, 2), (tenant, 0)):
        assert len((await api.list_policies(everything, who())).policies) == count
    asked = pb.GetEffectiveSettingsRequest(topic="shop/jobs", subscription="queue")
    assert (await api.get_effective_settings(asked, tenant())).settings.length_max == 3

    removal.is_operator = False
    assert (await api.delete_policy(removal, owner())).existed
    entries = map(json.loads, (setup.folder / "audit").read_text().splitlines())
    owned = [one for one in entries if one.get("principal") == "owner"]
    done = [one["operation"] for one in owned if one["outcome"] == "OK"]
    assert done == ["SetPolicy", "DeletePolicy"]
    assert any("^jobs" in json.dumps(one.get("request")) for one in owned)
    assert sum(one["outcome"] == "PERMISSION_DENIED" for one in owned) > 0
