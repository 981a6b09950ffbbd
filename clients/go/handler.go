package quorumq

import (
	"context"
	"errors"
	"io"
	"sync"
)

var errHandlerExited = errors.New("the handler exited its goroutine")

// A Handler processes one record. Unless it settles the record itself, returning nil acknowledges the record, and an
// error or a panic retries it. Its context ends after [ConsumerOptions.MaxProcessing], or when the consumer has ended.
type Handler func(ctx context.Context, d *Delivery) error

// Run calls the handler for each record, on up to concurrency goroutines. Records with the same key are handled one
// after another. Failures of handlers, and errors after which receiving can continue, are logged.
//
// The end of ctx stops the consumer gracefully, as does [Consumer.Stop]: Run waits for the running handlers, whose
// contexts carry the values of ctx but are not cancelled by it, and returns nil. Close the consumer afterwards. Run
// returns an error if the consumer has failed.
func (c *Consumer) Run(ctx context.Context, concurrency int, handler Handler) error {
	if concurrency < 1 || handler == nil {
		return invalid("Run needs a handler and a concurrency of at least 1")
	}
	return c.serve(ctx, context.WithoutCancel(ctx), concurrency, handler)
}

// serve is [Consumer.Run] with a context from which those of the handlers are derived.
func (c *Consumer) serve(ctx, handlerCtx context.Context, concurrency int, handler Handler) error {
	if c.telemetry != nil {
		handler = c.observedHandler(handler)
	}
	defer context.AfterFunc(ctx, c.Stop)()
	handlerCtx, cancel := context.WithCancel(handlerCtx)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	p := &handlerPool{
		consumer: c, handler: handler, ctx: handlerCtx,
		slots: make(chan struct{}, concurrency), idle: make(chan *Delivery), backlogs: map[string][]*Delivery{},
	}
	defer p.running.Wait()
	defer close(p.idle)
	for {
		p.slots <- struct{}{}
		d, err := c.receive(ctx, 1+concurrency-len(p.slots))
		switch {
		case err == nil:
			p.dispatch(d)
			continue
		case err == io.EOF || errors.Is(err, ErrClosed) || err == ctx.Err():
			c.Stop()
			return nil
		case c.hasEnded():
			return err
		}
		<-p.slots
		c.log.Error("The consumer could not receive a record", "error", err)
	}
}

// A handlerPool runs handlers. A record whose key is being handled joins that goroutine's backlog, so a busy key
// occupies one slot and no more.
type handlerPool struct {
	consumer *Consumer
	handler  Handler
	ctx      context.Context
	slots    chan struct{}
	idle     chan *Delivery // Goroutines are reused, because growing a new one's stack costs more than decoding JSON.
	running  sync.WaitGroup

	mu       sync.Mutex
	backlogs map[string][]*Delivery
}

// dispatch takes over the slot that the caller has acquired.
func (p *handlerPool) dispatch(d *Delivery) {
	if d.Key != nil && p.join(string(d.Key), d) {
		<-p.slots
		return
	}
	select {
	case p.idle <- d:
	default:
		p.running.Go(func() {
			p.work(d)
			for next := range p.idle {
				p.work(next)
			}
		})
	}
}

// work handles a record and the backlog of its key, and then frees the slot.
func (p *handlerPool) work(d *Delivery) {
	defer func() { <-p.slots }()
	key, hasKey := string(d.Key), d.Key != nil
	for p.handle(d); hasKey; p.handle(d) {
		if d = p.next(key); d == nil {
			return
		}
	}
}

// join adds the record to the backlog of its key and returns true, or else marks the key as being handled.
func (p *handlerPool) join(key string, d *Delivery) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	backlog, isBusy := p.backlogs[key]
	if isBusy {
		backlog = append(backlog, d)
	}
	p.backlogs[key] = backlog
	return isBusy
}

func (p *handlerPool) next(key string) *Delivery {
	p.mu.Lock()
	defer p.mu.Unlock()
	backlog := p.backlogs[key]
	if len(backlog) == 0 {
		delete(p.backlogs, key)
		return nil
	}
	p.backlogs[key] = backlog[1:]
	return backlog[0]
}

func (p *handlerPool) handle(d *Delivery) {
	c := p.consumer
	if !c.mayStart(d) {
		return
	}
	ctx, cancel := context.WithTimeout(p.ctx, c.options.MaxProcessing)
	defer cancel()
	err := errHandlerExited
	defer func() {
		if err == nil {
			d.Ack()
			return
		}
		var stack []any
		if cause, ok := errors.AsType[*panicError](err); ok {
			stack = []any{"stack", cause.stack}
		}
		c.log.With(stack...).Error("The handler failed", "partition", d.Partition, "offset", d.Offset, "error", err)
		d.Retry(err.Error())
	}()
	err = protect(func() error { return p.handler(ctx, d) })
}

// mayStart checks a record again, because it may have waited behind others with its key.
func (c *Consumer) mayStart(d *Delivery) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.state == taken && c.phase >= stopped {
		c.settle(d, unseenAction)
	}
	return d.state == taken && c.handOut(d)
}
