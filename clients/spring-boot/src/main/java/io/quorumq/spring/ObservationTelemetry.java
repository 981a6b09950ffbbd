package io.quorumq.spring;

import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.Kind;
import io.micrometer.observation.transport.ReceiverContext;
import io.micrometer.observation.transport.SenderContext;
import io.quorumq.client.LeasedRecord;
import io.quorumq.client.Telemetry;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;

/**
 * Reports sends and handlers as the Micrometer observations {@code quorumq.send} and {@code
 * quorumq.process}. With Micrometer Tracing, they become the spans that the other libraries create.
 */
final class ObservationTelemetry implements Telemetry {
  private final ObservationRegistry registry;

  ObservationTelemetry(ObservationRegistry registry) {
    this.registry = registry;
  }

  @Override
  public Operation startSend(String destination, Map<String, String> headers) {
    // A context that the caller supplies must not be mixed with the headers of another one.
    boolean hasContext = headers.containsKey("traceparent");
    SenderContext<Map<String, String>> context =
        new SenderContext<>(Map::put, hasContext ? Kind.CLIENT : Kind.PRODUCER);
    context.setCarrier(hasContext ? new HashMap<>() : headers);
    return new Observed(observation("send", destination, context).start(), () -> {});
  }

  @Override
  public Operation startProcess(
      LeasedRecord record, String subscription, Map<String, String> headers) {
    ReceiverContext<Map<String, String>> context =
        new ReceiverContext<>((carrier, name) -> carrier.get(name.toLowerCase(Locale.ROOT)));
    context.setCarrier(headers);
    Observation observation =
        observation("process", record.topic(), context)
            .lowCardinalityKeyValue("messaging.destination.subscription.name", subscription)
            .highCardinalityKeyValue(
                "messaging.quorumq.delivery_count", Integer.toString(record.deliveryCount()))
            .start();
    return new Observed(observation, observation.openScope()::close);
  }

  private Observation observation(
      String operation, String destination, Observation.Context context) {
    return Observation.createNotStarted("quorumq." + operation, () -> context, registry)
        .contextualName(operation + " " + destination)
        .lowCardinalityKeyValue("messaging.system", "quorumq")
        .lowCardinalityKeyValue("messaging.operation.name", operation)
        .lowCardinalityKeyValue("messaging.operation.type", operation)
        .lowCardinalityKeyValue("messaging.destination.name", destination);
  }

  private record Observed(Observation observation, Runnable closeScope) implements Operation {
    @Override
    public void setAttribute(String name, String value) {
      observation.highCardinalityKeyValue(name, value);
    }

    @Override
    public void fail(String errorType, String description, Throwable cause) {
      setAttribute("error.type", errorType);
      observation.error(cause != null ? cause : new NotAcknowledged(description));
    }

    @Override
    public void end() {
      closeScope.run();
      observation.stop();
    }
  }

  /** Stands for a retry or a dead letter, because only an exception can fail an observation. */
  private static final class NotAcknowledged extends Exception {
    private static final long serialVersionUID = 1;

    NotAcknowledged(String reason) {
      super(reason, null, false, false);
    }
  }
}
