// Payments pays each order of the shop exactly once.
package main

import (
	"context"
	"errors"
	"log"

	quorumq "quorumq.io/client"
)

// An Order has the fields of an order that this service needs.
type Order struct {
	ID    string `json:"id"`
	Cents int64  `json:"cents"`
}

// Validate makes an order that cannot be paid a dead letter.
func (o Order) Validate() error {
	if o.ID == "" || o.Cents <= 0 {
		return errors.New("an order needs an id and a positive amount of cents")
	}
	return nil
}

// A Payment tells shipping that an order is paid.
type Payment struct {
	Order string `json:"order"`
	Cents int64  `json:"cents"`
}

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	client, err := quorumq.Connect(ctx, nil)
	if err != nil {
		return err
	}
	defer client.Close()

	runner := quorumq.Runner{Client: client}
	options := &quorumq.HandlerOptions{Declare: true, Concurrency: 10}
	runner.Handle("orders", "payments", options, func(ctx context.Context, order Order, d *quorumq.Delivery) error {
		// The acknowledgement and the payment take effect together or not at all.
		return client.Transact(ctx, nil, func(tx *quorumq.Transaction) error {
			if err := tx.Ack(d); err != nil {
				return err
			}
			payment := Payment{Order: order.ID, Cents: order.Cents}
			return tx.Send(ctx, "payments", quorumq.Message{Key: []byte(order.ID), Body: payment})
		})
	})
	return runner.Run(ctx)
}
