package quorumq

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

const year = 365 * 24 * time.Hour

// A Message is a record to be sent. All its fields are optional.
type Message struct {
	// Key chooses the partition. Nil means no key; an empty key is a key like any other. Without one, the header
	// JMSXGroupID chooses it.
	Key []byte
	// Value is the body. Nil means null, which differs from empty.
	Value []byte
	// Body is an alternative to Value for any value of the program. Bytes are sent as they are, a string as UTF-8, a nil
	// pointer as null, and anything else as the client's [Codec] encodes it, by default as JSON.
	Body any
	// Headers has at most 1,000 entries.
	Headers Headers
	// Partition overrides the choice by key, as in new(0).
	Partition *int
	// Timestamp is when the record was created. The default is the time at which it is stored.
	Timestamp time.Time
	// DedupID keeps the record from being stored if its partition has recently stored the same id, from any producer.
	DedupID string

	// Subject consists of dot-separated words for the filters of queues.
	Subject string
	// Priority is 0 to 9. Queues deliver higher priorities first.
	Priority int
	// Delay keeps queues from delivering the record for up to a year after it is stored.
	Delay time.Duration
	// DeliverAt is an alternative to Delay.
	DeliverAt time.Time
	// TTL is the time after storing, up to a year, from which queues no longer deliver the record.
	TTL time.Duration
	// ExpiresAt is an alternative to TTL.
	ExpiresAt time.Time
}

// PartitionForKey returns the partition of a key in a topic that has the given numbers of partitions and hash slots,
// its initial slot map and the default key_hash. Both numbers must be positive.
func PartitionForKey(key []byte, partitions, hashSlots int) int {
	return int(crc32.ChecksumIEEE(key) % uint32(hashSlots) % uint32(partitions))
}

// kafkaPartition returns the partition that Kafka's Java client chooses for a key, by its murmur2 hash.
func kafkaPartition(key []byte, partitions int) int {
	const seed, factor = 0x9747b28c, 0x5bd1e995
	hash := seed ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := binary.LittleEndian.Uint32(key) * factor
		hash = hash*factor ^ (word^word>>24)*factor
	}
	if len(key) > 0 {
		var rest [4]byte
		copy(rest[:], key)
		hash = (hash ^ binary.LittleEndian.Uint32(rest[:])) * factor
	}
	hash = (hash ^ hash>>13) * factor
	return int((hash^hash>>15)&0x7fffffff) % partitions
}

const groupHeader = "JMSXGroupID"

// group returns the message group, or nil if there is none.
func (m *Message) group() []byte {
	for i := range m.Headers {
		if h := &m.Headers[i]; h.Name == groupHeader && h.Value != nil {
			return h.Value
		}
	}
	return nil
}

// partitionIn returns the partition of a key, group or dedup id, whose CRC-32 is hash, by the topic's key_hash setting.
// The fallback applies if the topic sets none.
func partitionIn(topic *pb.TopicMetadata, fallback pb.KeyHash, key []byte, hash uint32) int {
	switch cmp.Or(topic.KeyHash, fallback) {
	case pb.KeyHash_KEY_HASH_MURMUR2:
		return kafkaPartition(key, int(topic.PartitionCount))
	case pb.KeyHash_KEY_HASH_CRC32:
		return int(hash % topic.PartitionCount)
	default:
		return partitionForHash(hash, topic)
	}
}

func partitionForHash(hash uint32, topic *pb.TopicMetadata) int {
	slot := hash % topic.HashSlots
	if int(slot) < len(topic.SlotMap) {
		return int(topic.SlotMap[slot])
	}
	return int(slot % topic.PartitionCount)
}

// An encodedRecord is a validated message on its way into a batch. The key and value are copied only once, straight
// into the batch.
type encodedRecord struct {
	key, value  []byte
	rest        []byte // The other fields, serialized.
	size        int    // The size of the serialized record.
	keyHash     uint32
	isScheduled bool // It has a priority, a delay or an expiry.
	isPinned    bool // Its partition overrides the hash of its key, message group or dedup id.
}

