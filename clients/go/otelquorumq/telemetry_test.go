package otelquorumq_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	quorumq "quorumq.io/client"
	"quorumq.io/client/otelquorumq"
	"quorumq.io/client/quorumqtest"
)

func TestEveryWayToSendHasEndedItsSpanOnceTheClientIsClosed(t *testing.T) {
	ctx, spans := t.Context(), tracetest.NewSpanRecorder()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	client, err := quorumq.Connect(ctx, &quorumq.Options{
		Environment: quorumqtest.NewCluster(t, nil).Environment,
		Telemetry:   otelquorumq.New(&otelquorumq.Options{TracerProvider: trace.NewTracerProvider(trace.WithSpanProcessor(spans))}),
	})
	check(nil, err)
	check(client.DeclareTopic(ctx, "t", nil))
	check(client.Routing("").DeclareQueue(ctx, "mail", nil, nil))
	check(client.Routing("").Publish(ctx, "", quorumq.Message{Subject: "mail", Body: 1}))
	client.Transact(ctx, nil, func(tx *quorumq.Transaction) error {
		check(nil, tx.Publish(ctx, "amq.topic", quorumq.Message{Body: 1}))
		return errors.New("no stock")
	})
	producer, err := client.NewProducer(ctx, "t", nil)
	check(nil, err)
	producer.TrySend(quorumq.Message{Priority: 10})
	check(producer.TrySend(quorumq.Message{Body: 1}))
	check(nil, client.Close())

	var got []string
	for _, span := range spans.Ended() {
		got = append(got, fmt.Sprint(span.Name(), " ", span.Status().Code))
	}
	if want := []string{"send mail Unset", "send amq.topic Error", "send t Error", "send t Unset"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestTheContextIsAddedOnlyWhereItFits(t *testing.T) {
	telemetry := otelquorumq.New(&otelquorumq.Options{TracerProvider: trace.NewTracerProvider()})
	shared := slices.Repeat(quorumq.Headers{{Name: "a"}}, 1000)
	for _, one := range []struct {
		headers quorumq.Headers
		added   int
	}{{shared[:999], 1}, {shared, 0}, {quorumq.Headers{{Name: "TraceParent"}}, 0}} {
		headers, _ := telemetry.StartSend(context.Background(), "t", one.headers)
		if added := len(headers) - len(one.headers); added != one.added || shared[999].Name != "a" {
			t.Errorf("%d headers were added to %d, and the caller's last is %q", added, len(one.headers), shared[999].Name)
		}
	}
}
