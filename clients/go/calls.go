package quorumq

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "quorumq.io/client/quorumqv1"
)

const (
	// attemptTimeout is above the 10 s for which a node holds a request that needs a leader.
	attemptTimeout  = 12 * time.Second
	metadataTimeout = 3 * time.Second
	// tlsGrace is how long the other servers have to come up while one has different TLS settings.
	tlsGrace = 2 * time.Second
)

// unrepeatable lists the methods that must not be sent again after an unknown outcome.
var unrepeatable = map[string]bool{
	pb.AdminService_DeleteTopic_FullMethodName:        true,
	pb.AdminService_DeleteSubscription_FullMethodName: true,
	pb.AdminService_Seek_FullMethodName:               true,
	pb.AdminService_Purge_FullMethodName:              true,
	pb.AdminService_KickSession_FullMethodName:        true,
	pb.AdminService_Redrive_FullMethodName:            true,
	pb.RoutingService_DeleteQueue_FullMethodName:      true,
	pb.RoutingService_PurgeQueue_FullMethodName:       true,
}

func isUnrepeatable(method string, request any) bool {
	if publish, ok := request.(*pb.PublishRequest); ok {
		return lacksDedupID(publish)
	}
	return unrepeatable[method]
}

// Invoke implements [grpc.ClientConnInterface]. It tries nodes until one gives a final answer or the time is up.
func (c *cluster) Invoke(ctx context.Context, method string, request, reply any, _ ...grpc.CallOption) error {
	ctx, cancel := withDefaultTimeout(ctx, callTimeout)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	deadline, _ := ctx.Deadline()
	began, doubt := time.Now(), false
	var cause *Error
	for failures, n := 1, c.pick(); ; failures++ {
		err := c.invokeOn(ctx, n, method, request, reply)
		if err == nil {
			return nil
		}
		doubt = doubt || !err.OutcomeKnown
		cause = likelierCause(cause, err)
		wait := retryDelay(err, failures)
		mismatch := c.tlsMismatch(c.isPinned() || time.Since(began) < tlsGrace)
		switch {
		case c.ctx.Err() != nil:
			return errClientClosed().inDoubt(doubt)
		case ctx.Err() == context.Canceled:
			return ctx.Err()
		case mismatch != nil && err.blamesNode():
			return mismatch.inDoubt(doubt)
		case time.Until(deadline) <= wait && err.transient():
			cause = cause.inDoubt(doubt)
			cause.cause = context.DeadlineExceeded
			return cause
		case !err.Retriable && (!err.transient() || isUnrepeatable(method, request)):
			return err.inDoubt(doubt)
		}
		sleep(ctx, wait)         // The next attempt notices a cancellation.
		if err.RetryAfter == 0 { // Quotas are per node, and must not be evaded.
			n = c.pick()
		}
	}
}

// NewStream implements [grpc.ClientConnInterface]. Streams use the channel of an attempt instead.
func (c *cluster) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, errors.ErrUnsupported
}

func (c *cluster) isPinned() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id != ""
}

func (c *cluster) invokeOn(ctx context.Context, n *node, method string, request, reply any) *Error {
	a, failure := c.begin(ctx, n)
	if failure != nil {
		return failure
	}
	defer a.end()
	timeout := attemptTimeout
	if method == pb.AdminService_GetMetadata_FullMethodName {
		timeout = metadataTimeout
	}
	if !isUnrepeatable(method, request) {
		a.watch(2*tickInterval, nil)
	}
	ctx, cancel := context.WithTimeout(a.ctx, timeout)
	defer cancel()
	var reached peer.Peer
	err := a.channel.Invoke(ctx, method, request, reply, grpc.Peer(&reached))
	if err == nil {
		err = c.inspect(n, request, reply).orNil()
	}
	if err == nil {
		a.succeeded()
		return nil
	}
	if failure = a.failure(err); reached.Addr == nil && failure.isTransport() {
		return newError("UNREACHABLE", "%s", failure.Message)
	}
	return failure
}

// inspect returns an error inside a reply that fails the whole call.
func (c *cluster) inspect(from *node, request, reply any) *Error {
	switch reply := reply.(type) {
	case *pb.ListOffsetsResponse:
		return partitionError(reply.Results)
	case *pb.CommitResponse:
		if err := partitionError(reply.Results); err != nil {
			return err.inDoubt(err.transient() && len(reply.Results) > 1) // Other partitions may have committed.
		}
	case *pb.GetMetadataResponse:
		if err := c.learn(from, reply); err != nil || len(reply.Topics) != 1 {
			return err
		}
		err := fromProto(reply.Topics[0].Error)
		if err != nil && err.Class == ErrNotFound {
			err.Retriable = c.isNew(request.(*pb.GetMetadataRequest).Topics[0])
		}
		return err
	}
	return nil
}

type partitionResult interface {
	GetPartition() uint32
	GetError() *pb.Error
}

// partitionError returns an error among the results, preferably one that a retry cannot repair.
func partitionError[R partitionResult](results []R) (worst *Error) {
	for _, result := range results {
		if err := fromProto(result.GetError()); err != nil && (worst == nil || worst.transient() && !err.transient()) {
			worst = err.at("partition %d", result.GetPartition())
		}
	}
	return worst
}

// likelierCause keeps a node's explanation, such as NO_LEADER, when a later attempt merely finds a node down.
func likelierCause(previous, latest *Error) *Error {
	if previous != nil && latest.isTransport() && !previous.isTransport() {
		return previous
	}
	return latest
}

func retryDelay(err *Error, failures int) time.Duration {
	switch {
	case err.RetryAfter > 0:
		return err.RetryAfter
	case err.blamesNode():
		return 0 // That node has a back-off of its own, and another can be tried at once.
	}
	return backoff(failures)
}
