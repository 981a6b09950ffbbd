package io.quorumq.client;

import java.util.Map;

/**
 * Observes the records that a client sends and processes. {@link OtelTelemetry} implements it with
 * OpenTelemetry. The client logs the exceptions of an implementation, and otherwise ignores them.
 *
 * <p>The headers that the methods get are the record's, as text and with names in lower case.
 */
public interface Telemetry {
  /**
   * Is called on the thread that sends a record. The operation ends on any thread, when the record
   * is stored or has failed.
   *
   * @param destination the topic, the exchange, or for the default exchange the queue
   * @param headers entries that are added to this map become headers of the record
   */
  Operation startSend(String destination, Map<String, String> headers);

  /** Is called on a handler's thread before the handler. The operation ends on the same thread. */
  Operation startProcess(LeasedRecord record, String subscription, Map<String, String> headers);

  /** Is called when the program gets a record. The subscription of a reader is empty. */
  default void consumed(String topic, String subscription) {}

  /** The sending or the processing of one record. */
  interface Operation {
    /** Adds an attribute that suits a span, but has too many values for a metric. */
    void setAttribute(String name, String value);

    /**
     * Is called at most once, before the end.
     *
     * @param errorType the class of the cause, or else {@code retry} or {@code dead_letter}
     * @param cause null if the handler has settled the record in that way and returned
     */
    void fail(String errorType, String description, Throwable cause);

    /** Ends the operation. */
    void end();
  }
}
