package quorumq

import (
	"context"
	"iter"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	pb "quorumq.io/client/quorumqv1"
)

const pageSize = 1000

// QueueConfig returns the settings of a queue subscription, to which others can be added.
func QueueConfig() *pb.SubscriptionConfig {
	return &pb.SubscriptionConfig{Kind: pb.SubscriptionKind_SUBSCRIPTION_KIND_QUEUE.Enum()}
}

// StreamConfig returns the settings of a stream subscription, to which others can be added.
func StreamConfig() *pb.SubscriptionConfig {
	return &pb.SubscriptionConfig{Kind: pb.SubscriptionKind_SUBSCRIPTION_KIND_STREAM.Enum()}
}

// CreateTopic creates a topic. A nil config selects the defaults. It succeeds if the topic exists with equal settings.
func (c *Client) CreateTopic(ctx context.Context, topic string, config *pb.TopicConfig) (*pb.TopicInfo, error) {
	return c.createTopic(ctx, &pb.CreateTopicRequest{Name: topic, Config: config})
}

// DeclareTopic is like [Client.CreateTopic], but returns an existing topic as it is, and then needs only some right on it.
func (c *Client) DeclareTopic(ctx context.Context, topic string, config *pb.TopicConfig) (*pb.TopicInfo, error) {
	return c.createTopic(ctx, &pb.CreateTopicRequest{Name: topic, Config: config, KeepExisting: true})
}

func (c *Client) createTopic(ctx context.Context, request *pb.CreateTopicRequest) (*pb.TopicInfo, error) {
	reply, err := c.cluster.admin.CreateTopic(ctx, request)
	if err == nil {
		c.cluster.setCreated(request.Name, true)
	}
	return reply.GetTopic(), err
}

type allowDataLossKey struct{}

// AllowDataLoss returns a context with which AlterTopic, AlterSubscription and Seek proceed although they delete or skip
// unconsumed records. Without it, such a call fails with OPERATION_CONFLICT.
func AllowDataLoss(ctx context.Context) context.Context {
	return context.WithValue(ctx, allowDataLossKey{}, true)
}

func allowsDataLoss(ctx context.Context) bool {
	return ctx.Value(allowDataLossKey{}) != nil
}

// AlterTopic changes the settings that are present in config. Those named in reset, such as "retention_ms", return to
// their defaults.
func (c *Client) AlterTopic(ctx context.Context, topic string, config *pb.TopicConfig, reset ...string) (*pb.TopicInfo, error) {
	request := &pb.AlterTopicRequest{Name: topic, Config: config, UpdateMask: updateMask(config, reset)}
	request.AllowDataLoss = allowsDataLoss(ctx)
	reply, err := c.cluster.admin.AlterTopic(ctx, request)
	return reply.GetTopic(), err
}

// DescribeTopic returns the settings, partitions and subscriptions of a topic.
func (c *Client) DescribeTopic(ctx context.Context, topic string) (*pb.DescribeTopicResponse, error) {
	return c.cluster.admin.DescribeTopic(ctx, &pb.DescribeTopicRequest{Name: topic})
}

// ListTopics returns the topics whose names, after the namespace, start with the prefix.
func (c *Client) ListTopics(ctx context.Context, prefix string) ([]*pb.TopicInfo, error) {
	return collect(c.Topics(ctx, prefix))
}

// Topics yields what [Client.ListTopics] returns, and holds only one page at a time. It ends after an error.
func (c *Client) Topics(ctx context.Context, prefix string) iter.Seq2[*pb.TopicInfo, error] {
	return paged(func(token string) ([]*pb.TopicInfo, string, error) {
		request := &pb.ListTopicsRequest{NamePrefix: prefix, PageSize: pageSize, PageToken: token}
		page, err := c.cluster.admin.ListTopics(ctx, request)
		return page.GetTopics(), page.GetNextPageToken(), err
	})
}

// DeleteTopic deletes a topic with its records and subscriptions.
func (c *Client) DeleteTopic(ctx context.Context, topic string) error {
	c.cluster.setCreated(topic, false)
	_, err := c.cluster.admin.DeleteTopic(ctx, &pb.DeleteTopicRequest{Name: topic})
	return err
}

// CreateSubscription creates a subscription whose config comes from [QueueConfig] or [StreamConfig]. The zero [Start]
// means [Latest], or [Earliest] for the first subscription of a topic that deletes consumed records. It succeeds if the
// subscription exists with equal settings.
func (c *Client) CreateSubscription(ctx context.Context, topic, name string, config *pb.SubscriptionConfig, start Start) (*pb.SubscriptionInfo, error) {
	return c.createSubscription(ctx, &pb.CreateSubscriptionRequest{Topic: topic, Name: name, Config: config}, start)
}

