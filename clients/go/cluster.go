package quorumq

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// A cluster tracks the nodes that a client knows and how each has fared. Any node accepts any request, so a caller
// needs a particular one only for speed.
type cluster struct {
	security     *security
	log          *slog.Logger
	admin        pb.AdminServiceClient       // Its calls choose a node and retry; see Invoke.
	messaging    pb.MessagingServiceClient   // Likewise, for unary calls.
	routing      pb.RoutingServiceClient     // Likewise.
	schedules    pb.ScheduleServiceClient    // Likewise.
	transactions pb.TransactionServiceClient // Likewise.
	ctx          context.Context             // It ends when the client is closed.
	cancel       context.CancelFunc

	mu      sync.Mutex
	id      string
	nodes   []*node // Calls go to the first healthy one.
	created map[string]time.Time
}

// A node is one address. The cluster's mutex guards its other fields.
type node struct {
	address  string
	channel  *channel // It is nil until the node is needed.
	failures int      // Counts consecutive failures.
	cause    *Error   // The last of them.
	retryAt  time.Time
}

func newCluster(s *security) *cluster {
	c := &cluster{security: s, log: s.options.Logger, created: map[string]time.Time{}}
	c.admin, c.messaging = pb.NewAdminServiceClient(c), pb.NewMessagingServiceClient(c)
	c.routing, c.transactions = pb.NewRoutingServiceClient(c), pb.NewTransactionServiceClient(c)
	c.schedules = pb.NewScheduleServiceClient(c)
	c.ctx, c.cancel = context.WithCancel(context.Background())
	for _, i := range rand.Perm(len(s.options.Servers)) {
		c.node(s.options.Servers[i])
	}
	return c
}

func (c *cluster) close() {
	c.cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		n.disconnect()
	}
}

func (n *node) disconnect() {
	if n.channel != nil {
		n.channel.Close()
		n.channel = nil
	}
}

// node finds or adds an address. The caller holds the mutex.
func (c *cluster) node(address string) *node {
	for _, n := range c.nodes {
		if n.address == address {
			return n
		}
	}
	n := &node{address: address}
	c.nodes = append(c.nodes, n)
	return n
}

// dial returns the node's channel. The caller holds the mutex.
func (c *cluster) dial(n *node) (*channel, *Error) {
	if c.ctx.Err() != nil {
		return nil, errClientClosed()
	}
	if n.channel != nil {
		return n.channel, nil
	}
	if problem := c.security.options.exposure(n.address); problem != "" {
		return nil, newError("TLS_MISMATCH", "%s", problem)
	}
	if !slices.Contains(c.nodes, n) { // Nothing would close the channel.
		return nil, newError("UNREACHABLE", "%s has left the cluster", n.address)
	}
	ch, err := newChannel(n.address, c.security)
	if err != nil {
		return nil, newError("UNREACHABLE", "no connection to %s: %v", n.address, err)
	}
	n.channel = ch
	return ch, nil
}

// isHealthy reports whether a call is unlikely to be delayed by the node. One that has failed must reconnect in the
// background first. The caller holds the mutex.
func (c *cluster) isHealthy(n *node) bool {
	if n.failures == 0 {
		return true
	}
	if time.Now().Before(n.retryAt) {
		return false
	}
	ch, err := c.dial(n)
	return err == nil && ch.isReady()
}

// healthy returns the node at an address, or nil if the address is empty or the node is not healthy.
func (c *cluster) healthy(address string) *node {
	c.mu.Lock()
	defer c.mu.Unlock()
	if address == "" || !c.isHealthy(c.node(address)) {
		return nil
	}
	return c.node(address)
}

// pick returns a healthy node, or else the one whose back-off ends first.
func (c *cluster) pick() *node {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := slices.IndexFunc(c.nodes, c.isHealthy); i >= 0 {
		return c.nodes[i]
	}
	return slices.MinFunc(c.nodes, func(a, b *node) int { return a.retryAt.Compare(b.retryAt) })
}

