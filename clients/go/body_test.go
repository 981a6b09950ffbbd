package quorumq

import (
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

type order struct {
	OrderID string  `json:",omitzero"`
	Cents   int64   `json:",omitzero"`
	Count   uint8   `json:",omitzero"`
	Weight  float64 `json:",omitzero"`
	Note    *string
	At      time.Time `json:",omitzero"`
	Extra   any
	Raw     jsontext.Value
}

type named struct{ Name string }

var errNoName = errors.New("name is required")

func (n *named) Validate() error {
	if n.Name == "" {
		return errNoName
	}
	return nil
}

type orderID string

var jsonClient = &Client{codec: JSONCodec{}}

func decoded[T any](t *testing.T, body string) T {
	t.Helper()
	value, err := jsonClient.Decode[T]([]byte(body))
	is(t, err, nil)
	return value
}

func decodingError[T any](body []byte) error {
	_, err := jsonClient.Decode[T](body)
	return err
}

func TestValidBodiesArriveUnchanged(t *testing.T) {
	for body, want := range map[string]order{
		`{"order_id": "a", "cents": 9223372036854775807}`: {OrderID: "a", Cents: math.MaxInt64},
		`{"orderId": "a", "cents": -12.0, "count": 1e2}`:  {OrderID: "a", Cents: -12, Count: 100},
		`{"cents": 9007199254740993.0}`:                   {Cents: 1<<53 + 1},
		`{"weight": 123456789012345670000}`:               {Weight: 1.2345678901234567e20},
		`{"weight": 0.1, "extra": [1, null]}`:             {Weight: 0.1, Extra: []any{1.0, nil}},
		`{"extra": {"id": 9007199254740993}}`:             {Extra: map[string]any{"id": int64(1<<53 + 1)}},
		`{"note": null, "raw": null, "other": null}`:      {Raw: jsontext.Value("null")},
		`{"at": "2027-01-02T03:04:05.678Z"}`:              {At: time.Date(2027, 1, 2, 3, 4, 5, 678e6, time.UTC)},
	} {
		equal(t, decoded[order](t, body), want)
		equal(t, *decoded[*order](t, body), want)
	}
	equal(t, decoded[orderID](t, `a "b"`), `a "b"`)
	equal(t, decoded[[]byte](t, ""), []byte{})
}

func TestBodiesThatWouldChangeAreInvalid(t *testing.T) {
	for _, body := range []string{
		`{"cents": null}`, `{"orderId": null}`, `{"at": null}`, `{"at": 5}`, `{"cents": "1"}`, `{"cents": 1, "Cents": 2}`,
		`{"cents": 9223372036854775808}`, `{"cents": 1.0000000000000000001}`, `{"cents": 1e999999}`, `{"cents": 1e-400}`,
		`{"count": 256}`, `{"count": -1}`, `{"weight": 9007199254740993}`, `{"weight": 1e999}`,
		`{"extra": 18446744073709551617}`,
	} {
		t.Run(body, func(t *testing.T) { is(t, decodingError[order]([]byte(body)), ErrInvalidBody) })
	}
}

func TestAnErrorNamesTheFieldAndNoWrongType(t *testing.T) {
	text := decodingError[order]([]byte(`{"cents": 12.5}`)).Error()
	equal(t, strings.Contains(text, "/cents") && !strings.Contains(text, "interface"), true)
}

func TestOnlyNullableTypesHoldNull(t *testing.T) {
	is(t, decodingError[string](nil), ErrInvalidBody)
	is(t, decodingError[order](nil), ErrInvalidBody)
	is(t, decodingError[*named](nil), nil)
	is(t, decodingError[[]byte](nil), nil)
}

func TestValidateRejectsValues(t *testing.T) {
	for _, err := range []error{decodingError[named]([]byte(`{"name": ""}`)), decodingError[*named]([]byte(`{"name": ""}`))} {
		is(t, err, ErrInvalidBody)
		is(t, err, errNoName)
	}
	equal(t, decoded[named](t, `{"name": "a"}`).Name, "a")
}

func TestAnUnusableTypeDoesNotMakeTheBodyInvalid(t *testing.T) {
	for _, err := range []error{
		decodingError[struct{ Wait time.Duration }]([]byte(`{"wait": 5}`)),
		decodingError[struct{ Source io.Reader }]([]byte(`{"source": {}}`)),
		decodingError[struct{ id string }]([]byte(`{"id": "a"}`)),
	} {
		is(t, err, ErrInvalidArgument)
		equal(t, errors.Is(err, ErrInvalidBody), false)
	}
}

func TestEachKindOfBodyIsEncoded(t *testing.T) {
	for _, one := range []struct {
		body any
		want []byte
	}{
		{orderID("a"), []byte("a")},
		{new(""), []byte{}},
		{jsontext.Value(`{"a": 1}`), []byte(`{"a": 1}`)},
		{(*order)(nil), nil},
		{[]int(nil), []byte("[]")},
		{&named{"<a>"}, []byte(`{"Name":"<a>"}`)},
	} {
		m := Message{Body: one.body}
		is(t, m.convertBody(JSONCodec{}), nil)
		equal(t, m.Value, one.want)
	}
	for _, m := range []Message{{Body: math.NaN()}, {Body: "\xff"}, {Body: named{"\xff"}}, {Body: func() {}}, {Body: 1, Value: []byte{}}} {
		is(t, m.convertBody(JSONCodec{}), ErrInvalidArgument)
	}
}

// protoCodec panics for other types.
type protoCodec struct{}

func (protoCodec) Marshal(value any) ([]byte, error) { return proto.Marshal(value.(proto.Message)) }

func (protoCodec) Unmarshal(body []byte, target any) error {
	return proto.Unmarshal(body, target.(proto.Message))
}

func TestACodecGetsThePointerThatTheProgramAskedFor(t *testing.T) {
	for _, name := range []string{"a", ""} {
		m := Message{Body: &pb.TopicInfo{Name: name}}
		is(t, m.convertBody(protoCodec{}), nil)
		topic, err := (&Client{codec: protoCodec{}}).Decode[*pb.TopicInfo](m.Value)
		is(t, err, nil)
		equal(t, topic.Name, name)
	}
}

func TestThePanicOfACodecIsAnError(t *testing.T) {
	is(t, (&Message{Body: 1}).convertBody(protoCodec{}), ErrInvalidArgument)
	_, err := (&Client{codec: protoCodec{}}).Decode[int]([]byte("1"))
	equal(t, fmt.Sprintf("%.6v", err), "panic:")
	equal(t, errors.Is(err, ErrInvalidBody), false)
}

func TestSendingBytesAllocatesOnlyForBatches(t *testing.T) {
	client, _ := connectToFake(t)
	producer, err := client.NewProducer(t.Context(), "t", &ProducerOptions{Linger: time.Hour, DeliveryTimeout: time.Millisecond})
	is(t, err, nil)
	m := Message{Value: []byte("a")}
	equal(t, testing.AllocsPerRun(100, func() { producer.Send(t.Context(), m) }), 0)
}
