// Adapter translates the JSON commands of the conformance suite into calls of the library's public API. The protocol
// is described in tests/languages/README.md.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"sync"

	quorumq "quorumq.io/client"
)

type object = map[string]any

// An operation returns the result of a command, or nil for an empty one.
type operation func(context.Context, *command) (any, error)

var (
	clients   registry[string, *quorumq.Client]
	producers registry[string, *quorumq.Producer]
	readers   registry[string, *quorumq.Reader]
	consumers registry[string, *quorumq.Consumer]

	outputMu sync.Mutex
	output   = json.NewEncoder(os.Stdout)
)

func main() {
	slog.SetDefault(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})))
	maps.Copy(operations, routingOperations)
	maps.Copy(operations, scheduleOperations)
	maps.Copy(operations, transactionOperations)
	maps.Copy(operations, serviceOperations)
	input := json.NewDecoder(bufio.NewReader(os.Stdin))
	for {
		c := new(command)
		if err := input.Decode(c); err == io.EOF {
			return
		} else if err != nil {
			panic(err)
		}
		if c.Op == "exit" {
			break
		}
		go execute(c)
	}
	for _, client := range clients.items.Range {
		defer client.(*quorumq.Client).Close()
	}
}

func execute(c *command) {
	ctx := context.Background()
	if c.TimeoutMs != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, duration(*c.TimeoutMs))
		defer cancel()
	}
	op, ok := operations[c.Op]
	if !ok {
		panic("unknown op " + c.Op)
	}
	switch result, err := op(ctx, c); {
	case err != nil:
		emit(object{"id": c.ID, "error": errorJSON(err)})
	case result == nil:
		emit(object{"id": c.ID, "ok": object{}})
	default:
		emit(object{"id": c.ID, "ok": result})
	}
}

func emit(message object) {
	outputMu.Lock()
	defer outputMu.Unlock()
	if err := output.Encode(message); err != nil {
		panic(err)
	}
}

// A registry holds the objects that the suite refers to by name.
type registry[K comparable, V any] struct{ items sync.Map }

func (r *registry[K, V]) put(key K, value V) { r.items.Store(key, value) }

func (r *registry[K, V]) get(key K) V {
	value, ok := r.items.Load(key)
	if !ok {
		panic(fmt.Sprint("unknown name ", key))
	}
	return value.(V)
}
