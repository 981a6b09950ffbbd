// Package quorumq is the Go client of the quorumq message broker.
//
// [Connect] returns a [Client], which sends values with [Client.Send] and [Client.Request]. A [Runner] passes them to the
// typed handlers of a service. The client also administers topics and subscriptions, and opens three kinds of endpoint:
//
//   - A [Producer] sends records to a topic, exactly once and in order.
//   - A [Reader] reads any range of a topic and keeps no state in the cluster.
//   - A [Consumer] shares the records of a queue or stream subscription with other consumers.
//
// A [Transaction] sends and acknowledges records atomically, and a [Routing] manages exchanges and named queues.
// [Schedules] publish messages later or repeatedly.
//
// All of them reconnect and retry on their own. An error that remains is an [*Error], wraps [ErrInvalidArgument], or
// is the error of the caller's context. A nil options pointer, like the zero value of each option, selects the
// defaults. The context of a constructor limits only the opening, not the life of what it returns.
//
// Go runs nothing when a program exits, so call [Client.Close] first. It sends the records and settlements that are
// still buffered.
package quorumq

// Version is the version of this library.
const Version = "0.10.0-dev"
