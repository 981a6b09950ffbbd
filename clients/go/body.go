package quorumq

import (
	"errors"
	"fmt"
	"reflect"
	"runtime/debug"
	"unicode/utf8"
)

// A Codec converts the values of a program that are not bytes, strings or nil. It must be safe for concurrent use.
type Codec interface {
	// Marshal returns the body for a value.
	Marshal(value any) ([]byte, error)
	// Unmarshal stores a body in the value that target points to. If the program asks for a pointer type, target has
	// that type. An error makes the body invalid, unless it wraps [ErrInvalidArgument] to blame the target's type.
	Unmarshal(body []byte, target any) error
}

// A validator is a type that checks its own values after decoding.
type validator interface{ Validate() error }

// Decode converts the Value of a record. A []byte gets it as it is, a string as UTF-8, and any other type through the
// client's [Codec]. Only a pointer, slice, map or interface can hold null.
//
// If the type has a method Validate() error, Decode calls it. The error for a body that fails any of these steps is
// [ErrInvalidBody].
func (c *Client) Decode[T any](body []byte) (T, error) {
	var value, zero T
	err := protect(func() error { return decodeBody(c.codec, body, reflect.ValueOf(&value).Elem()) })
	if err == nil {
		return value, nil
	}
	if _, isPanic := errors.AsType[*panicError](err); isPanic || errors.Is(err, ErrInvalidArgument) {
		return zero, err // The fault is the program's.
	}
	failure := newError("INVALID_BODY", "%v", err)
	failure.cause = err
	return zero, failure
}

func decodeBody(codec Codec, body []byte, target reflect.Value) error {
	if body == nil {
		if !isNullable(target.Type()) {
			return errors.New("the value is null")
		}
		return nil
	}
	if target.Kind() == reflect.Pointer {
		target.Set(reflect.New(target.Type().Elem()))
		target = target.Elem()
	}
	switch {
	case isBytes(target.Type()):
		target.SetBytes(body)
	case target.Kind() != reflect.String:
		if err := codec.Unmarshal(body, target.Addr().Interface()); err != nil {
			return err
		}
	case utf8.Valid(body):
		target.SetString(string(body))
	default:
		return errors.New("the value is not UTF-8 text")
	}
	if value, ok := target.Addr().Interface().(validator); ok {
		return value.Validate()
	}
	return nil
}

// convertBody replaces the message's Body, if it has one, with a Value.
func (m *Message) convertBody(codec Codec) error {
	if m.Body == nil {
		return nil
	}
	if m.Value != nil {
		return invalid("a message has either a Value or a Body")
	}
	err := protect(func() (err error) {
		m.Value, err = encodeBody(codec, m.Body)
		return err
	})
	if err != nil {
		return invalid("a Body of type %T cannot be encoded: %w", m.Body, err)
	}
	m.Body = nil
	return nil
}

func encodeBody(codec Codec, body any) ([]byte, error) {
	switch value := reflect.Indirect(reflect.ValueOf(body)); {
	case !value.IsValid(): // a nil pointer
		return nil, nil
	case isBytes(value.Type()):
		return value.Bytes(), nil
	case value.Kind() == reflect.String && !utf8.ValidString(value.String()):
		return nil, errors.New("the string is not UTF-8 text")
	case value.Kind() == reflect.String:
		return []byte(value.String()), nil
	}
	encoded, err := codec.Marshal(body)
	if encoded == nil {
		encoded = []byte{} // An empty encoding is not null.
	}
	return encoded, err
}

func isBytes(t reflect.Type) bool {
	return t.Kind() == reflect.Slice && t.Elem() == reflect.TypeFor[byte]()
}

func isNullable(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map, reflect.Interface:
		return true
	}
	return false
}

// A panicError is a panic in the program's handler or codec.
type panicError struct {
	value any
	stack string
}

func (e *panicError) Error() string { return fmt.Sprint("panic: ", e.value) }

// protect calls code of the program, and returns its panic as an error.
func protect(call func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = &panicError{value, string(debug.Stack())}
		}
	}()
	return call()
}
