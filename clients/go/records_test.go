package quorumq

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func is(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got the error %v, want %v", err, target)
	}
}

func TestPartitionerVectors(t *testing.T) {
	data, err := os.ReadFile("../../proto/quorumq/v1/partitioner.json")
	is(t, err, nil)
	var file struct {
		Vectors []struct {
			KeyHex                string `json:"key_hex"`
			HashSlots             int    `json:"hash_slots"`
			CRC32                 uint32
			Partitions, Partition int
		}
		KafkaVectors []struct {
			KeyHex                string `json:"key_hex"`
			Partitions, Partition int
		} `json:"kafka_vectors"`
	}
	is(t, json.Unmarshal(data, &file), nil)
	equal(t, len(file.Vectors) > 0 && len(file.KafkaVectors) > 0, true)
	for _, v := range file.KafkaVectors {
		key, _ := hex.DecodeString(v.KeyHex)
		equal(t, kafkaPartition(key, v.Partitions), v.Partition)
	}
	for _, v := range file.Vectors {
		key, _ := hex.DecodeString(v.KeyHex)
		equal(t, PartitionForKey(key, v.Partitions, v.HashSlots), v.Partition)
		topic := &pb.TopicMetadata{PartitionCount: uint32(v.Partitions), HashSlots: uint32(v.HashSlots)}
		equal(t, partitionForHash(v.CRC32, topic), v.Partition)
	}
}

func TestHeaderValues(t *testing.T) {
	at := time.UnixMilli(1_700_000_000_123)
	headers := Headers{
		StringHeader("a", "é"), Int64Header("a", -2), Float64Header("a", 0.5), BoolHeader("a", true), TimeHeader("a", at),
		{Name: "a", Value: []byte{}}, {Name: "a", Type: HeaderInt64},
	}
	encoded, err := encodeHeaders(headers)
	is(t, err, nil)
	equal(t, encoded[4].Type, pb.HeaderType_HEADER_TYPE_TIMESTAMP_MS)
	var values []any
	for _, h := range decodeHeaders(encoded) {
		values = append(values, h.Decode())
	}
	equal(t, values, []any{"é", int64(-2), 0.5, true, at, []byte{}, nil})
	equal(t, Header{"short", HeaderInt64, []byte{1}}.Decode(), any([]byte{1}))
}

func TestHeadersCarryTraceContext(t *testing.T) {
	shared := Headers{StringHeader("traceparent", "old"), Int64Header("count", 1)}
	own := shared
	var carrier interface {
		Get(string) string
		Set(string, string)
		Keys() []string
	} = &own
	carrier.Set("traceparent", "new")
	equal(t, carrier.Keys(), []string{"count", "traceparent"})
	equal(t, []string{carrier.Get("traceparent"), carrier.Get("count"), shared.Get("traceparent")}, []string{"new", "", "old"})
}

func TestInvalidMessages(t *testing.T) {
	for _, m := range []Message{
		{Headers: Headers{{Name: "quorumq-x"}}}, {Headers: Headers{{}}}, {Headers: Headers{{"n", HeaderBool, []byte{1, 1}}}},
		{Priority: 10}, {Delay: -1}, {TTL: time.Second, ExpiresAt: time.Now()}, {Subject: "\xff"},
		{DedupID: strings.Repeat("x", 201)}, {Timestamp: time.UnixMilli(-1)},
	} {
		_, err := m.encode()
		is(t, err, ErrInvalidArgument)
	}
}

func TestRecordsSurviveTheWire(t *testing.T) {
	large, appended := bytes.Repeat([]byte("x"), 1000), time.UnixMilli(5000)
	var list []byte
	for _, m := range []Message{{}, {Key: []byte{}, Value: []byte{}}, {Value: large, Subject: "a.b", TTL: time.Second}} {
		r, err := m.encode()
		is(t, err, nil)
		before := len(list)
		list = r.appendTo(list)
		equal(t, len(list)-before, r.framedSize())
	}
	for _, compress := range []bool{false, true} {
		sent, received := &pb.RecordBatch{RecordCount: 3, OffsetDeltas: []uint32{0, 2, 5}}, &pb.RecordBatch{}
		setBody(sent, list, compress)
		wire, _ := proto.Marshal(sent)
		is(t, unmarshalEnvelope(wire, received.ProtoReflect()), nil)
		equal(t, received.GetCompressed() != nil, compress)
		batch, err := decodeBatch("t", &pb.Delivery{BaseOffset: 10, AppendTimeMs: 5000, Batch: received})
		is(t, err.orNil(), nil)
		equal(t, []Record{batch.record(0), batch.record(1), batch.record(2)}, []Record{
			{Topic: "t", Offset: 10, Timestamp: appended, AppendTime: appended},
			{Topic: "t", Offset: 12, Timestamp: appended, AppendTime: appended, Key: []byte{}, Value: []byte{}},
			{Topic: "t", Offset: 15, Timestamp: appended, AppendTime: appended, Value: large, Subject: "a.b", ExpiresAt: time.UnixMilli(6000)},
		})
	}
}

func TestMalformedRecordsAreCorrupt(t *testing.T) {
	for _, list := range []string{"", "\x0a", "\x0a\x05\x12", "\x0a\x02\x12\x01", "\x0a\x00\x0a\x00"} {
		batch := &pb.RecordBatch{RecordCount: 1}
		setBody(batch, []byte(list), false)
		_, err := decodeBatch("t", &pb.Delivery{Batch: batch})
		is(t, err.orNil(), ErrCorrupt)
	}
}

func TestDecompressionIsBoundedByTheDeclaredSize(t *testing.T) {
	compressed := encoder().EncodeAll(make([]byte, 1<<20), nil)
	for _, size := range []int{0, 100, 1<<20 + 1, batchBytesLimit + 1} {
		plain, err := decompress(compressed, size)
		equal(t, err != nil && len(plain) <= size, true)
	}
}

func TestReasonsAreCutOnACharacterBoundary(t *testing.T) {
	equal(t, cutReason("x"+strings.Repeat("é", 600)), "x"+strings.Repeat("é", 499))
	equal(t, cutReason("\xff"), "\uFFFD")
}

func TestEveryReasonHasAClass(t *testing.T) {
	for number, name := range pb.Reason_name {
		if err := fromProto(&pb.Error{Reason: pb.Reason(number)}); err.Class == "" || !errors.Is(err, err.Class) {
			t.Errorf("%s has no class", name)
		}
	}
	newer := fromProto(&pb.Error{Reason: 999, Retriable: true})
	equal(t, []any{newer.Class, newer.Reason, newer.Retriable}, []any{Class(""), "REASON_999", true})
}
