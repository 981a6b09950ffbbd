"""Every RPC of the public contract, in one table."""

from __future__ import annotations

from quorumq.channel import Kind, Method, WireMessage, method
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import connections_pb2 as connections
from quorumq.v1 import events_pb2 as events
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import mirrors_pb2 as mirrors
from quorumq.v1 import mqtt_pb2 as mqtt
from quorumq.v1 import policies_pb2 as policies
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1 import schedules_pb2 as schedules
from quorumq.v1 import security_pb2 as security
from quorumq.v1 import transactions_pb2 as transactions

_MESSAGING = "/quorumq.v1.MessagingService/"
_ADMIN = "/quorumq.v1.AdminService/"
_SECURITY = "/quorumq.v1.SecurityService/"
_ROUTING = "/quorumq.v1.RoutingService/"
_TRANSACTIONS = "/quorumq.v1.TransactionService/"
_SCHEDULES = "/quorumq.v1.ScheduleService/"
_POLICIES = "/quorumq.v1.PolicyService/"
_MIRRORS = "/quorumq.v1.MirrorService/"
_MQTT = "/quorumq.v1.MqttService/"
_SERVICE_OF_MODULE = {
    mqtt.ListMqttSessionsRequest.__module__: _MQTT,
    mirrors.GetMirrorRequest.__module__: _MIRRORS,
    policies.SetPolicyRequest.__module__: _POLICIES,
    schedules.ListSchedulesRequest.__module__: _SCHEDULES,
    transactions.TransactRequest.__module__: _TRANSACTIONS,
    security.WhoAmIRequest.__module__: _SECURITY,
    routing.BindRequest.__module__: _ROUTING,
    queues.GetQueueRequest.__module__: _ROUTING,
}


def _once[M: WireMessage, N: WireMessage](request: type[M], response: type[N]) -> Method[M, N]:
    return method(_admin_path(request), Kind.UNARY, request, response)


def _repeatable[M: WireMessage, N: WireMessage](
    request: type[M], response: type[N]
) -> Method[M, N]:
    return method(_admin_path(request), Kind.UNARY, request, response, repeatable=True)


def _admin_path(request: type[object]) -> str:
    """Requests are named after their method."""
    service = _SERVICE_OF_MODULE.get(request.__module__, _ADMIN)
    return service + request.__name__.removesuffix("Request")


# Opening a name again only raises its epoch; a nameless one only uses up an id.
OPEN_PRODUCER = method(
    _MESSAGING + "OpenProducer",
    Kind.UNARY,
    messaging.OpenProducerRequest,
    messaging.OpenProducerResponse,
    repeatable=True,
)
PRODUCE = method(
    _MESSAGING + "Produce", Kind.UNARY, messaging.ProduceRequest, messaging.ProduceResponse
)
PRODUCE_STREAM = method(
    _MESSAGING + "ProduceStream",
    Kind.BIDI_STREAM,
    messaging.ProduceStreamRequest,
    messaging.ProduceStreamResponse,
)
READ = method(
    _MESSAGING + "Read", Kind.SERVER_STREAM, messaging.ReadRequest, messaging.ReadResponse
)
COMMIT = method(
    _MESSAGING + "Commit",
    Kind.UNARY,
    messaging.CommitRequest,
    messaging.CommitResponse,
    repeatable=True,
)
GET_POSITIONS = method(
    _MESSAGING + "GetPositions",
    Kind.UNARY,
    messaging.GetPositionsRequest,
    messaging.GetPositionsResponse,
    repeatable=True,
)
CONSUME = method(
    _MESSAGING + "Consume",
    Kind.BIDI_STREAM,
    messaging.ConsumeRequest,
    messaging.ConsumeResponse,
)
PULL = method(
    _MESSAGING + "Pull",
    Kind.UNARY,
    messaging.PullRequest,
    messaging.PullResponse,
    repeatable=True,
)
ACK = method(
    _MESSAGING + "Ack", Kind.UNARY, messaging.AckRequest, messaging.AckResponse, repeatable=True
)