func (m *Message) encode() (r encodedRecord, err error) {
	r = encodedRecord{key: m.Key, value: m.Value, keyHash: crc32.ChecksumIEEE(m.Key)}
	r.isPinned = m.Partition != nil && (m.Key != nil || m.DedupID != "" || len(m.Headers) > 0)
	r.isScheduled = m.Priority != 0 || m.Delay != 0 || m.TTL != 0 || !m.DeliverAt.IsZero() || !m.ExpiresAt.IsZero()
	if r.isScheduled || len(m.Headers) > 0 || !m.Timestamp.IsZero() || m.DedupID != "" || m.Subject != "" {
		r.rest, err = m.encodeRest()
	}
	r.size = bytesFieldSize(m.Key) + bytesFieldSize(m.Value) + len(r.rest)
	return r, err
}

func (m *Message) encodeRest() ([]byte, error) {
	if err := m.validate(); err != nil {
		return nil, err
	}
	headers, err := encodeHeaders(m.Headers)
	if err != nil {
		return nil, err
	}
	record := &pb.Record{Headers: headers, Subject: m.Subject, DedupId: m.DedupID, Priority: uint32(m.Priority)}
	if !m.Timestamp.IsZero() {
		record.TimestampMs = new(m.Timestamp.UnixMilli())
	}
	if m.Delay > 0 {
		record.Due = &pb.Record_DelayMs{DelayMs: m.Delay.Milliseconds()}
	} else if !m.DeliverAt.IsZero() {
		record.Due = &pb.Record_DeliverAtMs{DeliverAtMs: m.DeliverAt.UnixMilli()}
	}
	if m.TTL > 0 {
		record.Expiry = &pb.Record_TtlMs{TtlMs: max(1, m.TTL.Milliseconds())} // On the wire, 0 means never.
	} else if !m.ExpiresAt.IsZero() {
		record.Expiry = &pb.Record_ExpiresAtMs{ExpiresAtMs: m.ExpiresAt.UnixMilli()}
	}
	rest, err := proto.Marshal(record)
	if err != nil {
		return nil, invalid("Subject or DedupID: %w", err)
	}
	return rest, nil
}

// validate rejects what every node would, because the rest of the batch would fail with it.
func (m *Message) validate() error {
	switch {
	case len(m.Headers) > 1000:
		return invalid("a record has at most 1,000 headers, not %d", len(m.Headers))
	case len(m.DedupID) > 200 || len(m.Subject) > 1000:
		return invalid("DedupID has at most 200 bytes, and Subject at most 1,000")
	case m.Priority < 0 || m.Priority > 9:
		return invalid("Priority is 0 to 9, not %d", m.Priority)
	case m.Delay < 0 || m.Delay > year || m.TTL < 0 || m.TTL > year:
		return invalid("Delay and TTL must be between zero and one year")
	case m.Delay != 0 && !m.DeliverAt.IsZero() || m.TTL != 0 && !m.ExpiresAt.IsZero():
		return invalid("Delay excludes DeliverAt, and TTL excludes ExpiresAt")
	}
	for _, t := range []time.Time{m.Timestamp, m.DeliverAt, m.ExpiresAt} {
		if ms := t.UnixMilli(); !t.IsZero() && (ms < 0 || ms >= 1<<53) {
			return invalid("the time %v is before 1970 or too far in the future", t)
		}
	}
	return nil
}

// framedSize returns the number of bytes that appendTo adds.
func (r *encodedRecord) framedSize() int { return 1 + protowire.SizeBytes(r.size) }

// appendTo adds the record to a serialized RecordList.
func (r *encodedRecord) appendTo(list []byte) []byte {
	list = protowire.AppendTag(list, 1, protowire.BytesType)
	list = protowire.AppendVarint(list, uint64(r.size))
	list = appendBytesField(list, 1, r.key)
	list = appendBytesField(list, 2, r.value)
	return append(list, r.rest...)
}

func bytesFieldSize(value []byte) int {
	if value == nil {
		return 0
	}
	return 1 + protowire.SizeBytes(len(value))
}

func appendBytesField(data []byte, number protowire.Number, value []byte) []byte {
	if value == nil {
		return data
	}
	return protowire.AppendBytes(protowire.AppendTag(data, number, protowire.BytesType), value)
}
