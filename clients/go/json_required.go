package quorumq

import (
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
)

// A fieldTracker finds the required fields that a body lacks, for which encoding/json/v2 has no option. That package
// still matches names to fields, and the tracker notes the addresses that it decodes into.
type fieldTracker struct {
	options json.Options
	object  any   // points to the innermost struct that is being checked
	depth   int   // of that struct's members in the body
	decoded []any // point to the fields that the body had, of that struct and of those around it
}

// Trackers are reused because options cache what they learn about types.
var fieldTrackers = sync.Pool{New: func() any {
	t := new(fieldTracker)
	t.options = json.JoinOptions(unmarshalOptions, json.WithUnmarshalers(json.UnmarshalFromFunc(t.unmarshal)))
	return t
}}

// unmarshalRequiringFields is [json.Unmarshal] with the rules of [JSONCodec].
func unmarshalRequiringFields(body []byte, target any) error {
	tracker := fieldTrackers.Get().(*fieldTracker)
	err := json.Unmarshal(body, target, tracker.options)
	fieldTrackers.Put(tracker) // Not deferred, because a panic leaves it in the middle of a struct.
	return err
}

// unmarshal sees every value first. It leaves the value to the default rules by returning ErrUnsupported.
func (t *fieldTracker) unmarshal(decoder *jsontext.Decoder, target any) error {
	if target == t.object { // The call comes from unmarshalStruct.
		return errors.ErrUnsupported
	}
	if t.object != nil && decoder.StackDepth() == t.depth {
		t.decoded = append(t.decoded, target)
	}
	if _, sharesDecoder := target.(json.UnmarshalerFrom); sharesDecoder {
		return json.UnmarshalDecode(decoder, target, unmarshalOptions) // Its method decides what is required.
	}
	isStruct := reflect.TypeOf(target).Elem().Kind() == reflect.Struct
	if isStruct && decoder.PeekKind() == jsontext.KindBeginObject && !decodesItself(target) {
		return t.unmarshalStruct(decoder, target)
	}
	return unmarshalExactly(decoder, target)
}

func (t *fieldTracker) unmarshalStruct(decoder *jsontext.Decoder, target any) error {
	outerObject, outerDepth, start := t.object, t.depth, len(t.decoded)
	t.object, t.depth = target, decoder.StackDepth()+1
	err := json.UnmarshalDecode(decoder, target)
	if err == nil {
		err = checkRequired(reflect.ValueOf(target).Elem(), t.decoded[start:])
	}
	t.object, t.depth = outerObject, outerDepth
	t.decoded = slices.Delete(t.decoded, start, len(t.decoded))
	return err
}

func checkRequired(object reflect.Value, decoded []any) error {
	for _, field := range requiredFields(object.Type()) {
		value, err := object.FieldByIndexErr(field.index)
		if err != nil {
			continue // The body has no field of this embedded pointer.
		}
		if value.IsZero() && !slices.Contains(decoded, value.Addr().Interface()) {
			return &json.SemanticError{GoType: object.Type(), Err: fmt.Errorf("the field %q is missing", field.name)}
		}
	}
	return nil
}

type jsonField struct {
	name             string
	index            []int
	tagged, optional bool
}

// hides reports whether a field keeps another of the same name from being decoded.
func (f jsonField) hides(other jsonField) bool {
	if f.name != other.name || slices.Equal(f.index, other.index) {
		return false
	}
	if len(f.index) != len(other.index) {
		return len(f.index) < len(other.index)
	}
	return f.tagged || !other.tagged
}

var requiredFieldsByType sync.Map

func requiredFields(t reflect.Type) []jsonField {
	if known, ok := requiredFieldsByType.Load(t); ok {
		return known.([]jsonField)
	}
	var required []jsonField
	fields := jsonFields(t, nil, nil)
	for _, field := range fields {
		hidden := slices.ContainsFunc(fields, func(other jsonField) bool { return other.hides(field) })
		if !field.optional && !hidden {
			required = append(required, field)
		}
	}
	requiredFieldsByType.Store(t, required)
	return required
}

// jsonFields lists the fields of a struct and of those that it embeds. The struct is embedded in parents, at prefix.
func jsonFields(t reflect.Type, prefix []int, parents []reflect.Type) []jsonField {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct || slices.Contains(parents, t) {
		return nil
	}
	var fields []jsonField
	for field := range t.Fields() {
		tag := field.Tag.Get("json")
		parts := strings.Split(tag, ",")
		name, options := parts[0], parts[1:]
		index := slices.Concat(prefix, field.Index)
		switch {
		case field.Anonymous && name == "" || slices.Contains(options, "embed"):
			fields = append(fields, jsonFields(field.Type, index, append(parents, t))...)
		case field.IsExported() && tag != "-":
			omitted := slices.Contains(options, "omitempty") || slices.Contains(options, "omitzero")
			fields = append(fields, jsonField{cmp.Or(name, field.Name), index, name != "", omitted || isNullable(field.Type)})
		}
	}
	return fields
}