// pickFor returns the node that leads most of a topic's partitions, which has the least to forward.
func (c *cluster) pickFor(topic *pb.TopicMetadata) *node {
	led, best := map[string]int{}, ""
	for _, i := range rand.Perm(len(topic.Partitions)) {
		if address := topic.Partitions[i].Leader.GetClientEndpoint(); c.healthy(address) != nil {
			if led[address]++; led[address] > led[best] {
				best = address
			}
		}
	}
	if n := c.healthy(best); n != nil {
		return n
	}
	return c.pick()
}

// demote makes later calls prefer the other nodes, for example because this one may be cut off from its peers.
func (c *cluster) demote(n *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := slices.Index(c.nodes, n); i >= 0 {
		c.nodes = append(slices.Delete(c.nodes, i, i+1), n)
	}
}

// failed starts the node's back-off, which lasts at least for the given time.
func (c *cluster) failed(n *node, cause *Error, atLeast time.Duration) {
	c.demote(n)
	c.mu.Lock()
	isNewlyForeign := cause.Reason == "WRONG_CLUSTER" && (n.cause == nil || n.cause.Reason != cause.Reason)
	n.failures++
	n.cause = new(*cause)
	n.retryAt = time.Now().Add(max(atLeast, backoff(n.failures)))
	c.mu.Unlock()
	if isNewlyForeign {
		c.log.Warn("The address belongs to another cluster. If the cluster was replaced on purpose, create a new client",
			"address", n.address, "error", cause)
	}
}

// learn pins the cluster id and updates the list of nodes.
func (c *cluster) learn(from *node, metadata *pb.GetMetadataResponse) *Error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.id == "" {
		c.id = metadata.ClusterId
	}
	if metadata.ClusterId != "" && metadata.ClusterId != c.id {
		return newError("WRONG_CLUSTER", "%s belongs to cluster %s, not to %s", from.address, metadata.ClusterId, c.id)
	}
	listed := slices.Clone(c.security.options.Servers)
	for _, endpoint := range metadata.Nodes {
		if endpoint.ClientEndpoint != "" {
			listed = append(listed, c.node(endpoint.ClientEndpoint).address)
		}
	}
	if metadata.Controller == nil { // The node may be cut off, and then lists only itself.
		return nil
	}
	c.nodes = slices.DeleteFunc(c.nodes, func(n *node) bool {
		hasLeft := !slices.Contains(listed, n.address) && (n.channel == nil || !n.channel.isReady())
		if hasLeft {
			n.disconnect()
		}
		return hasLeft
	})
	return nil
}

// tlsMismatch returns a TLS_MISMATCH if that is why no node can be used. Unless strict is set, it suffices that the
// other nodes are down.
func (c *cluster) tlsMismatch(strict bool) (mismatch *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		if n.cause != nil && n.cause.Reason == "TLS_MISMATCH" {
			mismatch = n.cause
		} else if strict || n.cause == nil {
			return nil
		}
	}
	return mismatch
}

// topic returns the current metadata of a topic.
func (c *cluster) topic(ctx context.Context, name string) (*pb.TopicMetadata, error) {
	return c.topicMetadata(ctx, &pb.GetMetadataRequest{Topics: []string{name}})
}

// topicMetadata is like topic, for a request with options that names one topic.
func (c *cluster) topicMetadata(ctx context.Context, request *pb.GetMetadataRequest) (*pb.TopicMetadata, error) {
	reply, err := c.admin.GetMetadata(ctx, request)
	if err != nil {
		return nil, err
	}
	if len(reply.Topics) != 1 || reply.Topics[0].PartitionCount == 0 || reply.Topics[0].HashSlots == 0 {
		return nil, newError("INTERNAL", "the node returned no metadata for topic %s", request.Topics[0])
	}
	return reply.Topics[0], nil
}

// setCreated notes that this client has created or deleted a topic. Other nodes may not know a new one at once.
func (c *cluster) setCreated(topic string, exists bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for name, at := range c.created {
		if name == topic || time.Since(at) > newTopicAge {
			delete(c.created, name)
		}
	}
	if exists {
		c.created[topic] = time.Now()
	}
}

const newTopicAge = 10 * time.Second

func (c *cluster) isNew(topic string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Since(c.created[topic]) < newTopicAge
}

func errClientClosed() *Error { return newError("CLOSED", "the client is closed") }
