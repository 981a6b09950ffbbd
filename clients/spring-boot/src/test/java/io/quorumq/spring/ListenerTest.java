package io.quorumq.spring;

import static io.quorumq.spring.Applications.OTHER;
import static io.quorumq.spring.Applications.PATIENCE;
import static io.quorumq.spring.Applications.application;
import static io.quorumq.spring.Applications.firstRecord;
import static io.quorumq.spring.Applications.next;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import io.micrometer.core.instrument.MeterRegistry;
import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.sdk.testing.exporter.InMemorySpanExporter;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.quorumq.client.HandlerFailedException;
import io.quorumq.client.LeasedRecord;
import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.Start;
import io.quorumq.client.StoredRecord;
import io.quorumq.spring.Applications.Order;
import io.quorumq.v1.SubscriptionConfig;
import io.quorumq.v1.SubscriptionKind;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.LinkedBlockingQueue;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;

/** Runs one application with Actuator and tracing, in which each test has a listener. */
class ListenerTest {
  private static final String TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736";
  private static final String SPAN_ID = "00f067aa0ba902b7";
  private static final BlockingQueue<Object> SEEN = new LinkedBlockingQueue<>();
  private static final InMemorySpanExporter SPANS = InMemorySpanExporter.create();

  @AutoClose private static ConfigurableApplicationContext context;

  record Customer(String firstName) {}

  static class Listeners {
    private final QuorumqClient client;
    private final CyclicBarrier pair = new CyclicBarrier(2);

    Listeners(QuorumqClient client) {
      this.client = client;
    }

    @QuorumqListener(topic = "${test.topic}", subscription = "#{'wor' + 'kers'}", declare = true)
    Customer greet(Customer customer) {
      return new Customer(customer.firstName().toUpperCase());
    }

    @QuorumqListener(topic = "strict", subscription = "workers", declare = true)
    void strict(LeasedRecord record, Order order) {
      SEEN.add(List.of(record.keyAsString(), order));
    }

    @QuorumqListener(topic = "flaky", subscription = "workers", declare = true)
    void flaky(LeasedRecord record) throws IOException {
      if (record.deliveryCount() == 1) {
        throw new IOException("no disk");
      }
      SEEN.add(record.failedAttempts());
    }

    @QuorumqListener(topic = "divide", subscription = "workers", declare = true)
    int divide(int divisor) {
      return 12 / divisor;
    }

    @QuorumqListener(topic = "left", subscription = "workers", declare = true)
    @QuorumqListener(topic = "right", subscription = "workers", declare = true)
    private void either(Optional<String> text) {
      SEEN.add(text);
    }

    @QuorumqListener(
        topic = "pairs",
        subscription = "workers",
        concurrency = "${test.concurrency:2}",
        declare = true)
    void meet() throws Exception {
      SEEN.add(pair.await(PATIENCE.toSeconds(), SECONDS));
    }

    @QuorumqListener(topic = "traced", subscription = "workers", declare = true)
    void forward(Order order) {
      client.send("forwarded", order);
    }
  }

  abstract static class Generic<T> {
    @QuorumqListener(topic = "lists", subscription = "workers", declare = true)
    void take(List<T> values) {
      SEEN.add(values);
    }
  }

  static class Orders extends Generic<Order> {}

  static class Beans {
    @Bean
    Orders proxied() {
      ProxyFactory proxy = new ProxyFactory(new Orders());
      proxy.addAdvice(
          (MethodInterceptor)
              call -> {
                SEEN.add("advice");
                return call.proceed();
              });
      return (Orders) proxy.getProxy();
    }

    @Bean
    InMemorySpanExporter spans() {
      return SPANS;
    }
  }

  @BeforeAll
  static void start() {
    for (String topic : List.of("replies", "forwarded", "strict", "rejected")) {
      OTHER.admin().createTopic(topic);
    }
    var queue = SubscriptionConfig.newBuilder().setKind(SubscriptionKind.SUBSCRIPTION_KIND_QUEUE);
    queue.setDeadLetterTopic("rejected");
    OTHER.admin().createSubscription("strict", "workers", queue.build(), Start.EARLIEST);
    context =
        application(Listeners.class, Beans.class)
            .lazyInitialization(true)
            .properties(
                "test.topic=customers",
                "spring.jackson.property-naming-strategy=SNAKE_CASE",
                "management.tracing.sampling.probability=1",
                "management.opentelemetry.tracing.export.schedule-delay=20ms")
            .run();
  }

