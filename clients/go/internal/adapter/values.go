package main

import (
	"encoding/json"
	"errors"
	"strconv"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	quorumq "quorumq.io/client"
)

// A command has the arguments of every operation.
type command struct {
	ID        int64
	Op        string
	TimeoutMs *float64 `json:"timeout_ms"`

	Client, Producer, Reader, Consumer string
	Topic, Subscription, Name, Prefix  string

	Servers      string
	TLS          *bool
	CAFile       string `json:"ca_file"`
	ServerName   string `json:"server_name"`
	CertFile     string `json:"cert_file"`
	KeyFile      string `json:"key_file"`
	TokenFile    string `json:"token_file"`
	User         string
	Password     quorumq.Secret
	PasswordFile string `json:"password_file"`

	// The type of these depends on the operation.
	Token, Partitions, Records, Config json.RawMessage

	Namespace, Exchange      string
	Policy, Binding, Request json.RawMessage
	AllowDataLoss            bool `json:"allow_data_loss"`
	IfUnused                 bool `json:"if_unused"`
	IfEmpty                  bool `json:"if_empty"`
	WithCounts               bool `json:"with_counts"`
	ReplicationFactor        int  `json:"replication_factor"`

	Queue, Cron string
	ScheduleID  string  `json:"schedule_id"`
	PeriodMs    float64 `json:"period_ms"`
	Repeat      *int
	TimeZone    string   `json:"time_zone"`
	CatchUpMs   *float64 `json:"catch_up_ms"`
	OnlyBlocked bool     `json:"only_blocked"`
	WithRecords bool     `json:"with_records"`

	Transaction          string
	TransactionalID      string  `json:"transactional_id"`
	TransactionTimeoutMs float64 `json:"transaction_timeout_ms"`
	CommitTimeoutMs      float64 `json:"commit_timeout_ms"`
	Tokens               []int64
	Positions            map[int]int64

	Key       []byte
	HashSlots int `json:"hash_slots"`

	LingerMs          *float64 `json:"linger_ms"`
	BatchBytesMax     *int     `json:"batch_bytes_max"`
	InFlightMax       *int     `json:"in_flight_max"`
	BufferBytesMax    *int     `json:"buffer_bytes_max"`
	Compression       string
	DeliveryTimeoutMs float64 `json:"delivery_timeout_ms"`
	Record            outgoing
	Wait              *bool
	ValueBytes        int `json:"value_bytes"`

	Start           start
	Starts          map[int]start
	Follow          *bool
	MaxMessageBytes int `json:"max_message_bytes"`
	RecordsMax      int `json:"records_max"`

	WindowRecords    *int     `json:"window_records"`
	LeaseMs          *float64 `json:"lease_ms"`
	MaxProcessingMs  float64  `json:"max_processing_ms"`
	SessionTimeoutMs float64  `json:"session_timeout_ms"`
	Priority         int
	Selector         string
	Concurrency      int
	Failure          *string
	Action, Reason   string
	DelayMs          *float64 `json:"delay_ms"`
	Headers          []header
	Confirm          bool

	Runner, Dev, Codec, Type string
	Telemetry, Secure        bool
	Value, Reply             typed
	DedupID                  string `json:"dedup_id"`
	ReplyTopic               string `json:"reply_topic"`
	ReplyType                string `json:"reply_type"`
	Handlers                 []handlerSpec
	ShutdownTimeoutMs        float64 `json:"shutdown_timeout_ms"`
	Forward                  *forward
	Definitions              string
	Nodes                    int
}

// decode returns the zero value for an absent argument.
func decode[T any](raw json.RawMessage) (value T) {
	if raw != nil {
		must(json.Unmarshal(raw, &value))
	}
	return value
}

