package quorumq

import (
	"cmp"
	"context"
	"errors"
	"os"
	ossignal "os/signal"
	"sync"
	"syscall"
	"time"
)

// With the default ShutdownTimeout, these fit into the 30 seconds that Kubernetes grants.
const (
	cancelledHandlerWait = time.Second
	runnerCloseTimeout   = 3 * time.Second
)

// errShutdown is the cause with which a runner cancels its handlers.
var errShutdown = errors.New("quorumq: the runner's ShutdownTimeout has passed")

// A Runner serves several subscriptions, each with a handler for a type of the program, and shuts them down together.
// The zero Runner is ready for use. Register all handlers before calling [Runner.Run].
type Runner struct {
	// Client stays open after Run. If it is nil, Run connects with the default options and closes that client.
	Client *Client
	// ShutdownTimeout is how long running handlers may take after a stop. The default is 25 seconds.
	ShutdownTimeout time.Duration

	registrations []registration
}

// HandlerOptions configure a handler of a [Runner].
type HandlerOptions struct {
	// Declare creates the topic, and a queue subscription that starts at the earliest record, if they are missing.
	Declare bool
	// Concurrency is the number of records that are handled at once, but never two with the same key. The default is 1.
	Concurrency int
	// Consumer configures the handler's consumer.
	Consumer ConsumerOptions
}

type registration struct {
	topic, subscription string
	options             HandlerOptions
	replies             bool
	// call decodes a record and calls the program's handler. It is nil if that handler is.
	call func(context.Context, *Client, *Delivery) (result any, _ error)
}

// Handle registers a handler for a subscription. It receives each body as [Client.Decode] converts it, and is otherwise
// a [Handler]. A record with an invalid body becomes a dead letter without a call of the handler.
func (r *Runner) Handle[T any](topic, subscription string, options *HandlerOptions, handler func(context.Context, T, *Delivery) error) {
	one := registration{topic: topic, subscription: subscription, options: valueOf(options)}
	if handler != nil {
		one.call = decoding(func(ctx context.Context, body T, d *Delivery) (any, error) { return nil, handler(ctx, body, d) })
	}
	r.registrations = append(r.registrations, one)
}

// HandleRequests is like [Runner.Handle] for the records of [Client.Request]. The handler's result is the Body of the
// reply. If the handler fails, the requester receives the error's text, and the record is not retried.
func (r *Runner) HandleRequests[T, R any](topic, subscription string, options *HandlerOptions, handler func(context.Context, T, *Delivery) (R, error)) {
	one := registration{topic: topic, subscription: subscription, options: valueOf(options), replies: true}
	if handler != nil {
		one.call = decoding(handler)
	}
	r.registrations = append(r.registrations, one)
}

func decoding[T, R any](handler func(context.Context, T, *Delivery) (R, error)) func(context.Context, *Client, *Delivery) (any, error) {
	return func(ctx context.Context, client *Client, d *Delivery) (any, error) {
		body, err := client.Decode[T](d.Value)
		if failure, ok := err.(*Error); ok {
			err = invalidBodyError{failure}
			d.DeadLetter(err.Error()) // Only the first settlement counts, so the error merely reports this one.
		}
		if err != nil {
			return nil, err
		}
		return handler(ctx, body, d)
	}
}

// An invalidBodyError has the text that all libraries give to the dead letter and to the requester.
type invalidBodyError struct{ cause *Error }

func (e invalidBodyError) Error() string { return "InvalidBody: " + e.cause.Message }

func (e invalidBodyError) Unwrap() error { return e.cause }

// Run serves the subscriptions until ctx ends, the process receives SIGTERM or SIGINT, or the client is closed. It then
// releases the prefetched records and waits for the running handlers. After ShutdownTimeout, it cancels their contexts
// and releases their records.
//
// It returns nil after such a stop. If a consumer cannot be opened or has failed, it stops the others and returns the
// error.
func (r *Runner) Run(ctx context.Context) error {
	if err := r.validate(); err != nil {
		return err
	}
	ctx, stopSignals := ossignal.NotifyContext(ctx, syscall.SIGTERM, os.Interrupt)
	defer stopSignals()
	s := &service{client: r.Client, ownsClient: r.Client == nil}
	defer s.close()
	if err := s.open(ctx, r.registrations); ctx.Err() != nil {
		return nil
	} else if err != nil {
		return err
	}
	return s.serve(ctx, r.registrations, cmp.Or(r.ShutdownTimeout, 25*time.Second))
}

