package quorumq

import (
	"bytes"
	"encoding"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"math/big"
	"reflect"
	"strconv"
	"time"
)

// JSONCodec is the default [Codec]. It uses [encoding/json/v2], and differs from its defaults where those would change
// a value silently:
//
//   - Names match regardless of case, dashes and underscores.
//   - Only a pointer, slice, map or interface, or a type with its own UnmarshalJSON, accepts null.
//   - A struct field is required, unless it is a pointer, slice, map or interface, or has omitzero or omitempty.
//   - An integer that a float would round is an error. An interface gets it as an int64.
//
// Like the other libraries, it accepts 12.0 and 1e3 for an integer.
type JSONCodec struct{}

var unmarshalOptions = json.JoinOptions(
	json.MatchCaseInsensitiveNames(true),
	json.WithUnmarshalers(json.UnmarshalFromFunc(unmarshalExactly)),
)

// Marshal implements [Codec].
func (JSONCodec) Marshal(value any) ([]byte, error) { return json.Marshal(value) }

// Unmarshal implements [Codec]. It ignores unknown fields and a byte order mark.
func (JSONCodec) Unmarshal(body []byte, target any) error {
	err := unmarshalRequiringFields(bytes.TrimPrefix(body, []byte("\ufeff")), target)
	e, ok := errors.AsType[*json.SemanticError](err)
	if ok && e.GoType == reflect.TypeFor[any]() {
		e.GoType = nil // It is the parameter's type of the function that sees every value, and not the field's.
	} else if ok && e.GoType != nil && lacksJSONForm(e.GoType) {
		return invalid("JSON cannot be decoded into %T: %w", target, err)
	}
	return err
}

// unmarshalExactly checks null and numbers. It leaves other values to the default rules by returning ErrUnsupported.
func unmarshalExactly(decoder *jsontext.Decoder, target any) error {
	kind := decoder.PeekKind()
	if kind != jsontext.KindNull && kind != jsontext.KindNumber || decodesItself(target) {
		return errors.ErrUnsupported
	}
	value := reflect.ValueOf(target).Elem()
	switch {
	case kind == jsontext.KindNull && !isNullable(value.Type()):
		return errors.New("the type cannot be null")
	case kind == jsontext.KindNumber && (value.CanFloat() || value.Type() == reflect.TypeFor[any]()):
		return unmarshalFloat(decoder, value)
	case kind == jsontext.KindNumber && (value.CanInt() || value.CanUint()) && reflect.TypeOf(target).NumMethod() == 0:
		return unmarshalInteger(decoder, value)
	}
	return errors.ErrUnsupported
}

func decodesItself(target any) bool {
	switch target.(type) {
	case *time.Time: // It would take null for the zero time.
		return false
	case json.Unmarshaler, json.UnmarshalerFrom:
		return true
	}
	return false
}

// unmarshalInteger stores the next number in a signed or unsigned integer.
func unmarshalInteger(decoder *jsontext.Decoder, target reflect.Value) error {
	literal, err := decoder.ReadValue()
	if err != nil {
		return err
	}
	digits := plainInteger(literal)
	if target.CanInt() {
		var integer int64
		integer, err = strconv.ParseInt(digits, 10, target.Type().Bits())
		target.SetInt(integer)
	} else {
		var integer uint64
		integer, err = strconv.ParseUint(digits, 10, target.Type().Bits())
		target.SetUint(integer)
	}
	if err != nil {
		return fmt.Errorf("the type cannot hold %.40s", literal)
	}
	return nil
}

// plainInteger removes the fraction and the exponent of a literal if that keeps its value.
func plainInteger(literal []byte) string {
	text := string(literal)
	if !bytes.ContainsAny(literal, ".eE") {
		return text
	}
	// The range is checked first, because exact arithmetic with a large exponent is slow.
	if number, _ := strconv.ParseFloat(text, 64); math.Abs(number) > math.MaxUint64 {
		return text
	}
	if exact, ok := new(big.Rat).SetString(text); ok && exact.IsInt() {
		return exact.Num().String()
	}
	return text
}

// unmarshalFloat stores the next number in a float or an empty interface.
func unmarshalFloat(decoder *jsontext.Decoder, target reflect.Value) error {
	literal, err := decoder.ReadValue()
	if err != nil {
		return err
	}
	bits := 64
	if target.CanFloat() {
		bits = target.Type().Bits()
	}
	number, err := strconv.ParseFloat(string(literal), bits)
	if err != nil {
		return err
	}
	if !isRoundedInteger(literal, number, bits) {
		target.Set(reflect.ValueOf(number).Convert(target.Type()))
		return nil
	}
	integer, err := strconv.ParseInt(string(literal), 10, 64)
	if err != nil || target.CanFloat() {
		return fmt.Errorf("the integer %.40s would be rounded", literal)
	}
	target.Set(reflect.ValueOf(integer))
	return nil
}

// isRoundedInteger reports whether a literal is an integer other than the float. JavaScript writes a large float as
// its shortest digits followed by zeros, which counts as that float.
func isRoundedInteger(literal []byte, number float64, bits int) bool {
	return !bytes.ContainsAny(literal, ".eE") &&
		string(literal) != strconv.FormatFloat(number, 'f', -1, bits) &&
		string(literal) != strconv.FormatFloat(number, 'f', 0, bits)
}

// lacksJSONForm reports whether no body could be decoded into a type, such as [time.Duration] or a struct without
// exported fields. The error of decoding does not tell that from a wrong value, but the error of encoding does.
func lacksJSONForm(t reflect.Type) bool {
	if t.Kind() == reflect.Interface {
		return t.NumMethod() > 0
	}
	zero := reflect.New(t).Interface()
	if _, decodesText := zero.(encoding.TextUnmarshaler); decodesText || decodesItself(zero) {
		return false
	}
	_, err := json.Marshal(zero)
	e, ok := errors.AsType[*json.SemanticError](err)
	return ok && e.GoType == t
}