  @Test
  void bodiesAndRepliesUseTheJsonSettingsOfTheApplication() {
    String reply = OTHER.request("customers", "replies", "{\"first_name\":\"Ada\"}", String.class);
    assertThat(reply).isEqualTo("{\"first_name\":\"ADA\"}");
  }

  @Test
  void anInvalidBodyBecomesADeadLetterWithoutACall() throws Exception {
    String rounded = "{\"id\":\"a\",\"cents\":12.5}";
    OTHER.send("strict", OutgoingRecord.builder().key("k").value(rounded).build());
    OTHER.send("strict", OutgoingRecord.builder().key("k").value(new Order("b", 3)).build());
    assertThat(next(SEEN)).isEqualTo(List.of("k", new Order("b", 3)));
    StoredRecord letter = firstRecord("rejected");
    assertThat(letter.valueAsString()).isEqualTo(rounded);
  }

  @Test
  void anExceptionRetriesTheRecordAndFailsItsSpan() throws Exception {
    OTHER.send("flaky", "not read");
    assertThat(next(SEEN)).isEqualTo(1);
    SpanData first = span("process flaky");
    assertThat(first.getStatus().getStatusCode()).isEqualTo(StatusCode.ERROR);
    assertThat(attribute(first, "error.type")).isEqualTo("java.io.IOException");
  }

  @Test
  void theRequesterGetsTheResultOrTheExceptionOfTheMethod() {
    assertThat(OTHER.request("divide", "replies", 4, Integer.class)).isEqualTo(3);
    assertThatThrownBy(() -> OTHER.request("divide", "replies", 0, Integer.class))
        .isInstanceOf(HandlerFailedException.class)
        .hasMessageContaining("by zero");
  }

  @Test
  void oneMethodListensToSeveralSubscriptions() throws Exception {
    OTHER.send("left", "text");
    assertThat(next(SEEN)).isEqualTo(Optional.of("text"));
    OTHER.send("right", OutgoingRecord.builder().build());
    assertThat(next(SEEN)).isEqualTo(Optional.empty());
  }

  @Test
  void recordsAreProcessedConcurrently() throws Exception {
    OTHER.send("pairs", "one");
    OTHER.send("pairs", "two");
    assertThat(List.of(next(SEEN), next(SEEN))).containsExactlyInAnyOrder(0, 1);
  }

  @Test
  void anInheritedGenericMethodIsCalledThroughItsProxy() throws Exception {
    OTHER.send("lists", List.of(new Order("a", 1)));
    assertThat(next(SEEN)).isEqualTo("advice");
    assertThat(next(SEEN)).isEqualTo(List.of(new Order("a", 1)));
  }

  @Test
  void observationsContinueTheTraceOfTheSender() {
    Map<String, String> headers = Map.of("traceparent", "00-" + TRACE_ID + "-" + SPAN_ID + "-01");
    OTHER.send(
        "traced", OutgoingRecord.builder().value(new Order("a", 1)).headers(headers).build());

    SpanData process = span("process traced");
    assertThat(process.getKind()).isEqualTo(SpanKind.CONSUMER);
    assertThat(process.getParentSpanId()).isEqualTo(SPAN_ID);
    assertThat(attribute(process, "messaging.destination.subscription.name")).isEqualTo("workers");
    SpanData send = span("send forwarded");
    assertThat(send.getKind()).isEqualTo(SpanKind.PRODUCER);
    assertThat(send.getParentSpanId()).isEqualTo(process.getSpanId());
    assertThat(attribute(send, "messaging.message.id")).endsWith(":0");
    assertThat(firstRecord("forwarded").headerText("traceparent").orElseThrow())
        .startsWith("00-" + TRACE_ID + "-" + send.getSpanId());

    MeterRegistry meters = context.getBean(MeterRegistry.class);
    var timer = meters.get("quorumq.process").tag("messaging.destination.name", "traced");
    await().atMost(PATIENCE).ignoreExceptions().until(() -> timer.timer().count() == 1);
  }

  private static SpanData span(String name) {
    return await()
        .atMost(PATIENCE)
        .until(
            () ->
                SPANS.getFinishedSpanItems().stream()
                    .filter(span -> span.getName().equals(name))
                    .findFirst(),
            Optional::isPresent)
        .orElseThrow();
  }

  private static String attribute(SpanData span, String name) {
    return span.getAttributes().get(AttributeKey.stringKey(name));
  }
}
