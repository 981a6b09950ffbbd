package quorumq

import (
	"context"
	"iter"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

// AllNamespaces makes the listings of [Routing] and [Schedules] cover every namespace. Their other calls fail.
const AllNamespaces = "*"

// A Routing manages the exchanges, named queues and bindings of one namespace, and publishes through the exchanges.
// Their names may contain any character, which is why the namespace is not part of them.
type Routing struct {
	cluster   *cluster
	codec     Codec
	telemetry Telemetry
	namespace string
}

// Routing returns the routing calls for a namespace. The empty name means "default".
func (c *Client) Routing(namespace string) Routing {
	return Routing{c.cluster, c.codec, c.telemetry, namespace}
}

// ExchangeConfig returns the settings of a durable exchange, to which others can be added.
func ExchangeConfig(kind pb.ExchangeType) *pb.ExchangeConfig {
	return &pb.ExchangeConfig{Type: kind, Durable: true}
}

// QueueBinding returns a binding from an exchange to a queue.
func QueueBinding(source, queue, routingKey string) *pb.Binding {
	return &pb.Binding{Source: source, Destination: &pb.Binding_Queue{Queue: queue}, RoutingKey: routingKey}
}

// ExchangeBinding returns a binding from one exchange to another.
func ExchangeBinding(source, exchange, routingKey string) *pb.Binding {
	return &pb.Binding{Source: source, Destination: &pb.Binding_Exchange{Exchange: exchange}, RoutingKey: routingKey}
}

// BindingArguments converts headers to the Arguments of a binding from a headers exchange.
func BindingArguments(headers ...Header) ([]*pb.Header, error) { return encodeHeaders(headers) }

// DeclareExchange creates an exchange if it is missing. A nil config selects a durable direct one. It fails with
// [ErrAlreadyExists] if the exchange has other settings.
func (r Routing) DeclareExchange(ctx context.Context, name string, config *pb.ExchangeConfig) (*pb.DeclareExchangeResponse, error) {
	if config == nil {
		config = ExchangeConfig(pb.ExchangeType_EXCHANGE_TYPE_DIRECT)
	}
	request := &pb.DeclareExchangeRequest{Name: name, Namespace: r.namespace, Config: config, KeepExisting: true}
	return r.cluster.routing.DeclareExchange(ctx, request)
}

// GetExchange describes an exchange.
func (r Routing) GetExchange(ctx context.Context, name string) (*pb.ExchangeInfo, error) {
	reply, err := r.cluster.routing.GetExchange(ctx, &pb.GetExchangeRequest{Name: name, Namespace: r.namespace})
	return reply.GetExchange(), err
}

// ListExchanges returns the exchanges whose names start with the prefix, including the predeclared ones.
func (r Routing) ListExchanges(ctx context.Context, prefix string) ([]*pb.ExchangeInfo, error) {
	request := &pb.ListExchangesRequest{Prefix: prefix, PageSize: pageSize}
	request.Namespace, request.AllNamespaces = listingScope(r.namespace)
	return allPages(func(token string) ([]*pb.ExchangeInfo, string, error) {
		request.PageToken = token
		page, err := r.cluster.routing.ListExchanges(ctx, request)
		return page.GetExchanges(), page.GetNextPageToken(), err
	})
}

// DeleteExchange deletes an exchange with its bindings, and reports whether it existed. With ifUnused, it fails with
// [ErrFailedPrecondition] if there are bindings from the exchange.
func (r Routing) DeleteExchange(ctx context.Context, name string, ifUnused bool) (existed bool, _ error) {
	request := &pb.DeleteExchangeRequest{Name: name, Namespace: r.namespace, IfUnused: ifUnused}
	reply, err := r.cluster.routing.DeleteExchange(ctx, request)
	return reply.GetExisted(), err
}

// DeclareQueue creates a named queue if it is missing, and keeps the settings of an existing one. A nil config selects a
// durable queue without limits. A policy replaces the overriding settings that declarations may omit; nil keeps them.
//
// To consume the queue, pass the Topic and Subscription of the reply's Queue to [Client.NewConsumer].
func (r Routing) DeclareQueue(ctx context.Context, name string, config, policy *pb.QueueConfig) (*pb.DeclareQueueResponse, error) {
	return r.DeclareQueueWith(ctx, name, &DeclareQueueOptions{Config: config, Policy: policy})
}

// DeclareQueueOptions are the arguments of [Routing.DeclareQueueWith].
type DeclareQueueOptions struct {
	// Config and Policy are as for [Routing.DeclareQueue].
	Config, Policy *pb.QueueConfig
	// Partitions is the number of partitions of the queue's topic. The default is 1, or what an existing topic has. If
	// the queue is missing but its topic has another number, the call fails with [ErrAlreadyExists].
	Partitions int
	// ReplicationFactor is that of the queue's topic, if the call creates it. The default is the cluster's.
	ReplicationFactor int
}

// DeclareQueueWith is [Routing.DeclareQueue] with options for the topic that stores the queue.
func (r Routing) DeclareQueueWith(ctx context.Context, name string, options *DeclareQueueOptions) (*pb.DeclareQueueResponse, error) {
	o := valueOf(options)
	if min(o.Partitions, o.ReplicationFactor) < 0 || max(o.Partitions, o.ReplicationFactor) > math.MaxInt32 {
		return nil, invalid("Partitions (%d) or ReplicationFactor (%d) is out of range", o.Partitions, o.ReplicationFactor)
	}
	if o.Config == nil {
		o.Config = &pb.QueueConfig{Durable: true}
	}
	request := &pb.DeclareQueueRequest{Name: name, Namespace: r.namespace, Config: o.Config, Policy: o.Policy, KeepExisting: true}
	if o.Partitions > 0 {
		request.Partitions = new(uint32(o.Partitions))
	}
	if o.ReplicationFactor > 0 {
		request.ReplicationFactor = new(uint32(o.ReplicationFactor))
	}
	reply, err := r.cluster.routing.DeclareQueue(ctx, request)
	if err == nil && !reply.AlreadyExisted {
		r.cluster.setCreated(reply.Queue.GetTopic(), true)
	}
	return reply, err
}

// GetQueue describes a named queue, with the counts of its messages and consumers.
func (r Routing) GetQueue(ctx context.Context, name string) (*pb.QueueInfo, error) {
	reply, err := r.cluster.routing.GetQueue(ctx, &pb.GetQueueRequest{Name: name, Namespace: r.namespace})
	return reply.GetQueue(), err
}

// ListQueues returns the queues whose names start with the prefix. Counting their messages takes longer.
func (r Routing) ListQueues(ctx context.Context, prefix string, withCounts bool) ([]*pb.QueueInfo, error) {
	return collect(r.Queues(ctx, prefix, withCounts))
}

// Queues yields what [Routing.ListQueues] returns, and holds only one page at a time. It ends after an error.
func (r Routing) Queues(ctx context.Context, prefix string, withCounts bool) iter.Seq2[*pb.QueueInfo, error] {
	request := &pb.ListQueuesRequest{Prefix: prefix, WithCounts: withCounts, PageSize: pageSize}
	request.Namespace, request.AllNamespaces = listingScope(r.namespace)
	return paged(func(token string) ([]*pb.QueueInfo, string, error) {
		request.PageToken = token
		page, err := r.cluster.routing.ListQueues(ctx, request)
		return page.GetQueues(), page.GetNextPageToken(), err
	})
}

// PurgeQueue discards the ready messages of a queue and returns their number. An exclusive queue needs force.
func (r Routing) PurgeQueue(ctx context.Context, name string, force bool) (int64, error) {
	reply, err := r.cluster.routing.PurgeQueue(ctx, &pb.PurgeQueueRequest{Name: name, Namespace: r.namespace, Force: force})
	return int64(reply.GetPurgedMessages()), err
}

// DeleteQueueOptions are the conditions of [Routing.DeleteQueue].
type DeleteQueueOptions struct {
	// IfUnused requires that the queue has no consumer.
	IfUnused bool
	// IfEmpty requires that the queue has no message, not even an unacknowledged one or a dead letter.
	IfEmpty bool
	// Force allows deleting a queue that is exclusive to a connection.
	Force bool
}

// DeleteQueue deletes a queue with its messages and bindings. It fails with [ErrFailedPrecondition] if a condition
// does not hold.
func (r Routing) DeleteQueue(ctx context.Context, name string, options *DeleteQueueOptions) (*pb.DeleteQueueResponse, error) {
	o := valueOf(options)
	request := &pb.DeleteQueueRequest{Name: name, Namespace: r.namespace, IfUnused: o.IfUnused, IfEmpty: o.IfEmpty, Force: o.Force}
	return r.cluster.routing.DeleteQueue(ctx, request)
}

// Bind adds up to 200 bindings, all or none, and returns how many are new.
func (r Routing) Bind(ctx context.Context, bindings ...*pb.Binding) (int, error) {
	reply, err := r.cluster.routing.Bind(ctx, &pb.BindRequest{Namespace: r.namespace, Bindings: bindings})
	return int(reply.GetAdded()), err
}

// Unbind removes up to 200 bindings, and returns how many of them existed.
func (r Routing) Unbind(ctx context.Context, bindings ...*pb.Binding) (int, error) {
	reply, err := r.cluster.routing.Unbind(ctx, &pb.UnbindRequest{Namespace: r.namespace, Bindings: bindings})
	return int(reply.GetRemoved()), err
}

// ListBindings returns the bindings that have the source and the destination of the filter, as far as those are set.
// A nil filter selects all.
func (r Routing) ListBindings(ctx context.Context, filter *pb.Binding) ([]*pb.Binding, error) {
	request := &pb.ListBindingsRequest{Source: filter.GetSource(), PageSize: pageSize}
	request.Namespace, request.AllNamespaces = listingScope(r.namespace)
	switch to := filter.GetDestination().(type) {
	case *pb.Binding_Queue:
		request.Destination = &pb.ListBindingsRequest_Queue{Queue: to.Queue}
	case *pb.Binding_Exchange:
		request.Destination = &pb.ListBindingsRequest_Exchange{Exchange: to.Exchange}
	}
	return allPages(func(token string) ([]*pb.Binding, string, error) {
		request.PageToken = token
		page, err := r.cluster.routing.ListBindings(ctx, request)
		return page.GetBindings(), page.GetNextPageToken(), err
	})
}

// A PublishResult is the outcome of publishing a message.
type PublishResult struct {
	// QueueCount is the number of queues that the message was routed to. If it is zero, the message was discarded.
	QueueCount int
	// Queues names up to 100 queues that have stored it.
	Queues []string
	// RefusedCount is the number of queues that have refused their copy, or have not confirmed it.
	RefusedCount int
	// Refusals names up to 100 of those.
	Refusals []*pb.QueueRefusal
	// Err is an [*Error] if a replicated queue has refused the message, if no queue has stored it although it was routed,
	// or if the outcome of a copy is unknown. Other queues may have stored their copies.
	Err error
}

// Publish sends a message through an exchange, with its Subject as the routing key, and returns when every queue that
// it is routed to has answered. The exchange "" routes to the queue that the Subject names.
//
// A message with a DedupID is sent again after a lost connection, and each queue stores one copy.
func (r Routing) Publish(ctx context.Context, exchange string, m Message) (PublishResult, error) {
	results, err := r.PublishMany(ctx, exchange, []Message{m})
	if err != nil {
		return PublishResult{}, err
	}
	return results[0], results[0].Err
}

// PublishMany publishes up to 1,000 messages in order, and returns a result for each, whose Err the caller must check.
// It repeats a call whose outcome is unknown only if every message has a DedupID.
func (r Routing) PublishMany(ctx context.Context, exchange string, messages []Message) ([]PublishResult, error) {
	if r.telemetry != nil {
		return r.observePublish(ctx, exchange, messages)
	}
	return r.publish(ctx, exchange, messages)
}

func (r Routing) publish(ctx context.Context, exchange string, messages []Message) ([]PublishResult, error) {
	request := &pb.PublishRequest{Namespace: r.namespace, Exchange: exchange}
	for _, m := range messages {
		record, err := m.routed(r.codec)
		if err != nil {
			return nil, err
		}
		request.Records = append(request.Records, record)
	}
	reply, err := r.cluster.routing.Publish(ctx, request)
	if err != nil {
		return nil, err
	}
	if len(reply.Results) != len(messages) {
		return nil, newError("INTERNAL", "the node returned %d results for %d messages", len(reply.Results), len(messages))
	}
	results := make([]PublishResult, len(messages))
	for i, one := range reply.Results {
		results[i] = PublishResult{int(one.QueueCount), one.Queues, int(one.RefusedCount), one.Refusals, fromProto(one.Error).orNil()}
	}
	return results, nil
}

// listingScope returns the namespace fields of a listing.
func listingScope(namespace string) (_ string, all bool) {
	if namespace == AllNamespaces {
		return "", true
	}
	return namespace, false
}

func lacksDedupID(request *pb.PublishRequest) bool {
	return slices.ContainsFunc(request.Records, func(r *pb.Record) bool { return r.DedupId == "" })
}

// routed converts a message for an exchange, which has no partitions.
func (m *Message) routed(codec Codec) (*pb.Record, error) {
	if m.Partition != nil {
		return nil, invalid("a message for an exchange or a named queue has no Partition")
	}
	return m.record(codec)
}

// record returns the message in protocol form. It shares no memory with the message.
func (m *Message) record(codec Codec) (*pb.Record, error) {
	if err := m.convertBody(codec); err != nil {
		return nil, err
	}
	rest, err := m.encodeRest()
	if err != nil {
		return nil, err
	}
	record := &pb.Record{}
	err = proto.Unmarshal(rest, record)
	record.Key, record.Value = slices.Clone(m.Key), slices.Clone(m.Value)
	return record, err
}
