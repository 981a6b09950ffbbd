package quorumq

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc/metadata"

	pb "quorumq.io/client/quorumqv1"
)

// renewalsMax bounds the retries with changed credentials, because a TokenFunc may return a new token every time.
const renewalsMax = 2

// An attempt is one call or stream to one node.
type attempt struct {
	cluster *cluster
	node    *node
	channel *channel
	parent  context.Context
	ctx     context.Context         // It carries the request metadata.
	abort   context.CancelCauseFunc // An *Error as the cause becomes the attempt's failure.

	authorization Secret
	tls           *tls.Config
	renewals      int32
	accepted      bool // The node has replied.
	isStream      bool
}

// begin waits for the node's back-off and connection. The caller must end the attempt.
func (c *cluster) begin(ctx context.Context, n *node) (*attempt, *Error) {
	c.mu.Lock()
	wait, cause, id := time.Until(n.retryAt), n.cause, c.id
	c.mu.Unlock()
	// A node that is being avoided for longer is only chosen when there is no other.
	if sleep(ctx, min(wait, time.Second)) != nil && cause != nil && cause.OutcomeKnown {
		return nil, cause
	}
	c.mu.Lock()
	ch, err := c.dial(n)
	c.mu.Unlock()
	if err == nil {
		err = ch.awaitReady(ctx)
	}
	if err == nil && ctx.Err() != nil {
		err = newError("UNREACHABLE", "no time was left to call %s", n.address)
	}
	if err != nil {
		if ctx.Err() == nil {
			c.failed(n, err, 0)
		}
		return nil, err
	}
	a := &attempt{
		cluster: c, node: n, channel: ch, parent: ctx,
		authorization: c.security.authorization.get(), tls: ch.tls.Load(), renewals: c.security.renewals.Load(),
	}
	if err := c.security.wait.withhold(n.address, a.authorization, a.renewals >= renewalsMax); err != nil {
		return nil, err
	}
	headers := metadata.MD{}
	if id != "" {
		headers.Set("quorumq-cluster-id", id)
	}
	if a.authorization != "" {
		headers.Set("authorization", string(a.authorization))
	}
	a.ctx, a.abort = context.WithCancelCause(metadata.NewOutgoingContext(ctx, headers))
	return a, nil
}

func (a *attempt) end() { a.abort(nil) }

// leave aborts the attempt because of something that its node did or failed to do.
func (a *attempt) leave(what string) {
	a.abort(newError("CONNECTION_LOST", "%s %s", a.node.address, what))
}

// watch aborts the attempt if its node stops responding. The node is probed after it has been quiet for the interval,
// unless isIdle, which may be nil, reports that nothing is expected from it.
func (a *attempt) watch(interval time.Duration, isIdle func() bool) {
	go func() {
		for {
			reads := a.channel.reads.Load()
			if sleep(a.ctx, interval) != nil {
				return
			}
			if a.channel.reads.Load() == reads && (isIdle == nil || !isIdle()) && !a.channel.responds(a.ctx) {
				a.leave("does not respond")
			}
		}
	}()
}

// succeeded notes a reply.
func (a *attempt) succeeded() {
	if a.accepted {
		return
	}
	a.accepted, a.renewals = true, 0
	a.cluster.security.renewals.Store(0)
	a.cluster.security.wait.accepted()
	a.cluster.mu.Lock()
	defer a.cluster.mu.Unlock()
	a.node.failures, a.node.cause, a.node.retryAt = 0, nil, time.Time{}
}

// failure interprets the error that ended the attempt, and updates the health of its node.
func (a *attempt) failure(err error) *Error {
	c, e := a.cluster, a.interpret(err)
	switch {
	case a.parent.Err() != nil: // The caller gave up, which says nothing about the node.
	case e.Class == ErrUnauthenticated && e.Detail != nil:
		if e.Retriable = a.hasNewCredentials() || a.othersAccept(e); !e.Retriable {
			c.security.wait.rejected(a.node.address, a.authorization, e)
		}
	case e.Reason == "WRONG_CLUSTER":
		c.failed(a.node, e, 5*time.Second)
		a.disconnect() // The host name may resolve to the right cluster next time.
	case e.Reason == "NODE_DRAINING":
		c.failed(a.node, e, 2*time.Second)
	case e.blamesNode():
		c.failed(a.node, e, 0)
	case e.Reason == "NO_LEADER", e.Reason == "OUTCOME_UNKNOWN": // The node may be cut off from the others.
		c.demote(a.node)
	}
	return e
}

func (a *attempt) interpret(err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	if err == io.EOF {
		return newError("CONNECTION_LOST", "%s ended the stream", a.node.address)
	}
	e := fromStatus(err, a.isStream)
	if e.Detail != nil {
		return e
	}
	if cause, ok := errors.AsType[*Error](context.Cause(a.ctx)); ok {
		return cause
	}
	return e.at("%s", a.node.address)
}

func (a *attempt) disconnect() {
	a.cluster.mu.Lock()
	defer a.cluster.mu.Unlock()
	if a.node.channel == a.channel {
		a.node.disconnect()
	}
}

// hasNewCredentials reports whether a retry would present other credentials than those that were rejected.
func (a *attempt) hasNewCredentials() bool {
	s := a.cluster.security
	if a.renewals >= renewalsMax {
		return false
	}
	if s.authorization.reload() == a.authorization {
		if a.authorization != "" || clientCertificate(s.tls.reload()) == clientCertificate(a.tls) {
			return false
		}
		a.disconnect()
	}
	s.renewals.Store(a.renewals + 1)
	return true
}

// othersAccept asks up to two other nodes, because the one that rejected the credentials may have an outdated catalog.
func (a *attempt) othersAccept(rejection *Error) bool {
	c := a.cluster
	c.mu.Lock()
	others := slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool { return n == a.node || !c.isHealthy(n) })
	c.mu.Unlock()
	for _, n := range others[:min(2, len(others))] {
		if c.accepts(a.parent, n) {
			c.failed(a.node, rejection, 10*time.Second)
			return true
		}
	}
	return false
}

func (c *cluster) accepts(ctx context.Context, n *node) bool {
	ctx, cancel := context.WithTimeout(ctx, connectWait)
	defer cancel()
	a, failure := c.begin(ctx, n)
	if failure != nil {
		return false
	}
	defer a.end()
	_, err := pb.NewAdminServiceClient(a.channel).GetMetadata(a.ctx, &pb.GetMetadataRequest{})
	return err == nil
}
