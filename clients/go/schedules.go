package quorumq

import (
	"cmp"
	"context"
	"crypto/rand"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// Schedules manages the schedules of one namespace, which publish a message later or repeatedly.
type Schedules struct {
	cluster   *cluster
	codec     Codec
	namespace string
}

// Schedules returns the schedule calls for a namespace. The empty name means the namespace of a full topic name, if the
// call has one, and otherwise "default". With [AllNamespaces], only listing works.
func (c *Client) Schedules(namespace string) Schedules {
	return Schedules{c.cluster, c.codec, namespace}
}

// A Schedule publishes a message after Delay, and then every Period. Durations are rounded up to milliseconds.
type Schedule struct {
	// ID is unique in the namespace. The default is a random one.
	ID string
	// Topic is the topic to publish to. Exactly one of Topic and Queue is required.
	Topic string
	// Queue is the named queue to publish to.
	Queue string
	// Message is copied for each occurrence. It has no Partition, DedupID, DeliverAt or ExpiresAt.
	Message Message

	// Delay is the time until the first occurrence.
	Delay time.Duration
	// Period is the time between occurrences. Zero means a single occurrence.
	Period time.Duration
	// Repeat limits how many occurrences follow the first, as in new(2). Nil means no limit.
	Repeat *int
	// Cron begins the series of Delay, Period and Repeat at every matching time, as in "0 9 * * MON-FRI".
	Cron string
	// TimeZone is the IANA time zone of Cron. The default is UTC.
	TimeZone string
	// CatchUp is how overdue an occurrence may be before it is skipped in favour of a later one.
	// Nil means one day, but a schedule that ends skips none.
	CatchUp *time.Duration
}

// Create creates a schedule, and returns when it is durable. A call that repeats an ID changes nothing, and fails with
// [ErrAlreadyExists] if the other fields differ.
func (s Schedules) Create(ctx context.Context, schedule Schedule) (*pb.CreateScheduleResponse, error) {
	if err := schedule.validate(); err != nil {
		return nil, err
	}
	record, err := schedule.Message.record(s.codec)
	if err != nil {
		return nil, err
	}
	// The client chooses the id, so that a retry finds the schedule of an attempt whose reply was lost.
	id := cmp.Or(schedule.ID, rand.Text())
	request := &pb.CreateScheduleRequest{Namespace: s.namespace, ScheduleId: id, Record: record, Timing: schedule.timing()}
	if schedule.Topic != "" {
		request.Target = &pb.CreateScheduleRequest_Topic{Topic: schedule.Topic}
	} else {
		request.Target = &pb.CreateScheduleRequest_Queue{Queue: schedule.Queue}
	}
	return s.cluster.schedules.CreateSchedule(ctx, request)
}

// ListSchedulesOptions select what [Schedules.List] returns.
type ListSchedulesOptions struct {
	// Prefix selects the schedules whose IDs start with it.
	Prefix string
	// Topic selects the schedules that publish to this topic, or to a queue on it.
	Topic string
	// Queue selects the schedules of this named queue.
	Queue string
	// OnlyBlocked selects the schedules whose next occurrence cannot be stored.
	OnlyBlocked bool
	// WithRecords includes the records that the caller may see.
	WithRecords bool
}

// List returns the unfinished schedules, ordered by namespace and ID.
func (s Schedules) List(ctx context.Context, options *ListSchedulesOptions) ([]*pb.ScheduleInfo, error) {
	o := valueOf(options)
	request := &pb.ListSchedulesRequest{
		Prefix: o.Prefix, Topic: o.Topic, Queue: o.Queue, OnlyBlocked: o.OnlyBlocked, WithRecords: o.WithRecords,
		PageSize: pageSize,
	}
	request.Namespace, request.AllNamespaces = listingScope(s.namespace)
	return allPages(func(token string) ([]*pb.ScheduleInfo, string, error) {
		request.PageToken = token
		page, err := s.cluster.schedules.ListSchedules(ctx, request)
		return page.GetSchedules(), page.GetNextPageToken(), err
	})
}

// Cancel ends a schedule. It reports false if there was none, as after an attempt whose reply was lost. Occurrences that
// are being stored at this moment may still arrive.
func (s Schedules) Cancel(ctx context.Context, id string) (existed bool, _ error) {
	reply, err := s.cluster.schedules.CancelSchedule(ctx, &pb.CancelScheduleRequest{Namespace: s.namespace, ScheduleId: id})
	return reply.GetExisted(), err
}

func (s *Schedule) validate() error {
	switch {
	case (s.Topic == "") == (s.Queue == ""):
		return invalid("a schedule needs exactly one of Topic and Queue")
	case s.Message.Partition != nil:
		return invalid("the message of a schedule has no Partition")
	case s.Delay < 0 || s.Period < 0 || valueOf(s.CatchUp) < 0:
		return invalid("Delay, Period and CatchUp must not be negative")
	case valueOf(s.Repeat) < 0:
		return invalid("Repeat is %d; use nil to repeat without end", *s.Repeat)
	case valueOf(s.Repeat) > 0 && s.Period == 0:
		return invalid("Repeat needs a Period")
	}
	return nil
}

func (s *Schedule) timing() *pb.ScheduleTiming {
	timing := &pb.ScheduleTiming{
		DelayMs: ceilMillis(s.Delay), PeriodMs: ceilMillis(s.Period), Repeat: uint64(valueOf(s.Repeat)),
		Endless: s.Repeat == nil && s.Period > 0, Cron: s.Cron, TimeZone: s.TimeZone,
	}
	if s.CatchUp != nil {
		timing.CatchUpMs = new(ceilMillis(*s.CatchUp))
	}
	return timing
}

// ceilMillis rounds up, because zero has a meaning of its own.
func ceilMillis(d time.Duration) int64 {
	if d%time.Millisecond > 0 {
		return d.Milliseconds() + 1
	}
	return d.Milliseconds()
}
