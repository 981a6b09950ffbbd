"""Both versions of gRPC reflection describe every service that they list."""

import grpc.aio
import pytest
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from node.local_cluster import LocalCluster


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_every_listed_service_is_described(cluster: LocalCluster, version: str) -> None:
    service = f"grpc.reflection.{version}.ServerReflection"
    async with grpc.aio.insecure_channel(cluster.nodes[1].client_endpoint) as channel:
        call = channel.stream_stream(
            f"/{service}/ServerReflectionInfo",
            ServerReflectionRequest.SerializeToString,
            ServerReflectionResponse.FromString,
        )()
        responses = aiter(call)
        await call.write(ServerReflectionRequest(list_services=""))
        names = {each.name for each in (await anext(responses)).list_services_response.service}
        assert {service, "quorumq.v1.MessagingService", "quorumq.v1.SecurityService"} <= names
        for name in names:
            await call.write(ServerReflectionRequest(file_containing_symbol=name))
            assert (await anext(responses)).file_descriptor_response.file_descriptor_proto, name
