package io.quorumq.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import io.quorumq.v1.Header;
import io.quorumq.v1.Record;
import io.quorumq.v1.Settlement;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Reports a client's work to its {@link Telemetry}, whose failures must not affect that work. */
final class Instrumentation {
  private static final Logger LOG = LoggerFactory.getLogger(Telemetry.class);

  private final Telemetry telemetry;

  Instrumentation(Telemetry telemetry) {
    this.telemetry = telemetry;
  }

  /** Observes a send that blocks until its record is stored. */
  SendResult send(String topic, OutgoingRecord record, Function<OutgoingRecord, SendResult> send) {
    Sending sending = startSend(topic, record);
    SendResult result = sending.attempt(send);
    sending.stored(result);
    return result;
  }

  /** Observes a producer's send. The span has ended when the returned future completes. */
  CompletableFuture<SendResult> sendAsync(
      String topic,
      OutgoingRecord record,
      Function<OutgoingRecord, CompletableFuture<SendResult>> send) {
    Sending sending = startSend(topic, record);
    CompletableFuture<SendResult> observed = new CompletableFuture<>();
    sending
        .attempt(send)
        .whenComplete((result, error) -> {
          if (error == null) {
            sending.stored(result);
            observed.complete(result);
          } else {
            sending.end(error);
            observed.completeExceptionally(error);
          }
        });
    return observed;
  }

  /** Observes the records of one publishing call. */
  List<Publication> publish(
      String exchange,
      List<OutgoingRecord> records,
      Function<List<OutgoingRecord>, List<Publication>> publish) {
    List<Sending> all = records.stream().map(record -> startPublish(exchange, record)).toList();
    List<Publication> results;
    try {
      results = publish.apply(all.stream().map(Sending::record).toList());
    } catch (RuntimeException e) {
      all.forEach(sending -> sending.end(e));
      throw e;
    }
    for (int index = 0; index < all.size(); index++) {
      all.get(index).end(results.get(index).error().orElse(null));
    }
    return results;
  }

  Sending startPublish(String exchange, OutgoingRecord record) {
    return startSend(exchange.isEmpty() ? record.extras.getSubject() : exchange, record);
  }

  Sending startSend(String destination, OutgoingRecord record) {
    Sending sending = new Sending(record);
    guarded(() -> sending.start(destination));
    return sending;
  }

  /** Returns a handler that observes each call of the given one. */
  RecordHandler process(String subscription, RecordHandler handler) {
    return record -> {
      consumed(record, subscription);
      Processing processing = new Processing(record);
      guarded(() -> processing.start(subscription));
      try {
        handler.handle(record);
      } catch (Throwable e) {
        processing.end(e);
        throw e;
      }
      processing.end(null);
    };
  }

  void consumed(StoredRecord record, String subscription) {
    guarded(() -> telemetry.consumed(record.topic(), subscription));
  }

  private static Map<String, String> textHeaders(Record record) {
    Map<String, String> headers = new HashMap<>();
    for (Header header : record.getHeadersList()) {
      String text =
          switch (new RecordHeader(header).value()) {
            case String string -> string;
            case byte[] bytes -> new String(bytes, ISO_8859_1);
            case null, default -> "";
          };
      headers.put(header.getName().toLowerCase(Locale.ROOT), text);
    }
    return headers;
  }

  private static void guarded(Runnable call) {
    try {
      call.run();
    } catch (RuntimeException e) {
      LOG.warn("The client's telemetry failed", e);
    }
  }

  /** An operation of the telemetry, or nothing if that has failed to start one. */
  private abstract static class Observed {
    Telemetry.Operation operation;

    void setAttribute(String name, String value) {
      ifStarted(() -> operation.setAttribute(name, value));
    }

    void setPosition(int partition, long offset) {
      setAttribute("messaging.destination.partition.id", Integer.toString(partition));
      setAttribute("messaging.message.id", partition + ":" + offset);
    }

    void fail(String errorType, String description, Throwable cause) {
      ifStarted(() -> operation.fail(errorType, description, cause));
    }

    /** Ends the operation, as failed unless the error is null. */
    void end(Throwable error) {
      if (error != null) {
        fail(error.getClass().getName(), Errors.describe(error), error);
      }
      ifStarted(() -> operation.end());
    }

    private void ifStarted(Runnable call) {
      if (operation != null) {
        guarded(call);
      }
    }
  }

  /** The sending of one record. */
  final class Sending extends Observed {
    private OutgoingRecord record;

    private Sending(OutgoingRecord record) {
      this.record = record;
    }

    private void start(String destination) {
      Map<String, String> headers = textHeaders(record.extras);
      Set<String> given = Set.copyOf(headers.keySet());
      operation = telemetry.startSend(destination, headers);
      List<RecordHeader> added =
          headers.entrySet().stream()
              .filter(entry -> !given.contains(entry.getKey().toLowerCase(Locale.ROOT)))
              .map(entry -> RecordHeader.of(entry.getKey(), entry.getValue()))
              .toList();
      if (record.extras.getHeadersCount() + added.size() <= OutgoingRecord.HEADERS_MAX) {
        OutgoingRecord.Builder extended = record.toBuilder();
        added.forEach(extended::header);
        record = extended.build();
      }
    }

    /** Returns the record with the headers that the telemetry has added. */
    OutgoingRecord record() {
      return record;
    }

    /** Ends the operation with the outcome of its transaction, whose id may be empty. */
    void endWithTransaction(String id, Throwable error) {
      if (!id.isEmpty()) {
        setAttribute("messaging.quorumq.transaction.id", id);
      }
      end(error);
    }

    private <R> R attempt(Function<OutgoingRecord, R> send) {
      try {
        return send.apply(record);
      } catch (RuntimeException e) {
        end(e);
        throw e;
      }
    }

    private void stored(SendResult result) {
      setPosition(result.partition(), result.offset());
      end(null);
    }
  }

  /** One call of a handler. */
  private final class Processing extends Observed {
    private final LeasedRecord record;

    Processing(LeasedRecord record) {
      this.record = record;
    }

    void start(String subscription) {
      operation = telemetry.startProcess(record, subscription, textHeaders(record.record));
      setPosition(record.partition(), record.offset());
    }

    @Override
    void end(Throwable error) {
      Settlement action = record.settlement();
      if (action == null && error != null) {
        action = LeasedRecord.retryAction(""); // The handler's caller is about to do this.
      }
      if (action != null && !action.hasAck()) {
        String name = action.getActionCase().name().toLowerCase(Locale.ROOT);
        setAttribute("messaging.quorumq.settlement", name);
        if (error == null && !action.hasRelease()) {
          String reason =
              action.hasRetry()
                  ? action.getRetry().getReason()
                  : action.getDeadLetter().getReason();
          fail(name, reason, null);
        }
      }
      super.end(error);
    }
  }
}
