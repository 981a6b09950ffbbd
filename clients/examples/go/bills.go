package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"maps"
	"slices"
	"sync"
	"time"

	quorumq "example.com/orders/gen/quorumq/v1"
)

const (
	bills      = 300 // of each customer
	lateBill   = "customer-1: bill 250"
	unpaidBill = "customer-2: bill 250"
)

// payBills works through a topic of bills. Only the one whose payment failed may come twice.
func payBills(
	ctx context.Context, client quorumq.MessagingServiceClient, admin quorumq.AdminServiceClient, topic string,
) {
	unpaid := "unpaid-" + topic
	must(admin.CreateTopic(ctx, &quorumq.CreateTopicRequest{Name: unpaid}))
	must(admin.CreateSubscription(ctx, &quorumq.CreateSubscriptionRequest{
		Topic: topic,
		Name:  "payment",
		Config: &quorumq.SubscriptionConfig{
			Kind:            quorumq.SubscriptionKind_SUBSCRIPTION_KIND_QUEUE.Enum(),
			DeadLetterTopic: new(unpaid),
		},
		Start: &quorumq.StartPosition{At: &quorumq.StartPosition_Earliest{Earliest: &quorumq.Earliest{}}},
	}))

	deliveries := map[string]int{} // of each bill
	pay := func(record *quorumq.Record, failedAttempts uint32) *quorumq.Settlement {
		bill := fmt.Sprintf("%s: bill %s", record.Key, record.Value)
		deliveries[bill]++
		switch {
		case bill == lateBill && failedAttempts == 0:
			retry := &quorumq.Retry{Reason: "the bank does not answer"}
			return &quorumq.Settlement{Action: &quorumq.Settlement_Retry{Retry: retry}}
		case bill == unpaidBill:
			deadLetter := &quorumq.DeadLetter{Reason: "there is no such account"}
			return &quorumq.Settlement{Action: &quorumq.Settlement_DeadLetter{DeadLetter: deadLetter}}
		}
		return &quorumq.Settlement{Action: &quorumq.Settlement_Ack{Ack: &quorumq.Acknowledge{}}}
	}
	if err := consume(ctx, client, topic, "payment", customers*bills, pay); err != nil {
		log.Fatal(err)
	}
	if len(deliveries) != customers*bills || deliveries[lateBill] != 2 {
		log.Fatalf("%s: %d bills came, the late one %d times", topic, len(deliveries), deliveries[lateBill])
	}
	fmt.Printf("%s: every record is settled, one after a retry and one as a dead letter\n", topic)
}

// consume hands the records of a queue subscription to `work`, which returns a Settlement with the action for the
// record. It returns when `count` records are acknowledged or dead letters.
//
// The session outlives its streams. The next stream names the session, and the last lease that arrived from each
// partition. So what this consumer holds goes to no other one, and does not come again. A session that was lost is an
// error (SESSION_EXPIRED): others get what it held. Call consume again to begin a new one.
func consume(
	ctx context.Context, client quorumq.MessagingServiceClient, topic, subscription string, count int,
	work func(record *quorumq.Record, failedAttempts uint32) *quorumq.Settlement,
) error {
	// A node reads on while at most 1,000 Settle messages are unanswered: this window never needs more.
	session := &quorumq.OpenSession{Topic: topic, Subscription: subscription, WindowRecords: 1_000}
	lastLeases := map[uint32]*quorumq.LastLease{}      // by partition
	unanswered := map[uint64]*quorumq.ConsumeRequest{} // by settle_id
	settleID := uint64(0)
	return throughFailures(ctx, func(ctx context.Context) error {
		stream, err := client.Consume(ctx)
		if err != nil {
			return err
		}
		var sending sync.Mutex
		send := func(request *quorumq.ConsumeRequest) {
			sending.Lock()
			defer sending.Unlock()
			stream.Send(request) // Recv tells why it failed
		}
		session.LastLeaseIds = slices.Collect(maps.Values(lastLeases))
		send(&quorumq.ConsumeRequest{Command: &quorumq.ConsumeRequest_Open{Open: session}})
		go func() { // a session is lost when its consumer says nothing for 30 s
			heartbeat := &quorumq.ConsumeRequest_Heartbeat{Heartbeat: &quorumq.Heartbeat{}}
			for {
				select {
				case <-time.After(10 * time.Second):
					send(&quorumq.ConsumeRequest{Command: heartbeat})
				case <-ctx.Done():
					return
				}
			}
		}()
		for count > 0 || len(unanswered) > 0 {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			switch event := response.Event.(type) {
			case *quorumq.ConsumeResponse_Opened:
				session.SessionId = &event.Opened.SessionId
				for _, settle := range unanswered { // it names its leases, so a repeat does no harm
					send(settle)
				}
			case *quorumq.ConsumeResponse_Delivery:
				partition, leaseID := event.Delivery.Partition, event.Delivery.LeaseId
				lastLeases[partition] = &quorumq.LastLease{Partition: partition, LeaseId: leaseID}
				settlements := settle(event.Delivery, work)
				for _, settlement := range settlements {
					if settlement.GetRetry() == nil {
						count--
					}
				}
				settleID++
				command := &quorumq.ConsumeRequest_Settle{
					Settle: &quorumq.Settle{SettleId: settleID, Settlements: settlements},
				}
				unanswered[settleID] = &quorumq.ConsumeRequest{Command: command}
				send(unanswered[settleID])
			case *quorumq.ConsumeResponse_Settled:
				for _, result := range event.Settled.Results {
					if result.Error != nil {
						return refused{result.Error}
					}
				}
				delete(unanswered, event.Settled.SettleId)
			}
		}
		send(&quorumq.ConsumeRequest{Command: &quorumq.ConsumeRequest_Close{Close: &quorumq.CloseSession{}}})
		for err == nil { // until the session is closed. If the stream breaks, it ends by itself and holds nothing
			_, err = stream.Recv()
		}
		return io.EOF
	})
}

// settle works on the records that were delivered. Their batch may have others too, which are not this consumer's.
func settle(
	delivery *quorumq.Delivery, work func(*quorumq.Record, uint32) *quorumq.Settlement,
) []*quorumq.Settlement {
	var settlements []*quorumq.Settlement
	for i, record := range delivery.Batch.GetRecords().Records {
		offset := delivery.BaseOffset + uint64(i)
		if deltas := delivery.Batch.OffsetDeltas; len(deltas) > 0 {
			offset = delivery.BaseOffset + uint64(deltas[i])
		}
		for _, delivered := range delivery.Ranges {
			if delivered.First <= offset && offset <= delivered.Last {
				settlement := work(record, delivered.FailedAttempts)
				settlement.Partition, settlement.LeaseId = delivery.Partition, delivery.LeaseId
				settlement.Ranges = []*quorumq.OffsetRange{{First: offset, Last: offset}}
				settlements = append(settlements, settlement)
			}
		}
	}
	return settlements
}
