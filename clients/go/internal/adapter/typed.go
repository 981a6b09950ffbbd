package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	quorumq "quorumq.io/client"
)

type order struct {
	ID    string `json:"id"`
	Cents int64  `json:"cents"`
}

// A wireOrder is an order as the suite writes it.
type wireOrder struct {
	ID    string `json:"id"`
	Cents int64  `json:"cents,string"`
}

// A typed is a value of the program as the suite writes it.
type typed struct {
	Order *wireOrder `json:"order,omitzero"`
	Text  *string    `json:"text,omitzero"`
	Bytes []byte     `json:"bytes,omitzero"`
}

func (t typed) value() any {
	switch {
	case t.Order != nil:
		return order(*t.Order)
	case t.Text != nil:
		return *t.Text
	case t.Bytes != nil:
		return t.Bytes
	}
	return nil
}

func typedJSON(value any) typed {
	switch value := value.(type) {
	case order:
		return typed{Order: new(wireOrder(value))}
	case string:
		return typed{Text: &value}
	}
	return typed{Bytes: value.([]byte)}
}

type anyHandler func(context.Context, any, *quorumq.Delivery) (reply any, _ error)

// A bodyType makes the library's generic calls for one TYPE of the protocol.
type bodyType interface {
	register(*quorumq.Runner, handlerSpec, anyHandler)
	request(context.Context, *command) (any, error)
	sample(size int) any
}

var bodyTypes = map[string]bodyType{
	"order": bodyOf[order](func(text string) order { return order{text, 1250} }),
	"text":  bodyOf[string](func(text string) string { return text }),
	"bytes": bodyOf[[]byte](func(text string) []byte { return []byte(text) }),
}

// A bodyOf makes a value that contains the text.
type bodyOf[T any] func(text string) T

func (b bodyOf[T]) sample(size int) any { return b(strings.Repeat("x", size)) }

func (bodyOf[T]) request(ctx context.Context, c *command) (any, error) {
	return c.client().Request[T](ctx, c.Topic, c.ReplyTopic, quorumq.Message{Body: c.Value.value()})
}

func (bodyOf[T]) register(runner *quorumq.Runner, spec handlerSpec, handler anyHandler) {
	options := &quorumq.HandlerOptions{Declare: spec.Declare, Concurrency: spec.Concurrency}
	if spec.Replies {
		runner.HandleRequests(spec.Topic, spec.Subscription, options, func(ctx context.Context, body T, d *quorumq.Delivery) (any, error) {
			return handler(ctx, body, d)
		})
		return
	}
	runner.Handle(spec.Topic, spec.Subscription, options, func(ctx context.Context, body T, d *quorumq.Delivery) error {
		_, err := handler(ctx, body, d)
		return err
	})
}

type csvCodec struct{}

func (csvCodec) Marshal(value any) ([]byte, error) {
	return fmt.Appendf(nil, "%s,%d", value.(order).ID, value.(order).Cents), nil
}

func (csvCodec) Unmarshal(body []byte, target any) error {
	id, text, _ := strings.Cut(string(body), ",")
	cents, err := strconv.ParseInt(text, 10, 64)
	*target.(*order) = order{id, cents}
	return err
}
