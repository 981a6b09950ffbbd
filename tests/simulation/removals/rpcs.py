"""Makes a public RPC in the way of a careful operator: first its preview, and then the call."""

import json
import re

from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message_factory import GetMessageClass

from node.protocols.http.administration import unary_methods
from quorumq import QuorumqError, methods
from quorumq.channel import Method
from quorumq.v1.policies_pb2 import PreviewRemovalRequest
from tests.simulation.admin_harness import ask
from tests.simulation.removals.table import Refused

_METHODS = {
    one.path.rpartition("/")[2]: one for one in vars(methods).values() if isinstance(one, Method)
}
_OVER_HTTP = {method.name: (group, method) for group, method in unary_methods()}
_REMOVALS = {one.message_type.name: one.name for one in PreviewRemovalRequest.DESCRIPTOR.fields}
_ALTERATIONS = {"AlterTopic": "topic", "AlterSubscription": "subscription"}


def _request(rpc, fields):
    return type(_METHODS[rpc].decode_request(b""))(**fields)


async def over_grpc(scene, rpc, /, **fields):
    return await ask(scene.clients.cluster, 1, _METHODS[rpc], _request(rpc, fields))


async def over_http(scene, rpc, /, **fields):
    group, method = _OVER_HTTP[rpc]
    request = MessageToDict(_request(rpc, fields), preserving_proto_field_name=True)
    response = await http(scene, "POST", f"v1/{group}/{rpc}", request)
    return ParseDict(response, GetMessageClass(method.output_type)())


async def http(scene, method, path, document=None):
    status, answer = await scene.clients.http.send(method, path, document)
    if status >= 300:
        raise Refused(f"{status} {json.dumps(answer)}")
    return answer


async def _preview(send, scene, rpc, fields):
    """Returns None for a call without a preview."""
    if rpc in _ALTERATIONS:
        return (await send(scene, "PreviewAlteration", **{_ALTERATIONS[rpc]: fields})).impact
    if rpc in ("SetPolicy", "DeletePolicy"):
        return (await send(scene, rpc, **fields, validate_only=True)).impact
    if field := _REMOVALS.get(f"{rpc}Request"):
        return (await send(scene, "PreviewRemoval", **{field: fields})).impact
    return None


async def confirm(send, scene, rpc, /, **fields):
    """Makes a call with the consent of its preview. Without a preview, it accepts any loss."""
    accepted = _request(rpc, {}).DESCRIPTOR.fields_by_name
    try:
        impact = await _preview(send, scene, rpc, fields)
    except QuorumqError, Refused:
        impact = None
        scene.announced["refused preview"] = 0  # The call must then be refused too.
    if impact is not None:
        scene.announced["preview"] = impact.deleted_messages
    if "allow_data_loss" in accepted:
        try:
            response = await send(scene, rpc, **fields)
        except (QuorumqError, Refused) as error:
            if asked := re.search(r"allow_data_loss is needed.*?(\d+) message", str(error)):
                scene.announced["request for consent"] = int(asked[1])
        else:
            scene.announced["call without consent"] = 0
            return response
    if impact is not None and "consent" in accepted:
        fields["consent"] = impact.consent
    elif "allow_data_loss" in accepted:
        fields["allow_data_loss"] = True
    return await send(scene, rpc, **fields)