func decodeConfig[M proto.Message](raw json.RawMessage, config M) M {
	if raw != nil {
		must(protojson.Unmarshal(raw, config))
	}
	return config
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func duration(ms float64) time.Duration { return time.Duration(ms * float64(time.Millisecond)) }

// explicit converts an optional setting. The library reads zero as the default, so an explicit zero becomes -1, which
// is NoLinger, SessionLease or an invalid size.
func explicit[T int | float64](value *T, unit T) T {
	switch {
	case value == nil:
		return 0
	case *value == 0:
		return -1
	}
	return *value * unit
}

func explicitDuration(ms *float64) time.Duration {
	return time.Duration(explicit(ms, float64(time.Millisecond)))
}

type start struct{ quorumq.Start }

func (s *start) UnmarshalJSON(raw []byte) error {
	switch string(raw) {
	case `"earliest"`:
		s.Start = quorumq.Earliest()
	case `"latest"`:
		s.Start = quorumq.Latest()
	default:
		at := decode[map[string]int64](raw)
		if offset, ok := at["offset"]; ok {
			s.Start = quorumq.AtOffset(offset)
		} else {
			s.Start = quorumq.AtTime(time.UnixMilli(at["time_ms"]))
		}
	}
	return nil
}

var headerTypes = map[quorumq.HeaderType]string{
	quorumq.HeaderBytes: "bytes", quorumq.HeaderString: "string", quorumq.HeaderInt64: "int64",
	quorumq.HeaderFloat64: "double", quorumq.HeaderBool: "bool", quorumq.HeaderTime: "timestamp",
}

type header struct {
	Name, Type string
	Value      json.RawMessage
}

func (h header) convert() quorumq.Header {
	for kind, name := range headerTypes {
		if name == h.Type && string(h.Value) == "null" {
			return quorumq.Header{Name: h.Name, Type: kind}
		}
	}
	switch h.Type {
	case "string":
		return quorumq.StringHeader(h.Name, decode[string](h.Value))
	case "int64":
		number, err := strconv.ParseInt(decode[string](h.Value), 10, 64)
		must(err)
		return quorumq.Int64Header(h.Name, number)
	case "double":
		return quorumq.Float64Header(h.Name, decode[float64](h.Value))
	case "bool":
		return quorumq.BoolHeader(h.Name, decode[bool](h.Value))
	case "timestamp":
		return quorumq.TimeHeader(h.Name, time.UnixMilli(decode[int64](h.Value)))
	}
	return quorumq.Header{Name: h.Name, Value: decode[[]byte](h.Value)}
}

func headerJSON(h quorumq.Header) object {
	value := h.Decode()
	switch typed := value.(type) {
	case int64:
		value = strconv.FormatInt(typed, 10)
	case time.Time:
		value = typed.UnixMilli()
	}
	return object{"name": h.Name, "type": headerTypes[h.Type], "value": value}
}

type outgoing struct {
	Key, Value  []byte
	Headers     []header
	Partition   *int
	TimestampMs *int64 `json:"timestamp_ms"`
	DedupID     string `json:"dedup_id"`
	Subject     string
	Priority    int
	DelayMs     float64  `json:"delay_ms"`
	DeliverAtMs *int64   `json:"deliver_at_ms"`
	TTLMs       *float64 `json:"ttl_ms"`
	ExpiresAtMs *int64   `json:"expires_at_ms"`
}

func (o outgoing) message() quorumq.Message {
	return quorumq.Message{
		Key: o.Key, Value: o.Value, Headers: each(o.Headers, header.convert), Partition: o.Partition,
		Timestamp: timeOf(o.TimestampMs), DedupID: o.DedupID, Subject: o.Subject, Priority: o.Priority,
		Delay: duration(o.DelayMs), DeliverAt: timeOf(o.DeliverAtMs),
		TTL: explicitDuration(o.TTLMs), ExpiresAt: timeOf(o.ExpiresAtMs),
	}
}

func timeOf(ms *int64) time.Time {
	if ms == nil {
		return time.Time{}
	}
	return time.UnixMilli(*ms)
}

func timeJSON(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixMilli()
}

func recordJSON(r *quorumq.Record) object {
	return object{
		"topic": r.Topic, "partition": r.Partition, "offset": r.Offset, "key": r.Key, "value": r.Value,
		"headers": each(r.Headers, headerJSON), "timestamp_ms": timeJSON(r.Timestamp),
		"append_time_ms": timeJSON(r.AppendTime), "subject": r.Subject, "priority": r.Priority, "dedup_id": r.DedupID,
		"deliver_at_ms": timeJSON(r.DeliverAt), "expires_at_ms": timeJSON(r.ExpiresAt),
	}
}

// A plainError is expected although it does not come from the library itself.
type plainError struct{ error }

func errorJSON(err error) object {
	e, ok := errors.AsType[*quorumq.Error](err)
	if !ok {
		if _, ok := errors.AsType[plainError](err); ok {
			return object{"class": "Error", "message": err.Error()}
		}
		if !errors.Is(err, quorumq.ErrInvalidArgument) {
			panic(err)
		}
		return object{"class": "Argument", "message": err.Error()}
	}
	result := object{
		"class": string(e.Class), "reason": e.Reason, "retriable": e.Retriable, "outcome_known": e.OutcomeKnown,
		"message": e.Message,
	}
	if e.Class == "" {
		result["class"] = "Error"
	}
	if e.AbortReason != "" {
		result["abort_reason"] = e.AbortReason
	}
	if e.RetryAfter > 0 {
		result["retry_after_ms"] = e.RetryAfter.Milliseconds()
	}
	return result
}

func protoJSON[M proto.Message](message M) json.RawMessage {
	raw, err := protojson.Marshal(message)
	must(err)
	return raw
}

func protoResult[M proto.Message](message M, err error) (any, error) { return protoJSON(message), err }

// each maps a slice. Its result is never nil, so that it becomes a JSON array.
func each[T, U any](items []T, convert func(T) U) []U {
	converted := make([]U, len(items))
	for i, item := range items {
		converted[i] = convert(item)
	}
	return converted
}
