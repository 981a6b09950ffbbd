package main

import (
	"context"
	"strings"

	quorumq "quorumq.io/client"
	"quorumq.io/client/quorumqtest"
	pb "quorumq.io/client/quorumqv1"
)

type handlerSpec struct {
	Topic, Subscription, Type string
	Concurrency               int
	Replies, Declare          bool
}

type forward struct {
	Topic         string
	Value         typed
	Transactional bool
}

type stoppableRunner struct {
	*quorumq.Runner
	ctx  context.Context
	stop context.CancelFunc
}

var (
	runners registry[string, stoppableRunner]
	devs    registry[string, *quorumqtest.Cluster]
)

var serviceOperations = map[string]operation{
	"admin.declare_topic": func(ctx context.Context, c *command) (any, error) {
		return protoResult(c.client().DeclareTopic(ctx, c.Topic, decodeConfig(c.Config, &pb.TopicConfig{})))
	},
	"admin.declare_subscription": func(ctx context.Context, c *command) (any, error) {
		config := decodeConfig(c.Config, &pb.SubscriptionConfig{})
		return protoResult(c.client().DeclareSubscription(ctx, c.Topic, c.Subscription, config, c.Start.Start))
	},

	"client.send": func(ctx context.Context, c *command) (any, error) {
		message := quorumq.Message{Key: c.Key, Body: c.Value.value(), Headers: each(c.Headers, header.convert), DedupID: c.DedupID}
		receipt, err := c.client().Send(ctx, c.Topic, message)
		return receiptJSON(receipt), err
	},
	"client.request": func(ctx context.Context, c *command) (any, error) {
		reply, err := bodyTypes[c.ReplyType].request(ctx, c)
		return object{"value": typedJSON(reply)}, err
	},
	"client.status": func(ctx context.Context, c *command) (any, error) {
		return statusJSON(c.client().Status(ctx)), nil
	},
	"client.watch_status": func(ctx context.Context, c *command) (any, error) {
		for status := range c.client().WatchStatus(ctx) {
			emit(object{"event": "status", "consumer": c.Client, "status": statusJSON(status)})
		}
		return nil, nil
	},
	"client.telemetry": func(ctx context.Context, c *command) (any, error) {
		return recorders.get(c.Client).report(ctx), nil
	},
	"client.who_am_i": func(ctx context.Context, c *command) (any, error) {
		return protoResult(pb.NewSecurityServiceClient(c.client().Conn()).WhoAmI(ctx, &pb.WhoAmIRequest{}))
	},

	"runner.open": openRunner,
	"runner.run": func(_ context.Context, c *command) (any, error) {
		runner := runners.get(c.Runner)
		runner.ShutdownTimeout = duration(c.ShutdownTimeoutMs)
		return nil, runner.Run(runner.ctx)
	},
	"runner.stop": func(_ context.Context, c *command) (any, error) {
		runners.get(c.Runner).stop()
		return nil, nil
	},

	"dev.open": func(ctx context.Context, c *command) (any, error) {
		cluster, err := quorumqtest.Start(ctx, &quorumqtest.Options{Definitions: c.Definitions, Nodes: c.Nodes, Secure: c.Secure})
		if err != nil {
			return nil, plainError{err}
		}
		devs.put(c.Dev, cluster)
		return object{"servers": strings.Join(cluster.Servers, ",")}, nil
	},
	"dev.connect": func(_ context.Context, c *command) (any, error) {
		clients.put(c.Client, devs.get(c.Dev).Client)
		return nil, nil
	},
	"dev.close": func(_ context.Context, c *command) (any, error) {
		return nil, devs.get(c.Dev).Close()
	},
}

func openRunner(_ context.Context, c *command) (any, error) {
	runner := &quorumq.Runner{Client: c.client()}
	for _, spec := range c.Handlers {
		bodyTypes[spec.Type].register(runner, spec, func(ctx context.Context, body any, d *quorumq.Delivery) (any, error) {
			return awaitFinish(ctx, object{"consumer": c.Runner, "value": typedJSON(body)}, d, runner.Client)
		})
	}
	ctx, stop := context.WithCancel(context.Background())
	runners.put(c.Runner, stoppableRunner{runner, ctx, stop})
	return nil, nil
}

func (f *forward) send(ctx context.Context, client *quorumq.Client, d *quorumq.Delivery) error {
	message := quorumq.Message{Body: f.Value.value()}
	if !f.Transactional {
		_, err := client.Send(ctx, f.Topic, message)
		return err
	}
	return client.Transact(ctx, nil, func(tx *quorumq.Transaction) error {
		if err := tx.Ack(d); err != nil {
			return err
		}
		return tx.Send(ctx, f.Topic, message)
	})
}

func statusJSON(status quorumq.Status) object {
	consumers := each(status.Consumers, func(c quorumq.ConsumerStatus) object {
		return withError(object{"topic": c.Topic, "subscription": c.Subscription, "ready": c.Ready}, c.Err)
	})
	return withError(object{"ready": status.Ready, "consumers": consumers}, status.Err)
}

func withError(result object, err error) object {
	if err != nil {
		result["error"] = errorJSON(err)
	}
	return result
}