func (r *Runner) validate() error {
	if len(r.registrations) == 0 {
		return invalid("the runner has no handlers")
	}
	if r.ShutdownTimeout < 0 {
		return invalid("ShutdownTimeout must not be negative")
	}
	for _, one := range r.registrations {
		if one.call == nil || one.options.Concurrency < 0 {
			return invalid("the handler of %s/%s is nil, or its Concurrency is negative", one.topic, one.subscription)
		}
	}
	return nil
}

// A service is the state of one call of [Runner.Run].
type service struct {
	client     *Client
	ownsClient bool
	consumers  []*Consumer // They are in the order of the registrations.
}

func (s *service) open(ctx context.Context, registrations []registration) (err error) {
	if s.ownsClient {
		if s.client, err = Connect(ctx, nil); err != nil {
			return err
		}
	}
	for _, one := range registrations {
		consumer, err := one.open(ctx, s.client)
		if err != nil {
			return err
		}
		s.consumers = append(s.consumers, consumer)
	}
	return nil
}

func (one *registration) open(ctx context.Context, client *Client) (*Consumer, error) {
	// The deadline of ctx ends the runner, and must not replace the timeouts of these calls.
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if one.options.Declare {
		if _, err := client.DeclareTopic(ctx, one.topic, nil); err != nil {
			return nil, err
		}
		if _, err := client.DeclareSubscription(ctx, one.topic, one.subscription, QueueConfig(), Earliest()); err != nil {
			return nil, err
		}
	}
	return client.NewConsumer(ctx, one.topic, one.subscription, &one.options.Consumer)
}

// serve runs the handlers until ctx or any consumer ends, and returns the first failure of a consumer.
func (s *service) serve(ctx context.Context, registrations []registration, shutdownTimeout time.Duration) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	handlerCtx, cancelHandlers := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancelHandlers(nil)
	var pools sync.WaitGroup
	for i, one := range registrations {
		consumer := s.consumers[i]
		defer context.AfterFunc(consumer.ctx, stop)()
		pools.Go(func() { consumer.serve(ctx, handlerCtx, cmp.Or(one.options.Concurrency, 1), one.handler(s.client)) })
	}
	finished, finish := context.WithCancel(context.Background())
	go func() {
		defer finish()
		pools.Wait()
	}()
	<-ctx.Done()
	sleep(finished, shutdownTimeout)
	cancelHandlers(errShutdown)
	sleep(finished, cancelledHandlerWait)
	for _, consumer := range s.consumers {
		if err := consumer.failed(); err != nil {
			return err
		}
	}
	return nil
}

// close releases the records of handlers that are still running.
func (s *service) close() {
	ctx, cancel := context.WithTimeout(context.Background(), runnerCloseTimeout)
	defer cancel()
	var closing sync.WaitGroup
	for _, consumer := range s.consumers {
		closing.Go(func() { consumer.Shutdown(ctx) })
	}
	closing.Wait()
	if s.ownsClient && s.client != nil {
		s.client.Shutdown(ctx) // It has no producers of the program, and so no errors to report.
	}
}

func (one *registration) handler(client *Client) Handler {
	return func(ctx context.Context, d *Delivery) error {
		var result any
		err := protect(func() (err error) {
			result, err = one.call(ctx, client, d)
			return err
		})
		if one.replies && d.IsRequest() {
			err = sendReply(ctx, client, d, result, err)
		}
		if err != nil && context.Cause(ctx) == errShutdown {
			d.Release()
		}
		return err
	}
}

// sendReply replies with the result or the failure of a handler. If no reply can be stored, as after the end of ctx, the
// request is left for another attempt.
func sendReply(ctx context.Context, client *Client, d *Delivery, result any, failure error) error {
	if failure == nil {
		failure = client.Reply(ctx, &d.Record, Message{Body: result})
		if !blamesMessage(failure) {
			return failure
		}
	}
	if err := client.ReplyError(ctx, &d.Record, failure); err != nil {
		return errors.Join(failure, err)
	}
	d.Ack() // A retry could do the work after the requester was told that it had failed.
	return failure
}

// blamesMessage reports whether a send has failed because its message cannot be encoded or is too large.
func blamesMessage(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Reason == "RECORD_TOO_LARGE" || errors.Is(err, ErrInvalidArgument)
}
