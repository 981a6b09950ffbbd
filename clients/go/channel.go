package quorumq

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	// connectWait is how long a caller waits for a connection. The handshake continues without it.
	connectWait = 2 * time.Second
	// probeTicks is the number of ticks after which a node that ignores a probe counts as silent.
	probeTicks = 8
	// receiveBytesMax leaves room above the largest max_message_bytes.
	receiveBytesMax = 65 << 20
)

// A channel is the gRPC channel to one address. It also detects a node that has stopped without closing its
// connections, which gRPC's keepalive notices only after half a minute.
type channel struct {
	*grpc.ClientConn
	address  string
	security *security

	reads  atomic.Uint64              // Counts the reads from the socket, as a sign of life.
	silent atomic.Bool                // A probe is overdue.
	tls    atomic.Pointer[tls.Config] // The configuration of the latest handshake.

	mu      sync.Mutex
	probing chan struct{} // It is closed when the current probe has a verdict.

	diagnosis diagnosis
}

func newChannel(address string, s *security) (*channel, error) {
	ch := &channel{address: address, security: s}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(handshaker{insecure.NewCredentials(), ch}),
		grpc.WithUserAgent("quorumq-go/" + Version),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(receiveBytesMax)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 20 * time.Second, Timeout: 10 * time.Second, PermitWithoutStream: true,
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           grpcbackoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 5 * time.Second,
		}),
	}
	if isLoopback(address) {
		options = append(options, grpc.WithNoProxy())
	}
	// With passthrough, each connection resolves the host name again. The DNS resolver would wait 30 s for that.
	var err error
	ch.ClientConn, err = grpc.NewClient("passthrough:///"+address, options...)
	return ch, err
}

// isReady reports whether a call would be sent at once, and otherwise starts to connect.
func (ch *channel) isReady() bool {
	state := ch.GetState()
	if state == connectivity.Idle {
		ch.Connect()
	}
	return state == connectivity.Ready && !ch.silent.Load()
}

// awaitReady waits briefly for a connection, and explains why there is none.
func (ch *channel) awaitReady(ctx context.Context) *Error {
	if ch.isReady() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, connectWait)
	defer cancel()
	for {
		state := ch.GetState()
		if state == connectivity.TransientFailure || state == connectivity.Shutdown {
			// gRPC reveals why it cannot connect only in the status of a call.
			if err := ch.ping(ctx); !ch.isReady() {
				return ch.diagnose(ctx, status.Convert(err).Message())
			}
		}
		if ch.isReady() {
			return nil
		}
		if ch.silent.Load() || !ch.WaitForStateChange(ctx, state) {
			return newError("UNREACHABLE", "%s does not respond", ch.address)
		}
	}
}

// ping makes the cheapest call that a node answers without credentials.
func (ch *channel) ping(ctx context.Context) error {
	return ch.Invoke(ctx, "/grpc.health.v1.Health/Check", &emptypb.Empty{}, &emptypb.Empty{})
}

// responds probes the node and reports whether it is alive. Concurrent callers share one probe.
func (ch *channel) responds(ctx context.Context) bool {
	ch.mu.Lock()
	if ch.probing == nil {
		ch.probing = make(chan struct{})
		go ch.probe(ch.probing)
	}
	verdict := ch.probing
	ch.mu.Unlock()
	select {
	case <-verdict:
	case <-ctx.Done():
	}
	return !ch.silent.Load()
}

// probe marks the channel as silent for as long as a ping is overdue. The ping ends at the latest with the connection.
func (ch *channel) probe(verdict chan struct{}) {
	reads := ch.reads.Load()
	answered := make(chan error, 1)
	go func() { answered <- ch.ping(context.Background()) }()
	// Counting ticks keeps a suspension of this process from being blamed on the node.
	for ticks := 0; ticks < probeTicks && len(answered) == 0; ticks++ {
		select {
		case err := <-answered:
			answered <- err
		case <-time.After(tickInterval):
		}
	}
	// On a slow network the reply may be queued behind other data, which is as good a sign.
	ch.silent.Store(len(answered) == 0 && ch.reads.Load() == reads)
	close(verdict)
	if ch.silent.Load() {
		<-answered
		ch.silent.Store(false)
	}
	ch.mu.Lock()
	defer ch.mu.Unlock()
	ch.probing = nil
}

// A handshaker gives each new connection the current certificates, and counts its reads.
type handshaker struct {
	credentials.TransportCredentials
	ch *channel
}

func (h handshaker) Clone() credentials.TransportCredentials { return h }

func (h handshaker) Info() credentials.ProtocolInfo {
	if h.ch.security.options.usesTLS() {
		return credentials.ProtocolInfo{SecurityProtocol: "tls"}
	}
	return h.TransportCredentials.Info()
}

func (h handshaker) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn = countingConn{conn, &h.ch.reads}
	config := h.ch.security.tls.get()
	if config == nil {
		return h.TransportCredentials.ClientHandshake(ctx, authority, conn)
	}
	h.ch.tls.Store(config)
	return credentials.NewTLS(h.ch.security.verifying(config, h.ch.address)).ClientHandshake(ctx, cmp.Or(config.ServerName, authority), conn)
}

type countingConn struct {
	net.Conn
	reads *atomic.Uint64
}

func (c countingConn) Read(p []byte) (int, error) {
	defer c.reads.Add(1)
	return c.Conn.Read(p)
}
