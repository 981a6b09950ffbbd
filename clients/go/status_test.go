package quorumq

import (
	"testing"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

func second(n int64) time.Time { return time.Unix(n, 0) }

func TestAnOutageCountsAfterFiveSecondsAndEndsWithANewStream(t *testing.T) {
	var o outage
	o.note(newError("CONNECTION_LOST", ""), second(0))
	o.note(newError("UNREACHABLE", ""), second(4))
	equal(t, o.lasting(second(4)), nil)
	equal(t, o.lasting(second(5)).Reason, "UNREACHABLE")
	o.noteOpened(&pb.Opened{HeartbeatIntervalMs: 6000}, second(6))
	equal(t, o.lasting(second(6)), nil)
	o.note(newError("CONNECTION_LOST", ""), second(7))
	equal(t, o.lasting(second(11)), nil)
}

func TestAnOutageOfLeadersOutlastsTheChangeOfNodes(t *testing.T) {
	var o outage
	opened := &pb.Opened{HeartbeatIntervalMs: 6000}
	o.noteLeaders(false, second(0))
	o.note(newError("NO_LEADER", ""), second(2))
	o.noteOpened(opened, second(2))
	o.noteLeaders(true, second(8)) // The first of two partitions is reported.
	o.noteLeaders(false, second(8))
	equal(t, o.lasting(second(8)).Reason, "NO_LEADER")

	recovered := o
	recovered.noteLeaders(true, second(9))
	equal(t, recovered.lasting(second(9)), nil)

	o.noteOpened(opened, second(12))
	equal(t, o.lasting(second(18)).Reason, "NO_LEADER")
	equal(t, o.lasting(second(19)), nil)
}
