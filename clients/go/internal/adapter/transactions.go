package main

import (
	"context"
	"errors"

	quorumq "quorumq.io/client"
)

// An openTransaction is a call of Transact whose function waits for the suite.
type openTransaction struct {
	*quorumq.Transaction
	finish chan error
	result chan error
}

var transactions registry[string, openTransaction]

var transactionOperations = map[string]operation{
	"transaction.open": openTransactionFor,
	"transaction.send": func(ctx context.Context, c *command) (any, error) {
		return nil, c.eachMessage(func(m quorumq.Message) error { return c.transaction().Send(ctx, c.Topic, m) })
	},
	"transaction.publish": func(ctx context.Context, c *command) (any, error) {
		return nil, c.eachMessage(func(m quorumq.Message) error { return c.transaction().Publish(ctx, c.Exchange, m) })
	},
	"transaction.ack": func(_ context.Context, c *command) (any, error) {
		return nil, c.transaction().Ack(each(c.Tokens, deliveries.get)...)
	},
	"transaction.set_positions": func(_ context.Context, c *command) (any, error) {
		return nil, c.transaction().SetPositions(c.Topic, c.Subscription, c.Positions)
	},
	"transaction.flush": func(ctx context.Context, c *command) (any, error) {
		err := c.transaction().Flush(ctx)
		return object{"transaction_id": c.transaction().ID()}, err
	},
	"transaction.commit": func(_ context.Context, c *command) (any, error) {
		return nil, c.transaction().end(nil)
	},
	"transaction.abort": func(ctx context.Context, c *command) (any, error) {
		c.transaction().Abort(ctx)
		c.transaction().end(nil)
		return nil, nil
	},
	"transaction.fail": func(_ context.Context, c *command) (any, error) {
		c.transaction().end(errors.New("the program failed"))
		return nil, nil
	},

	"admin.list_transactions":    withRequest((*quorumq.Client).ListTransactions),
	"admin.describe_transaction": withRequest((*quorumq.Client).DescribeTransaction),
	"admin.abort_transaction":    withRequest((*quorumq.Client).AbortTransaction),
}

func openTransactionFor(ctx context.Context, c *command) (any, error) {
	options := &quorumq.TransactionOptions{
		TransactionalID: c.TransactionalID, Timeout: duration(c.TransactionTimeoutMs), CommitTimeout: duration(c.CommitTimeoutMs),
	}
	began, finish, result := make(chan struct{}), make(chan error, 1), make(chan error, 1)
	go func() {
		result <- c.client().Transact(ctx, options, func(tx *quorumq.Transaction) error {
			transactions.put(c.Transaction, openTransaction{tx, finish, result})
			close(began)
			return <-finish
		})
	}()
	select {
	case <-began:
		return nil, nil
	case err := <-result:
		return nil, err
	}
}

func (t openTransaction) end(failure error) error {
	t.finish <- failure
	return <-t.result
}

func (c *command) transaction() openTransaction { return transactions.get(c.Transaction) }

func (c *command) eachMessage(add func(quorumq.Message) error) error {
	for _, record := range decode[[]outgoing](c.Records) {
		if err := add(record.message()); err != nil {
			return err
		}
	}
	return nil
}