CREATE_TOPIC = _repeatable(admin.CreateTopicRequest, admin.CreateTopicResponse)
ALTER_TOPIC = _repeatable(admin.AlterTopicRequest, admin.AlterTopicResponse)
DELETE_TOPIC = _once(admin.DeleteTopicRequest, admin.DeleteTopicResponse)
DESCRIBE_TOPIC = _repeatable(admin.DescribeTopicRequest, admin.DescribeTopicResponse)
LIST_TOPICS = _repeatable(admin.ListTopicsRequest, admin.ListTopicsResponse)
CREATE_SUBSCRIPTION = _repeatable(admin.CreateSubscriptionRequest, admin.CreateSubscriptionResponse)
ALTER_SUBSCRIPTION = _repeatable(admin.AlterSubscriptionRequest, admin.AlterSubscriptionResponse)
DELETE_SUBSCRIPTION = _once(admin.DeleteSubscriptionRequest, admin.DeleteSubscriptionResponse)
DESCRIBE_SUBSCRIPTION = _repeatable(
    admin.DescribeSubscriptionRequest, admin.DescribeSubscriptionResponse
)
LIST_SUBSCRIPTIONS = _repeatable(admin.ListSubscriptionsRequest, admin.ListSubscriptionsResponse)
LIST_CONSUMER_GROUPS = _repeatable(
    admin.ListConsumerGroupsRequest, admin.ListConsumerGroupsResponse
)
DESCRIBE_CONSUMER_GROUP = _repeatable(
    admin.DescribeConsumerGroupRequest, admin.DescribeConsumerGroupResponse
)
DELETE_CONSUMER_GROUP = _once(admin.DeleteConsumerGroupRequest, admin.DeleteConsumerGroupResponse)
GET_METADATA = _repeatable(admin.GetMetadataRequest, admin.GetMetadataResponse)
LIST_OFFSETS = _repeatable(admin.ListOffsetsRequest, admin.ListOffsetsResponse)
GET_RECORD = _repeatable(admin.GetRecordRequest, admin.GetRecordResponse)
DELETE_RECORDS = _repeatable(admin.DeleteRecordsRequest, admin.DeleteRecordsResponse)
LIST_PRODUCERS = _repeatable(admin.ListProducersRequest, admin.ListProducersResponse)
LIST_LEASES = _repeatable(admin.ListLeasesRequest, admin.ListLeasesResponse)
RELEASE_LEASES = _repeatable(admin.ReleaseLeasesRequest, admin.ReleaseLeasesResponse)
LIST_SESSIONS = _repeatable(admin.ListSessionsRequest, admin.ListSessionsResponse)
KICK_SESSION = _once(admin.KickSessionRequest, admin.KickSessionResponse)
SEEK = _once(admin.SeekRequest, admin.SeekResponse)
PURGE = _once(admin.PurgeRequest, admin.PurgeResponse)
BROWSE_RECORDS = _repeatable(admin.BrowseRecordsRequest, admin.BrowseRecordsResponse)
CANCEL_RECORDS = _repeatable(admin.CancelRecordsRequest, admin.CancelRecordsResponse)
REDRIVE = _once(admin.RedriveRequest, admin.RedriveResponse)
SUMMARIZE_DEAD_LETTERS = _repeatable(
    admin.SummarizeDeadLettersRequest, admin.SummarizeDeadLettersResponse
)
TRACE_RECORD = _repeatable(admin.TraceRecordRequest, admin.TraceRecordResponse)
GET_STATISTICS = _repeatable(admin.GetStatisticsRequest, admin.GetStatisticsResponse)
GET_STATISTICS_HISTORY = _repeatable(
    admin.GetStatisticsHistoryRequest, admin.GetStatisticsHistoryResponse
)
LIST_CONNECTIONS = _repeatable(
    connections.ListConnectionsRequest, connections.ListConnectionsResponse
)
LIST_CONSUMERS = _repeatable(connections.ListConsumersRequest, connections.ListConsumersResponse)
DESCRIBE_CONNECTION = _repeatable(
    connections.DescribeConnectionRequest, connections.DescribeConnectionResponse
)
CLOSE_CONNECTION = _once(connections.CloseConnectionRequest, connections.CloseConnectionResponse)
GET_CLUSTER = _repeatable(admin.GetClusterRequest, admin.GetClusterResponse)
ADD_NODE = _once(admin.AddNodeRequest, admin.AddNodeResponse)
DRAIN_NODE = _once(admin.DrainNodeRequest, admin.DrainNodeResponse)
REMOVE_NODE = _once(admin.RemoveNodeRequest, admin.RemoveNodeResponse)
MOVE_REPLICA = _once(admin.MoveReplicaRequest, admin.MoveReplicaResponse)
TRANSFER_LEADER = _repeatable(admin.TransferLeaderRequest, admin.TransferLeaderResponse)
RECOVER_PARTITION = _once(admin.RecoverPartitionRequest, admin.RecoverPartitionResponse)
DELETE_SET_ASIDE = _repeatable(admin.DeleteSetAsideRequest, admin.DeleteSetAsideResponse)
OWN_REMOTE_STORE = _repeatable(admin.OwnRemoteStoreRequest, admin.OwnRemoteStoreResponse)
SET_TRANSFER_LIMIT = _repeatable(admin.SetTransferLimitRequest, admin.SetTransferLimitResponse)
GET_OPERATION = _repeatable(admin.GetOperationRequest, admin.GetOperationResponse)
CANCEL_OPERATION = _repeatable(admin.CancelOperationRequest, admin.CancelOperationResponse)
LIST_OPERATIONS = _repeatable(admin.ListOperationsRequest, admin.ListOperationsResponse)
LIST_EVENTS = _repeatable(events.ListEventsRequest, events.ListEventsResponse)

