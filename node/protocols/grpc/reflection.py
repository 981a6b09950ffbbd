"""Serves gRPC reflection in versions v1 and v1alpha.

grpcio-reflection implements only v1alpha. The two versions have the same wire format, so one
servicer answers both.
"""

from __future__ import annotations

from collections.abc import Iterable

import grpc
import grpc.aio
from google.protobuf import descriptor_pb2, descriptor_pool
from grpc_reflection.v1alpha import reflection, reflection_pb2

_V1_PACKAGE = "grpc.reflection.v1"
_V1_SERVICE = f"{_V1_PACKAGE}.ServerReflection"
_VERSIONS = (_V1_SERVICE, reflection.SERVICE_NAME)


def add_reflection(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Makes `server` list and describe the named services and reflection itself."""
    _register_v1_descriptor()
    servicer = reflection.aio.ReflectionServicer([*services, *_VERSIONS])
    handler = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    server.add_generic_rpc_handlers(
        [
            grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": handler})
            for name in _VERSIONS
        ]
    )


def _register_v1_descriptor() -> None:
    """Tools ask for the descriptor of every listed service, so v1 needs one of its own."""
    file = descriptor_pb2.FileDescriptorProto.FromString(reflection_pb2.DESCRIPTOR.serialized_pb)
    for message in file.message_type:
        for field in message.field:
            if field.type_name:
                field.type_name = field.type_name.replace(file.package, _V1_PACKAGE)
    for method in file.service[0].method:
        method.input_type = method.input_type.replace(file.package, _V1_PACKAGE)
        method.output_type = method.output_type.replace(file.package, _V1_PACKAGE)
    file.name = "grpc/reflection/v1/reflection.proto"
    file.package = _V1_PACKAGE
    file.ClearField("options")
    descriptor_pool.Default().Add(file)  # adding an identical file again has no effect
