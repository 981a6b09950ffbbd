package io.quorumq.client;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;

/**
 * Sends requests and replies, which are ordinary records. The headers of a request name the topic
 * for its reply, and an id by which the requester finds that reply among those for other clients.
 */
final class Requests {
  private static final String REPLY_TO = "reply-to";
  private static final String CORRELATION_ID = "correlation-id";
  private static final String REPLY_ERROR = "reply-error";

  private final Cluster cluster;
  private final Resources resources;
  private final SharedProducers producers;

  /** This object's monitor guards the map, and the waiting requests of its entries. */
  private final Map<String, ReplyTopic> replyTopics = new HashMap<>();

  Requests(Cluster cluster, Resources resources, SharedProducers producers) {
    this.cluster = cluster;
    this.resources = resources;
    this.producers = producers;
  }

  static boolean isRequest(StoredRecord record) {
    return record.header(REPLY_TO).map(RecordHeader::value).orElse(null) instanceof String
        && record.header(CORRELATION_ID).map(RecordHeader::value).isPresent();
  }

  /** Sends a request and returns its reply, unless that reports an error. */
  StoredRecord request(String topic, String replyTopic, OutgoingRecord record, Duration timeout) {
    Arguments.require(!replyTopic.equals(topic), "replies need another topic than " + topic);
    long deadline = Time.after(Arguments.positive("timeout", timeout));
    String id = UUID.randomUUID().toString();
    OutgoingRecord.Builder request = cluster.values.encode(record).toBuilder();
    request.header(RecordHeader.of(REPLY_TO, replyTopic));
    request.header(RecordHeader.of(CORRELATION_ID, id));
    CompletableFuture<StoredRecord> reply = new CompletableFuture<>();
    ReplyTopic replies = expect(replyTopic, id, reply);
    try {
      replies.awaitReading(deadline);
      send(topic, request.build(), deadline);
      return awaitReply(reply, replyTopic, deadline);
    } finally {
      replies.forget(id);
    }
  }

  private synchronized ReplyTopic expect(
      String topic, String id, CompletableFuture<StoredRecord> reply) {
    ReplyTopic replies = replyTopics.get(topic);
    if (replies == null) {
      replies = new ReplyTopic(topic);
      replyTopics.put(topic, replies);
      Loop.daemons("quorumq-replies").newThread(replies::run).start();
    }
    replies.waiting.put(id, reply);
    return replies;
  }

  private void send(String topic, OutgoingRecord request, long deadline) {
    long ttlMs = Math.max(1, (deadline - Time.now()) / Time.MILLISECOND);
    try {
      try {
        producers.send(topic, request.withTtlMs(ttlMs), deadline);
      } catch (FeatureNotEnabledException topicHasNoExpiry) {
        producers.send(topic, request, deadline);
      }
    } catch (DeliveryTimeoutException e) {
      throw Errors.create("TIMEOUT", e.details());
    }
  }

  private static StoredRecord awaitReply(
      CompletableFuture<StoredRecord> future, String replyTopic, long deadline) {
    if (!Time.awaitDone(future, deadline)) {
      throw Errors.inDoubt(
          "TIMEOUT", "the request is stored, but no reply came in " + replyTopic + " in time");
    }
    StoredRecord reply = Time.await(future);
    Optional<String> failure = reply.headerText(REPLY_ERROR);
    if (failure.isPresent()) {
      throw Errors.inDoubt("HANDLER_FAILED", failure.get());
    }
    return reply;
  }

  SendResult reply(StoredRecord request, OutgoingRecord reply) {
    if (!isRequest(request)) {
      throw Errors.rejected(
          "BAD_REQUEST",
          "the record at %s lacks the header %s or %s"
              .formatted(request, REPLY_TO, CORRELATION_ID));
    }
    String topic = request.headerText(REPLY_TO).orElseThrow();
    RecordHeader id = request.header(CORRELATION_ID).orElseThrow();
    long deadline = Time.after(RecordProducer.DELIVERY_TIMEOUT);
    try {
      return producers.send(topic, reply.toBuilder().header(id).build(), deadline);
    } catch (PermissionDeniedException e) {
      throw e.withContext("replying needs the right to produce to " + topic);
    }
  }

  SendResult replyError(StoredRecord request, String description) {
    RecordHeader error = RecordHeader.of(REPLY_ERROR, LeasedRecord.cut(description));
    return reply(request, OutgoingRecord.builder().header(error).build());
  }

  /** Reads one reply topic on a thread of its own, until the client is closed or reading fails. */
  private final class ReplyTopic {
    private final String topic;
    private final Map<String, CompletableFuture<StoredRecord>> waiting = new HashMap<>();
    private final CompletableFuture<Void> reading = new CompletableFuture<>();

    ReplyTopic(String topic) {
      this.topic = topic;
    }

    /** Returns when every reply from now on will be read. */
    void awaitReading(long deadline) {
      if (!Time.awaitDone(reading, deadline)) {
        throw Errors.rejected(
            "TIMEOUT", "the request was not sent, because " + topic + " could not be read in time");
      }
      Time.await(reading);
    }

    void forget(String id) {
      synchronized (Requests.this) {
        waiting.remove(id);
      }
    }

    void run() {
      for (Start start = Start.LATEST; ; start = Start.EARLIEST) {
        RecordReader reader = null;
        try {
          reader = new RecordReader.Builder(cluster, resources, topic).start(start).open();
          reading.complete(null);
          readAll(reader);
        } catch (QuorumqException e) {
          // A new topic of this name may already hold the replies.
          boolean isReplaced = e.is("TOPIC_REPLACED") || e.is("TOPIC_NOT_FOUND");
          if (end(e, reader != null && isReplaced)) {
            return;
          }
        } finally {
          if (reader != null) {
            reader.close();
          }
        }
      }
    }

    /** Returns only by throwing the error that ends the reader. */
    private void readAll(RecordReader reader) {
      while (true) {
        try {
          deliver(reader.next(Time.NEVER).orElseThrow(() -> Errors.closed("the client")));
        } catch (QuorumqException e) {
          boolean isSkipped = e instanceof CorruptException || e.is("RECORD_TOO_LARGE");
          if (!isSkipped && (!e.isTransient() || reader.hasEnded())) {
            throw e;
          }
        }
      }
    }

    private void deliver(StoredRecord reply) {
      String id = reply.headerText(CORRELATION_ID).orElse("");
      synchronized (Requests.this) {
        CompletableFuture<StoredRecord> request = waiting.get(id);
        if (request != null) {
          request.complete(reply);
        }
      }
    }

    /** Fails the waiting requests, or returns false if they are worth another reader. */
    private boolean end(QuorumqException cause, boolean mayReopen) {
      synchronized (Requests.this) {
        if (mayReopen && !waiting.isEmpty()) {
          return false;
        }
        QuorumqException error = cause.withContext("reading replies from " + topic);
        replyTopics.remove(topic);
        reading.completeExceptionally(error.withOutcomeKnown(true));
        waiting
            .values()
            .forEach(reply -> reply.completeExceptionally(error.withOutcomeKnown(false)));
        return true;
      }
    }
  }
}