WHO_AM_I = _repeatable(security.WhoAmIRequest, security.WhoAmIResponse)
CREATE_USER = _once(security.CreateUserRequest, security.CreateUserResponse)
ALTER_USER = _repeatable(security.AlterUserRequest, security.AlterUserResponse)
DELETE_USER = _once(security.DeleteUserRequest, security.DeleteUserResponse)
LIST_USERS = _repeatable(security.ListUsersRequest, security.ListUsersResponse)
CREATE_TOKEN = _once(security.CreateTokenRequest, security.CreateTokenResponse)
REVOKE_TOKEN = _once(security.RevokeTokenRequest, security.RevokeTokenResponse)
LIST_TOKENS = _repeatable(security.ListTokensRequest, security.ListTokensResponse)
GRANT_ACCESS = _repeatable(security.GrantAccessRequest, security.GrantAccessResponse)
REVOKE_ACCESS = _repeatable(security.RevokeAccessRequest, security.RevokeAccessResponse)
LIST_ACLS = _repeatable(security.ListAclsRequest, security.ListAclsResponse)
SET_QUOTA = _repeatable(security.SetQuotaRequest, security.SetQuotaResponse)
LIST_QUOTAS = _repeatable(security.ListQuotasRequest, security.ListQuotasResponse)

DECLARE_EXCHANGE = _repeatable(routing.DeclareExchangeRequest, routing.DeclareExchangeResponse)
GET_EXCHANGE = _repeatable(routing.GetExchangeRequest, routing.GetExchangeResponse)
LIST_EXCHANGES = _repeatable(routing.ListExchangesRequest, routing.ListExchangesResponse)
DELETE_EXCHANGE = _repeatable(routing.DeleteExchangeRequest, routing.DeleteExchangeResponse)
BIND = _repeatable(routing.BindRequest, routing.BindResponse)
UNBIND = _repeatable(routing.UnbindRequest, routing.UnbindResponse)
LIST_BINDINGS = _repeatable(routing.ListBindingsRequest, routing.ListBindingsResponse)
PUBLISH = _once(routing.PublishRequest, routing.PublishResponse)
DECLARE_QUEUE = _repeatable(queues.DeclareQueueRequest, queues.DeclareQueueResponse)
GET_QUEUE = _repeatable(queues.GetQueueRequest, queues.GetQueueResponse)
LIST_QUEUES = _repeatable(queues.ListQueuesRequest, queues.ListQueuesResponse)
DELETE_QUEUE = _once(queues.DeleteQueueRequest, queues.DeleteQueueResponse)
PURGE_QUEUE = _once(queues.PurgeQueueRequest, queues.PurgeQueueResponse)

