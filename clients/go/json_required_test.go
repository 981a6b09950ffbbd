package quorumq

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"strings"
	"testing"
	"time"
)

type amount struct {
	Cents int64 `json:"cents"`
}

type Discount struct{ Code, Reason string }

type invoice struct {
	amount
	*Discount
	InvoiceID string
	Tax       amount            `json:"tax,omitzero"`
	Due       time.Time         `json:"due,omitempty"`
	Lines     []amount          `json:"lines"`
	Fees      map[string]amount `json:"fees"`
	Previous  *invoice          `json:"previous"`
	Extra     any
	Ignored   int `json:"-"`
}

func isMissing[T any](t *testing.T, body, field string) {
	t.Helper()
	err := decodingError[T]([]byte(body))
	is(t, err, ErrInvalidBody)
	if !strings.Contains(err.Error(), fmt.Sprintf("the field %q is missing", field)) {
		t.Errorf("%s: %v", body, err)
	}
}

func TestAMissingFieldIsNamed(t *testing.T) {
	const complete = `"invoice_id": "", "cents": 0`
	for body, field := range map[string]string{
		`{}`:                              "cents",
		`{"cents": 1}`:                    "InvoiceID",
		`{"tax": {"cents": 0}}`:           "cents",
		`{` + complete + `, "tax": {}}`:   "cents",
		`{` + complete + `, "code": "a"}`: "Reason",
		`{` + complete + `, "lines": [{"cents": 0}, {}]}`:          "cents",
		`{` + complete + `, "fees": {"a": {"cents": 0}, "b": {}}}`: "cents",
		`{` + complete + `, "previous": {"cents": 0}}`:             "InvoiceID",
	} {
		isMissing[invoice](t, body, field)
		isMissing[[]*invoice](t, "["+body+"]", field)
	}
	isMissing[struct{ At time.Time }](t, `{}`, "At")
	isMissing[struct{ Total amount }](t, `{}`, "Total")
	isMissing[struct {
		Total amount `json:",embed"`
	}](t, `{"total": {"cents": 1}}`, "cents")
}

func TestZeroValuesAndMissingOptionalFieldsAreValid(t *testing.T) {
	equal(t, decoded[invoice](t, `{"invoice-id": "", "CENTS": 0}`), invoice{})
	nested := `{"cents": 0, "lines": [{"cents": 0}], "previous": {"invoiceId": "", "cents": 0}, "invoiceId": ""}`
	equal(t, decoded[invoice](t, nested), invoice{Lines: []amount{{}}, Previous: &invoice{}})
}

func TestAFieldThatCannotBeDecodedIsNotRequired(t *testing.T) {
	type shadowing struct {
		*shadowing
		amount
		Total int64 `json:"cents"`
	}
	equal(t, decoded[shadowing](t, `{"cents": 0}`), shadowing{shadowing: nil})
	type coupon struct{ Code string }
	type ambiguous struct {
		Discount
		coupon
	}
	equal(t, decoded[ambiguous](t, `{"reason": ""}`), ambiguous{})
}

type fromBytes amount

func (a *fromBytes) UnmarshalJSON(body []byte) error { return json.Unmarshal(body, (*amount)(a)) }

type fromDecoder amount

func (a *fromDecoder) UnmarshalJSONFrom(decoder *jsontext.Decoder) error {
	return json.UnmarshalDecode(decoder, (*amount)(a))
}

func TestATypeThatDecodesItselfDecidesWhatIsRequired(t *testing.T) {
	type both struct {
		A fromBytes
		B fromDecoder
		C amount
	}
	equal(t, decoded[both](t, `{"a": {}, "b": {}, "c": {"cents": 0}}`), both{})
	isMissing[both](t, `{"a": {}, "b": {}, "c": {}}`, "cents")
}
