package otelquorumq

import (
	"context"
	"slices"
	"strings"

	"go.opentelemetry.io/otel/propagation"

	quorumq "quorumq.io/client"
)

const headersMax = 1000

// A carrier presents headers to a propagator. Unlike [quorumq.Headers], it matches names in any case, and never
// replaces a header.
type carrier struct{ headers quorumq.Headers }

func (c *carrier) has(name string) bool {
	return slices.ContainsFunc(c.headers, func(h quorumq.Header) bool { return strings.EqualFold(h.Name, name) })
}

func (c *carrier) Get(name string) string {
	for _, h := range slices.Backward(c.headers) {
		if strings.EqualFold(h.Name, name) {
			return c.headers.Get(h.Name)
		}
	}
	return ""
}

func (c *carrier) Set(name, value string) {
	if !c.has(name) {
		c.headers = append(c.headers, quorumq.StringHeader(name, value))
	}
}

func (c *carrier) Keys() []string { return c.headers.Keys() }

// withContext returns the headers and the trace context, or only the headers if a record cannot hold both.
func withContext(ctx context.Context, propagator propagation.TextMapPropagator, headers quorumq.Headers) quorumq.Headers {
	extended := &carrier{slices.Clip(headers)}
	propagator.Inject(ctx, extended)
	if len(extended.headers) > headersMax {
		return headers
	}
	return extended.headers
}