OPEN_TRANSACTIONAL_PRODUCER = _repeatable(
    transactions.OpenTransactionalProducerRequest, transactions.OpenTransactionalProducerResponse
)
TRANSACT = _repeatable(transactions.TransactRequest, transactions.TransactResponse)
LIST_TRANSACTIONS = _repeatable(
    transactions.ListTransactionsRequest, transactions.ListTransactionsResponse
)
DESCRIBE_TRANSACTION = _repeatable(
    transactions.DescribeTransactionRequest, transactions.DescribeTransactionResponse
)
# A repeat could abort the next transaction of the same transactional id.
ABORT_TRANSACTION = _once(
    transactions.AbortTransactionRequest, transactions.AbortTransactionResponse
)

# The client always names a new schedule, so that a repeat finds it.
CREATE_SCHEDULE = _repeatable(schedules.CreateScheduleRequest, schedules.CreateScheduleResponse)
LIST_SCHEDULES = _repeatable(schedules.ListSchedulesRequest, schedules.ListSchedulesResponse)
CANCEL_SCHEDULE = _repeatable(schedules.CancelScheduleRequest, schedules.CancelScheduleResponse)

SET_POLICY = _repeatable(policies.SetPolicyRequest, policies.SetPolicyResponse)
DELETE_POLICY = _repeatable(policies.DeletePolicyRequest, policies.DeletePolicyResponse)
LIST_POLICIES = _repeatable(policies.ListPoliciesRequest, policies.ListPoliciesResponse)
GET_EFFECTIVE_SETTINGS = _repeatable(
    policies.GetEffectiveSettingsRequest, policies.GetEffectiveSettingsResponse
)
PREVIEW_ALTERATION = _repeatable(
    policies.PreviewAlterationRequest, policies.PreviewAlterationResponse
)
PREVIEW_REMOVAL = _repeatable(policies.PreviewRemovalRequest, policies.PreviewRemovalResponse)

CREATE_MIRROR = _repeatable(mirrors.CreateMirrorRequest, mirrors.CreateMirrorResponse)
GET_MIRROR = _repeatable(mirrors.GetMirrorRequest, mirrors.GetMirrorResponse)
LIST_MIRRORS = _repeatable(mirrors.ListMirrorsRequest, mirrors.ListMirrorsResponse)
ALTER_MIRROR = _repeatable(mirrors.AlterMirrorRequest, mirrors.AlterMirrorResponse)
PREVIEW_MIRROR_ALTERATION = _repeatable(
    mirrors.PreviewMirrorAlterationRequest, mirrors.PreviewMirrorAlterationResponse
)
PROMOTE_MIRROR = _repeatable(mirrors.PromoteMirrorRequest, mirrors.PromoteMirrorResponse)
DELETE_MIRROR = _once(mirrors.DeleteMirrorRequest, mirrors.DeleteMirrorResponse)

LIST_MQTT_SESSIONS = _repeatable(mqtt.ListMqttSessionsRequest, mqtt.ListMqttSessionsResponse)
DESCRIBE_MQTT_SESSION = _repeatable(
    mqtt.DescribeMqttSessionRequest, mqtt.DescribeMqttSessionResponse
)
# A repeat could delete the session that the client has begun since.
DELETE_MQTT_SESSION = _once(mqtt.DeleteMqttSessionRequest, mqtt.DeleteMqttSessionResponse)
LIST_RETAINED_MESSAGES = _repeatable(
    mqtt.ListRetainedMessagesRequest, mqtt.ListRetainedMessagesResponse
)
DELETE_RETAINED_MESSAGES = _repeatable(
    mqtt.DeleteRetainedMessagesRequest, mqtt.DeleteRetainedMessagesResponse
)
SET_MQTT_MAPPING = _repeatable(mqtt.SetMqttMappingRequest, mqtt.SetMqttMappingResponse)
DELETE_MQTT_MAPPING = _repeatable(mqtt.DeleteMqttMappingRequest, mqtt.DeleteMqttMappingResponse)
LIST_MQTT_MAPPINGS = _repeatable(mqtt.ListMqttMappingsRequest, mqtt.ListMqttMappingsResponse)
