package quorumq

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Conn returns a channel for the generated stubs of [quorumq.io/client/quorumqv1], for calls that the library does not
// wrap. It has the client's TLS settings and credentials, sends each call to a reachable node of the client's cluster,
// and is closed with the client.
//
// Errors are gRPC statuses. A call is repeated only if its node has turned it away and another may accept it.
func (c *Client) Conn() grpc.ClientConnInterface { return stubConn{c.cluster} }

type stubConn struct{ cluster *cluster }

func (s stubConn) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	return s.call(ctx, func(ctx context.Context, a *attempt) error {
		err := a.channel.Invoke(ctx, method, request, reply, options...)
		if err == nil {
			a.succeeded()
			a.end()
		}
		return err
	})
}

func (s stubConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (stream grpc.ClientStream, _ error) {
	err := s.call(ctx, func(ctx context.Context, a *attempt) (err error) {
		finish := grpc.OnFinish(func(error) { a.end() })
		stream, err = a.channel.NewStream(ctx, desc, method, append(slices.Clip(options), finish)...)
		return err
	})
	return stream, err
}

// call looks for a node for up to connectTimeout. If start succeeds, it must see to it that the attempt is ended.
func (s stubConn) call(ctx context.Context, start func(context.Context, *attempt) error) error {
	giveUpAt := time.Now().Add(connectTimeout)
	for failures := 1; ; failures++ {
		failure, err := s.callOn(ctx, s.cluster.pick(), start)
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return status.FromContextError(ctx.Err()).Err()
		case s.cluster.ctx.Err() != nil:
			return status.Error(codes.Canceled, errClientClosed().Error())
		case !isTurnedAway(failure) || time.Now().After(giveUpAt):
			return err
		}
		sleep(ctx, retryDelay(failure, failures)) // The next attempt notices a cancellation.
	}
}

// isTurnedAway reports whether a call had no effect, and may succeed through another node or with renewed credentials.
func isTurnedAway(failure *Error) bool {
	return failure.OutcomeKnown && failure.Retriable && (failure.blamesNode() || failure.Class == ErrUnauthenticated)
}

// callOn returns a failure both as the library interprets it and as a gRPC status.
func (s stubConn) callOn(ctx context.Context, n *node, start func(context.Context, *attempt) error) (*Error, error) {
	a, failure := s.cluster.begin(ctx, n)
	if failure != nil && failure.Class == ErrUnauthenticated { // The client waits for other credentials.
		return failure, status.Error(codes.Unauthenticated, failure.Error())
	}
	if failure != nil {
		return failure, status.Error(codes.Unavailable, failure.Error())
	}
	a.watch(streamProbeInterval, nil)
	headers, _ := metadata.FromOutgoingContext(ctx)
	own, _ := metadata.FromOutgoingContext(a.ctx)
	for name := range own {
		headers.Delete(name)
	}
	err := start(metadata.NewOutgoingContext(a.ctx, metadata.Join(headers, own)), a)
	if err == nil {
		return nil, nil
	}
	defer a.end()
	failure = a.failure(err)
	if _, hasLeft := errors.AsType[*Error](context.Cause(a.ctx)); hasLeft {
		err = status.Error(codes.Unavailable, failure.Error())
	}
	return failure, err
}
