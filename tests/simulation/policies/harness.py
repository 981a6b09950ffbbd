"""Manages policies through the broker API of a simulated cluster."""

from quorumq.v1 import policies_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of

_IDENTITY = ("namespace", "target", "priority", "is_operator")


def request_for(pattern="", *, name="rules", validate_only=False, allow_data_loss=True, **fields):
    """Takes the fields of Policy and of PolicySettings alike."""
    identity = {key: fields.pop(key) for key in _IDENTITY if key in fields}
    policy = pb.Policy(name=name, pattern=pattern, settings=fields, **identity)
    return pb.SetPolicyRequest(
        policy=policy, validate_only=validate_only, allow_data_loss=allow_data_loss
    )


async def set_policy(cluster, pattern="", *, via=1, **fields):
    return await api_of(cluster, via).policies.set_policy(request_for(pattern, **fields), ANYONE)


async def impact_of(cluster, pattern="", **fields):
    return (await set_policy(cluster, pattern, validate_only=True, **fields)).impact


async def delete_policy(cluster, name="rules", *, allow_data_loss=True, **fields):
    request = pb.DeletePolicyRequest(name=name, allow_data_loss=allow_data_loss, **fields)
    return await api_of(cluster).policies.delete_policy(request, ANYONE)


async def effective(cluster, **resource):
    """Returns the value and the source of each setting, such as `(5, "POLICY")`."""
    request = pb.GetEffectiveSettingsRequest(**resource)
    response = await api_of(cluster).policies.get_effective_settings(request, ANYONE)
    return {
        field.name: (value, _source(response.sources[field.name]))
        for field, value in response.settings.ListFields()
    }


def _source(number):
    return pb.SettingSource.Name(number).removeprefix("SETTING_SOURCE_")
