package quorumq

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

const connectTimeout = 10 * time.Second

// A Client is a connection to a cluster. It is safe for concurrent use, and one is enough for a program.
//
// Its calls retry where that is safe, until the deadline of their context, or for 30 seconds if there is none.
type Client struct {
	cluster   *cluster
	owners    transactionOwners
	limits    batchLimits
	codec     Codec
	telemetry Telemetry // It is nil unless the program has asked for it.
	senders   sharedEndpoints[*Producer]
	replies   sharedEndpoints[*replyReader]
	monitor   monitor

	mu        sync.Mutex
	endpoints map[any]shutdownFunc // The open producers, readers, consumers and transactions.
	isClosed  bool
}

type shutdownFunc func(context.Context) error

// Connect returns a client once a node has responded. It tries until the deadline of ctx, or for 10 seconds if there
// is none.
func Connect(ctx context.Context, options *Options) (*Client, error) {
	o := valueOf(options)
	if err := o.resolve(o.getenv); err != nil {
		return nil, err
	}
	s, err := newSecurity(o)
	if err != nil {
		return nil, err
	}
	ctx, cancel := withDefaultTimeout(ctx, connectTimeout)
	defer cancel()
	c := newCluster(s)
	if _, err := c.admin.GetMetadata(ctx, &pb.GetMetadataRequest{}); err != nil {
		c.close()
		return nil, connectError(err, o.Servers)
	}
	client := &Client{cluster: c, codec: o.Codec, telemetry: o.Telemetry, endpoints: map[any]shutdownFunc{}}
	client.senders.open, client.replies.open = client.openSharedProducer, client.openReplyReader
	return client, nil
}

func connectError(err error, servers []string) error {
	cause, ok := errors.AsType[*Error](err)
	if !ok || !cause.isTransport() {
		return err
	}
	list, hint := strings.Join(servers, ","), ""
	if list == defaultServers {
		hint = `. Start a local cluster with "quorumq dev", or set QUORUMQ_SERVERS`
	}
	unreachable := newError("UNREACHABLE", "no node of %s responds: %s%s", list, cause.Message, hint)
	unreachable.cause = cause.cause
	return unreachable
}

// Close is [Client.Shutdown] with a limit of 10 seconds.
func (c *Client) Close() error { return closeInTime(c.Shutdown) }

// Shutdown shuts down the client's producers, readers and consumers, closes its connections and returns their errors.
// It aborts open transactions. When ctx ends, whatever is still buffered is abandoned.
func (c *Client) Shutdown(ctx context.Context) error {
	c.mu.Lock()
	c.isClosed = true
	shutdowns := slices.Collect(maps.Values(c.endpoints))
	c.mu.Unlock()
	errs := make([]error, len(shutdowns))
	var wg sync.WaitGroup
	for i, shutdown := range shutdowns {
		wg.Go(func() { errs[i] = shutdown(ctx) })
	}
	wg.Wait()
	c.cluster.close()
	return errors.Join(errs...)
}

// register calls start and adopts the endpoint, unless the client was closed while the endpoint was being opened.
func (c *Client) register(endpoint any, shutdown shutdownFunc, start func()) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosed {
		return errClientClosed()
	}
	c.endpoints[endpoint] = shutdown
	start()
	return nil
}

func (c *Client) unregister(endpoint any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.endpoints, endpoint)
}