// DeclareSubscription is like [Client.CreateSubscription], but returns an existing subscription as it is, and then needs
// only some right on it. It fails with [ErrAlreadyExists] if config differs in a setting that cannot be altered.
func (c *Client) DeclareSubscription(ctx context.Context, topic, name string, config *pb.SubscriptionConfig, start Start) (*pb.SubscriptionInfo, error) {
	return c.createSubscription(ctx, &pb.CreateSubscriptionRequest{Topic: topic, Name: name, Config: config, KeepExisting: true}, start)
}

func (c *Client) createSubscription(ctx context.Context, request *pb.CreateSubscriptionRequest, start Start) (*pb.SubscriptionInfo, error) {
	if start.err != nil {
		return nil, start.err
	}
	request.Start = start.position
	reply, err := c.cluster.admin.CreateSubscription(ctx, request)
	return reply.GetSubscription(), err
}

// AlterSubscription changes the settings that are present in config. Those named in reset return to their defaults.
func (c *Client) AlterSubscription(ctx context.Context, topic, name string, config *pb.SubscriptionConfig, reset ...string) (*pb.SubscriptionInfo, error) {
	request := &pb.AlterSubscriptionRequest{Topic: topic, Name: name, Config: config, UpdateMask: updateMask(config, reset)}
	request.AllowDataLoss = allowsDataLoss(ctx)
	reply, err := c.cluster.admin.AlterSubscription(ctx, request)
	return reply.GetSubscription(), err
}

// DescribeSubscription returns the settings of a subscription and its backlog in each partition.
func (c *Client) DescribeSubscription(ctx context.Context, topic, name string) (*pb.DescribeSubscriptionResponse, error) {
	return c.cluster.admin.DescribeSubscription(ctx, &pb.DescribeSubscriptionRequest{Topic: topic, Name: name})
}

// ListSubscriptions returns the subscriptions of a topic, or of all topics if the name is empty.
func (c *Client) ListSubscriptions(ctx context.Context, topic string) ([]*pb.SubscriptionInfo, error) {
	return allPages(func(token string) ([]*pb.SubscriptionInfo, string, error) {
		request := &pb.ListSubscriptionsRequest{Topic: topic, PageSize: pageSize, PageToken: token}
		page, err := c.cluster.admin.ListSubscriptions(ctx, request)
		return page.GetSubscriptions(), page.GetNextPageToken(), err
	})
}

// DeleteSubscription deletes a subscription.
func (c *Client) DeleteSubscription(ctx context.Context, topic, name string) error {
	_, err := c.cluster.admin.DeleteSubscription(ctx, &pb.DeleteSubscriptionRequest{Topic: topic, Name: name})
	return err
}

// Seek moves a subscription in all partitions. Its consumers lose the records that they hold. An offset or a time
// that skips records needs AllowDataLoss.
func (c *Client) Seek(ctx context.Context, topic, subscription string, to Start) error {
	if to.err != nil {
		return to.err
	}
	request := &pb.SeekRequest{Topic: topic, Subscription: subscription, Start: to.position, AllowDataLoss: allowsDataLoss(ctx)}
	reply, err := c.cluster.admin.Seek(ctx, request)
	if err != nil {
		return err
	}
	return partitionError(reply.Positions).orNil()
}

// Purge drops the unsettled records of a subscription and returns their number.
func (c *Client) Purge(ctx context.Context, topic, subscription string) (int64, error) {
	reply, err := c.cluster.admin.Purge(ctx, &pb.PurgeRequest{Topic: topic, Subscription: subscription})
	return int64(reply.GetPurgedRecords()), err
}

func updateMask(config proto.Message, reset []string) *fieldmaskpb.FieldMask {
	mask := &fieldmaskpb.FieldMask{}
	config.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		mask.Paths = append(mask.Paths, string(field.Name()))
		return true
	})
	mask.Paths = append(mask.Paths, reset...)
	return mask
}

func allPages[T any](fetch func(token string) (items []T, next string, err error)) ([]T, error) {
	return collect(paged(fetch))
}

func paged[T any](fetch func(token string) (items []T, next string, err error)) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for token := ""; ; {
			items, next, err := fetch(token)
			if err != nil {
				var none T
				yield(none, err)
				return
			}
			for _, item := range items {
				if !yield(item, nil) {
					return
				}
			}
			if token = next; token == "" {
				return
			}
		}
	}
}

func collect[T any](items iter.Seq2[T, error]) (all []T, _ error) {
	for item, err := range items {
		if err != nil {
			return nil, err
		}
		all = append(all, item)
	}
	return all, nil
}
