package main

import (
	"context"
	"strings"

	quorumq "quorumq.io/client"
	pb "quorumq.io/client/quorumqv1"
)

var operations = map[string]operation{
	"partition": func(_ context.Context, c *command) (any, error) {
		return object{"partition": quorumq.PartitionForKey(c.Key, decode[int](c.Partitions), c.HashSlots)}, nil
	},
	"client.open": openClient,
	"client.close": func(ctx context.Context, c *command) (any, error) {
		return nil, c.client().Shutdown(ctx)
	},

	"admin.create_topic": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.client().CreateTopic(ctx, c.Topic, decodeConfig(c.Config, &pb.TopicConfig{})))
	},
	"admin.alter_topic": func(ctx context.Context, c *command) (any, error) {
		if c.AllowDataLoss {
			ctx = quorumq.AllowDataLoss(ctx)
		}
		_, err := c.client().AlterTopic(ctx, c.Topic, decodeConfig(c.Config, &pb.TopicConfig{}))
		return nil, err
	},
	"admin.describe_topic": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.client().DescribeTopic(ctx, c.Topic))
	},
	"admin.list_topics": func(ctx context.Context, c *command) (any, error) {
		topics, err := c.client().ListTopics(ctx, c.Prefix)
		return object{"topics": each(topics, protoJSON)}, err
	},
	"admin.delete_topic": func(ctx context.Context, c *command) (any, error) {
		return nil, c.client().DeleteTopic(ctx, c.Topic)
	},
	"admin.create_subscription": func(ctx context.Context, c *command) (any, error) {
		config := decodeConfig(c.Config, &pb.SubscriptionConfig{})
		return protoResult(c.client().CreateSubscription(ctx, c.Topic, c.Subscription, config, c.Start.Start))
	},
	"admin.alter_subscription": func(ctx context.Context, c *command) (any, error) {
		_, err := c.client().AlterSubscription(ctx, c.Topic, c.Subscription, decodeConfig(c.Config, &pb.SubscriptionConfig{}))
		return nil, err
	},
	"admin.describe_subscription": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.client().DescribeSubscription(ctx, c.Topic, c.Subscription))
	},
	"admin.list_subscriptions": func(ctx context.Context, c *command) (any, error) {
		subscriptions, err := c.client().ListSubscriptions(ctx, c.Topic)
		return object{"subscriptions": each(subscriptions, protoJSON)}, err
	},
	"admin.delete_subscription": func(ctx context.Context, c *command) (any, error) {
		return nil, c.client().DeleteSubscription(ctx, c.Topic, c.Subscription)
	},
	"admin.seek": func(ctx context.Context, c *command) (any, error) {
		return nil, c.client().Seek(ctx, c.Topic, c.Subscription, c.Start.Start)
	},
	"admin.purge": func(ctx context.Context, c *command) (any, error) {
		purged, err := c.client().Purge(ctx, c.Topic, c.Subscription)
		return object{"purged_records": purged}, err
	},

	"producer.open": openProducer,
	"producer.send": send,
	"producer.try_send": func(_ context.Context, c *command) (any, error) {
		_, err := producers.get(c.Producer).TrySend(c.Record.message())
		return nil, err
	},
	"producer.flush": func(ctx context.Context, c *command) (any, error) {
		return nil, producers.get(c.Producer).Flush(ctx)
	},
	"producer.close": func(ctx context.Context, c *command) (any, error) {
		return nil, producers.get(c.Producer).Shutdown(ctx)
	},

	"reader.open": openReader,
	"reader.read": read,
	"reader.positions": func(_ context.Context, c *command) (any, error) {
		return object{"positions": readers.get(c.Reader).Positions()}, nil
	},
	"reader.commit": func(ctx context.Context, c *command) (any, error) {
		return nil, readers.get(c.Reader).Commit(ctx, c.Subscription)
	},
	"reader.close": func(_ context.Context, c *command) (any, error) {
		return nil, readers.get(c.Reader).Close()
	},

	"consumer.open":    openConsumer,
	"consumer.receive": receive,
	"consumer.run":     run,
	"handler.finish":   finishHandler,
	"record.settle":    settle,
	"consumer.stop": func(_ context.Context, c *command) (any, error) {
		consumers.get(c.Consumer).Stop()
		return nil, nil
	},
	"consumer.close": func(_ context.Context, c *command) (any, error) {
		return nil, consumers.get(c.Consumer).Close()
	},

	"bench.produce":        benchProduce,
	"bench.produce_values": benchProduceValues,
	"bench.handle":         benchHandle,
	"bench.latency":        benchLatency,
	"bench.drain":          benchDrain,
	"bench.fill":           benchFill,
	"bench.memory":         benchMemory,
}

func (c *command) client() *quorumq.Client { return clients.get(c.Client) }

func openClient(ctx context.Context, c *command) (any, error) {
	options := &quorumq.Options{
		CAFile: c.CAFile, ServerName: c.ServerName, CertFile: c.CertFile, KeyFile: c.KeyFile,
		Token: decode[quorumq.Secret](c.Token), TokenFile: c.TokenFile,
		User: c.User, Password: c.Password, PasswordFile: c.PasswordFile,
	}
	if c.Servers != "" {
		options.Servers = strings.Split(c.Servers, ",")
	}
	if c.TLS != nil {
		options.TLS = map[bool]quorumq.TLSMode{true: quorumq.TLSOn, false: quorumq.TLSOff}[*c.TLS]
	}
	if c.Codec == "csv" {
		options.Codec = csvCodec{}
	}
	if c.Telemetry {
		options.Telemetry = newRecorder(c.Client)
	}
	client, err := quorumq.Connect(ctx, options)
	if err == nil {
		clients.put(c.Client, client)
	}
	return nil, err
}
