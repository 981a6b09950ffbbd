package main

import (
	"context"

	"google.golang.org/protobuf/proto"

	quorumq "quorumq.io/client"
	pb "quorumq.io/client/quorumqv1"
)

var routingOperations = map[string]operation{
	"routing.declare_exchange": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.routing().DeclareExchange(ctx, c.Name, optional[pb.ExchangeConfig](c.Config)))
	},
	"routing.get_exchange": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.routing().GetExchange(ctx, c.Name))
	},
	"routing.list_exchanges": func(ctx context.Context, c *command) (any, error) {
		exchanges, err := c.routing().ListExchanges(ctx, c.Prefix)
		return object{"exchanges": each(exchanges, protoJSON)}, err
	},
	"routing.delete_exchange": func(ctx context.Context, c *command) (any, error) {
		existed, err := c.routing().DeleteExchange(ctx, c.Name, c.IfUnused)
		return object{"existed": existed}, err
	},
	"routing.declare_queue": func(ctx context.Context, c *command) (any, error) {
		config, policy := optional[pb.QueueConfig](c.Config), optional[pb.QueueConfig](c.Policy)
		if c.Partitions == nil && c.ReplicationFactor == 0 {
			return protoResult(c.routing().DeclareQueue(ctx, c.Name, config, policy))
		}
		return protoResult(c.routing().DeclareQueueWith(ctx, c.Name, &quorumq.DeclareQueueOptions{
			Config: config, Policy: policy, Partitions: decode[int](c.Partitions), ReplicationFactor: c.ReplicationFactor,
		}))
	},
	"routing.get_queue": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.routing().GetQueue(ctx, c.Name))
	},
	"routing.list_queues": func(ctx context.Context, c *command) (any, error) {
		queues, err := c.routing().ListQueues(ctx, c.Prefix, c.WithCounts)
		return object{"queues": each(queues, protoJSON)}, err
	},
	"routing.purge_queue": func(ctx context.Context, c *command) (any, error) {
		purged, err := c.routing().PurgeQueue(ctx, c.Name, false)
		return object{"purged_messages": purged}, err
	},
	"routing.delete_queue": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.routing().DeleteQueue(ctx, c.Name, &quorumq.DeleteQueueOptions{IfUnused: c.IfUnused, IfEmpty: c.IfEmpty}))
	},
	"routing.bind": func(ctx context.Context, c *command) (any, error) {
		added, err := c.routing().Bind(ctx, optional[pb.Binding](c.Binding))
		return object{"added": added}, err
	},
	"routing.unbind": func(ctx context.Context, c *command) (any, error) {
		removed, err := c.routing().Unbind(ctx, optional[pb.Binding](c.Binding))
		return object{"removed": removed}, err
	},
	"routing.list_bindings": func(ctx context.Context, c *command) (any, error) {
		bindings, err := c.routing().ListBindings(ctx, optional[pb.Binding](c.Binding))
		return object{"bindings": each(bindings, protoJSON)}, err
	},
	"routing.publish": func(ctx context.Context, c *command) (any, error) {
		result, err := c.routing().Publish(ctx, c.Exchange, c.Record.message())
		return publishJSON(result), err
	},
	"routing.publish_many": func(ctx context.Context, c *command) (any, error) {
		results, err := c.routing().PublishMany(ctx, c.Exchange, each(decode[[]outgoing](c.Records), outgoing.message))
		return object{"results": each(results, publishJSON)}, err
	},

	"admin.browse_records":         withRequest((*quorumq.Client).BrowseRecords),
	"admin.cancel_records":         withRequest((*quorumq.Client).CancelRecords),
	"admin.list_leases":            withRequest((*quorumq.Client).ListLeases),
	"admin.release_leases":         withRequest((*quorumq.Client).ReleaseLeases),
	"admin.list_sessions":          withRequest((*quorumq.Client).ListSessions),
	"admin.kick_session":           withRequest((*quorumq.Client).KickSession),
	"admin.summarize_dead_letters": withRequest((*quorumq.Client).SummarizeDeadLetters),
	"admin.redrive":                withRequest((*quorumq.Client).Redrive),
	"admin.get_operation":          withRequest((*quorumq.Client).GetOperation),
	"admin.trace_record":           withRequest((*quorumq.Client).TraceRecord),
}

func (c *command) routing() quorumq.Routing { return c.client().Routing(c.Namespace) }

type messagePointer[M any] interface {
	*M
	proto.Message
}

// optional decodes a protobuf message, and returns nil for an absent argument.
func optional[M any, P messagePointer[M]](raw []byte) P {
	if raw == nil {
		return nil
	}
	return decodeConfig(raw, P(new(M)))
}

func withRequest[M any, P messagePointer[M], R proto.Message](call func(*quorumq.Client, context.Context, P) (R, error)) operation {
	return func(ctx context.Context, c *command) (any, error) {
		return protoResult(call(c.client(), ctx, optional[M, P](c.Request)))
	}
}

func publishJSON(r quorumq.PublishResult) object {
	result := object{"queue_count": r.QueueCount, "queues": append([]string{}, r.Queues...), "refused_count": r.RefusedCount}
	if r.Err != nil {
		result["error"] = errorJSON(r.Err)
	}
	return result
}
