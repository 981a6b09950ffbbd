// The generated messages and service descriptors of the whole protocol, for use with @bufbuild/protobuf.

export * from "./gen/quorumq/v1/admin_pb.js";
export * from "./gen/quorumq/v1/connections_pb.js";
export * from "./gen/quorumq/v1/errors_pb.js";
export * from "./gen/quorumq/v1/events_pb.js";
export * from "./gen/quorumq/v1/messaging_pb.js";
export * from "./gen/quorumq/v1/mirrors_pb.js";
export * from "./gen/quorumq/v1/mqtt_pb.js";
export * from "./gen/quorumq/v1/policies_pb.js";
export * from "./gen/quorumq/v1/queues_pb.js";
export * from "./gen/quorumq/v1/records_pb.js";
export * from "./gen/quorumq/v1/routing_pb.js";
export * from "./gen/quorumq/v1/schedules_pb.js";
export * from "./gen/quorumq/v1/security_pb.js";
export * from "./gen/quorumq/v1/transactions_pb.js";
