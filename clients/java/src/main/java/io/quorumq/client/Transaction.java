package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import io.quorumq.v1.AckRequest;
import io.quorumq.v1.Record;
import io.quorumq.v1.Settlement;
import io.quorumq.v1.TransactRequest;
import io.quorumq.v1.TransactResponse;
import io.quorumq.v1.TransactionEnd;
import io.quorumq.v1.TransactionServiceGrpc;
import io.quorumq.v1.TransactionState;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Supplier;

/**
 * Stores records, acknowledges consumed ones and sets stream positions, all or nothing. It buffers
 * its work, so a short transaction is a single request.
 *
 * <p>Every failure but an invalid argument ends the transaction, and so does an interrupt. The
 * exception is {@link TransactionAbortedException} if nothing takes effect, and {@link
 * OutcomeUnknownException} if a commit may have arrived.
 */
public final class Transaction implements AutoCloseable {
  /** A transaction that has sent nothing by then does so, for the broker to list and time it. */
  private static final long ANNOUNCE_AFTER = Time.SECOND;

  /** Nodes recognize a repeated step for this long. Later, they may have forgotten it. */
  private static final Duration REPEATABLE_FOR = Duration.ofMinutes(5);

  private static final Duration ABORT_TIMEOUT = Duration.ofSeconds(10);
  private static final TransactResponse ABORTED =
      TransactResponse.newBuilder().setState(TransactionState.TRANSACTION_STATE_ABORTED).build();

  private final Cluster cluster;
  private final Resources resources;
  private final TransactionOwners owners;
  private final TransactionOwners.Owner owner;
  private final String namespace;
  private final Duration timeout;
  private final Duration commitTimeout;
  private final TransactionInputs inputs = new TransactionInputs();
  private final CompletableFuture<Void> resolved = new CompletableFuture<>();

  /** Is held for the duration of a request, because steps must not overlap. */
  private final Object lock = new Object();

  /** The operations of the client's telemetry, which end with the transaction. */
  private final List<Instrumentation.Sending> sendings = new ArrayList<>();

  private Future<?> announcement;
  private StepBuffer buffer = new StepBuffer();
  private int steps;
  private volatile String id = "";
  private boolean ended;

  /** Is null while the transaction is open, and after its commit. */
  private QuorumqException failure;

  private Transaction(Builder options, TransactionOwners.Owner owner) {
    this.owner = owner;
    cluster = options.cluster;
    resources = options.resources;
    owners = options.owners;
    namespace = options.namespace;
    timeout = options.timeout;
    commitTimeout = options.commitTimeout;
  }

  /** Returns the id shown in listings and traces, which is empty until a node has answered. */
  public String id() {
    return id;
  }

  /**
   * Adds a copy of a record for a topic. The record cannot have a dedup id. The call blocks only
   * when 900 KB are buffered, until that is stored.
   */
  public void send(String topic, OutgoingRecord record) {
    OutgoingRecord encoded = encode(record);
    requireNonNull(topic, "topic");
    add(() -> {
      OutgoingRecord sent =
          cluster.telemetry == null ? encoded : track(cluster.telemetry.startSend(topic, encoded));
      Record message = sent.toMessage();
      bufferWithRoom(message).addRecord(topic, sent.partition, message);
    });
  }

  /**
   * Adds a record for an exchange, with its subject as the routing key. The exchange {@code ""}
   * routes to the queue that the subject names. Otherwise, it is like {@link #send}.
   */
  public void publish(String exchange, OutgoingRecord record) {
    OutgoingRecord encoded = encode(record).requireRoutable();
    requireNonNull(exchange, "exchange");
    add(() -> {
      OutgoingRecord sent =
          cluster.telemetry == null
              ? encoded
              : track(cluster.telemetry.startPublish(exchange, encoded));
      Record message = sent.toMessage();
      bufferWithRoom(message).addPublish(namespace, exchange, message);
    });
  }

  /**
   * Acknowledges records of queues or streams when the transaction commits. From now on, their own
   * settlements and the result of their handler have no effect. If the transaction aborts, they are
   * delivered again, in a stream together with all later records of their partition.
   *
   * <p>The commit waits until the earlier records of a stream's partition are acknowledged too. It
   * fails if a consumer no longer holds one of the records.
   */
  public void ack(LeasedRecord... records) {
    ack(List.of(records));
  }

  /** Acknowledges these records when the transaction commits. */
  public void ack(Collection<LeasedRecord> records) {
    add(() -> records.forEach(inputs::pledge));
  }

  /**
   * Stores the next offset to read for partitions of a stream subscription when the transaction
   * commits. It suits {@link RecordReader#positions}; consumers use {@link #ack}.
   */
  public void setPositions(String topic, String subscription, Map<Integer, Long> positions) {
    positions.forEach((partition, offset) ->
        Arguments.require(
            partition >= 0 && offset >= 0, "partitions and positions must not be negative"));
    add(() -> inputs.setPositions(topic, subscription, positions));
  }

  /**
   * Stores the buffered records without committing them. Readers of their partitions then wait for
   * the end of the transaction.
   */
  public void flush() {
    add(this::sendBuffer);
  }

  /**
   * Returns when the transaction has taken effect.
   *
   * @throws TransactionAbortedException if nothing of it takes effect
   * @throws OutcomeUnknownException if no node has confirmed it in time. The client goes on asking
   *     in the background, and keeps the records meanwhile. Another call waits for that answer.
   */
  public void commit() {
    synchronized (lock) {
      if (!ended) {
        sendCommit();
        throwFailure();
        return;
      }
    }
    long patience = commitTimeout.toNanos();
    Time.await(resolved.copy().completeOnTimeout(null, patience, TimeUnit.NANOSECONDS));
    synchronized (lock) {
      throwFailure();
    }
  }

  /**
   * Discards the work, and releases the records without counting a failure. It does nothing if the
   * transaction has ended. It cannot fail: a broker that does not hear of it waits for the timeout.
   */
  public void abort() {
    abort(LeasedRecord.RELEASE);
  }

  /**
   * Aborts the transaction unless it has ended. That normally follows an exception, so it counts as
   * a failed attempt of the records that the transaction has acknowledged.
   */
  @Override
  public void close() {
    abort(LeasedRecord.retryAction("the transaction was closed without a commit"));
  }

  private void abort(Settlement action) {
    synchronized (lock) {
      if (!ended) {
        var cause = Errors.rejected("UNSPECIFIED", "the program aborted it");
        discard(TransactionAbortedException.by(cause), action);
      }
    }
  }

  private OutgoingRecord encode(OutgoingRecord record) {
    Arguments.require(!record.hasDedupId(), "a record in a transaction cannot have a dedup id");
    return cluster.values.encode(record);
  }

  private OutgoingRecord track(Instrumentation.Sending sending) {
    sendings.add(sending);
    return sending.record();
  }

  private void throwFailure() {
    if (failure != null) {
      throw failure.copy();
    }
  }

  private StepBuffer bufferWithRoom(Record record) {
    if (!buffer.hasRoom(record)) {
      sendBuffer();
    }
    return buffer;
  }

  private void add(Runnable work) {
    synchronized (lock) {
      if (ended) {
        throwFailure();
        throw Errors.rejected("CLOSED", "the transaction has committed");
      }
      work.run();
      if (buffer.isFull()) {
        sendBuffer();
      }
    }
  }

  private void sendBuffer() {
    StepBuffer full = buffer;
    buffer = new StepBuffer();
    step(full);
  }

  private int batchLimit(String topic) {
    Integer limit = cluster.batchLimits.get(topic);
    if (limit == null) {
      limit =
          cluster.metadata(topic).timeout(commitTimeout).await().getTopics(0).getBatchBytesMax();
      cluster.batchLimits.put(topic, limit);
    }
    return limit;
  }

  private void start() {
    synchronized (lock) {
      Runnable later = () -> cluster.loop.workers.execute(this::announce);
      announcement = cluster.loop.schedule(ANNOUNCE_AFTER, later);
    }
  }

  private void announce() {
    synchronized (lock) {
      if (!ended && steps == 0) {
        try {
          step(new StepBuffer());
        } catch (TransactionAbortedException e) {
          // The program's next call reports it.
        }
      }
    }
  }

  /** Sends work that does not end the transaction. A failure ends it. */
  private void step(StepBuffer work) {
    TransactRequest request = numbered(orAbort(() -> work.finish(this::batchLimit)));
    id = orAbort(() -> call(request, commitTimeout).await()).getTransactionId();
  }

  private <T> T orAbort(Supplier<T> work) {
    try {
      return work.get();
    } catch (QuorumqException e) {
      fail(e);
      throw failure.copy();
    } catch (CancellationException e) {
      abort();
      throw e;
    }
  }

  private TransactRequest numbered(TransactRequest.Builder request) {
    owner.number += steps == 0 ? 1 : 0;
    return owner.sign(request.setStep(steps++).setTimeoutMs(timeout.toMillis()));
  }

  private Request<TransactRequest, TransactResponse> call(TransactRequest request, Duration limit) {
    return cluster.request(TransactionServiceGrpc.getTransactMethod(), request).timeout(limit);
  }

  private void sendCommit() {
    if (Thread.currentThread().isInterrupted()) {
      abort();
      throw Time.interrupted();
    }
    TransactionInputs.Collected all = orAbort(() -> inputs.collect(Time.after(timeout)));
    for (AckRequest ack : all.acks()) {
      add(() -> buffer.addAck(ack));
    }
    if (steps == 0 && buffer.isEmpty() && all.positions().isEmpty()) {
      end(null, false);
      return;
    }
    var last = orAbort(() -> buffer.finish(this::batchLimit)).addAllPositions(all.positions());
    TransactRequest request = numbered(last.setEnd(TransactionEnd.TRANSACTION_END_COMMIT));
    long giveUpAt = Time.after(REPEATABLE_FOR);
    try {
      committed(call(request, commitTimeout).await());
    } catch (QuorumqException e) {
      if (e.isOutcomeKnown() || e instanceof TransactionAbortedException) {
        fail(e);
      } else if (e.isTransient() || !inquire(e, abortTimeout())) {
        resolveLater(e, giveUpAt);
      }
    } catch (CancellationException e) {
      resolveLater(Errors.inDoubt("TIMEOUT", "the thread was interrupted"), giveUpAt);
    }
  }

  private void committed(TransactResponse response) {
    id = response.getTransactionId();
    inputs.committed();
    end(null, response.getState() != TransactionState.TRANSACTION_STATE_COMMITTED);
  }

  /**
   * Asks for an abort, whose answer tells whether a commit came first. Returns false if the outcome
   * is still unknown.
   */
  private boolean inquire(QuorumqException doubt, Duration limit) {
    TransactResponse response = sendAbort(limit);
    if (response == null) {
      return false;
    }
    synchronized (lock) {
      switch (response.getState()) {
        case TRANSACTION_STATE_COMMITTED, TRANSACTION_STATE_COMMITTING -> committed(response);
        default -> fail(TransactionAbortedException.by(doubt));
      }
    }
    return true;
  }

  private void resolveLater(QuorumqException doubt, long giveUpAt) {
    String message = "the transaction may have committed: " + doubt.getMessage();
    ended = true;
    failure = Errors.inDoubt("OUTCOME_UNKNOWN", message);
    Loop.daemons("quorumq-commit").newThread(() -> resolve(doubt, giveUpAt)).start();
  }

  /** Finds the outcome, so that the consumers learn what has become of their records. */
  private void resolve(QuorumqException doubt, long giveUpAt) {
    while (!cluster.isClosed() && Time.now() < giveUpAt) {
      if (inquire(doubt, Duration.ofNanos(giveUpAt - Time.now()))) {
        return;
      }
      LockSupport.parkNanos(Time.SECOND);
    }
    synchronized (lock) {
      inputs.abandon(failure);
      end(failure, true);
    }
  }

  /** Ends a transaction that can no longer commit. */
  private void fail(QuorumqException cause) {
    var error = TransactionAbortedException.by(cause);
    boolean staleLimit = error.abortReason().equals("BATCH_TOO_LARGE");
    if (staleLimit) {
      cluster.batchLimits.clear();
    }
    boolean blameless =
        error.isRetriable() && !staleLimit && !error.abortReason().equals("TRANSACTION_TIMED_OUT");
    Settlement action =
        blameless ? LeasedRecord.RELEASE : LeasedRecord.retryAction(error.getMessage());
    if (cause instanceof TransactionAbortedException) { // The broker knows already.
      inputs.aborted(action);
      end(error, error.abortReason().equals("NO_LEADER"));
    } else {
      discard(error, action);
    }
  }

  /** Tells the broker of the abort, so that the partitions need not wait for the timeout. */
  private void discard(QuorumqException error, Settlement action) {
    TransactResponse response = steps == 0 ? null : sendAbort(abortTimeout());
    boolean gone =
        response != null && response.getState() == TransactionState.TRANSACTION_STATE_ABORTED;
    inputs.aborted(action);
    end(error, steps > 0 && !gone);
  }

  private Duration abortTimeout() {
    return commitTimeout.compareTo(ABORT_TIMEOUT) < 0 ? commitTimeout : ABORT_TIMEOUT;
  }

  /** Returns null if no node has told the outcome. An interrupt does not cut it short. */
  private TransactResponse sendAbort(Duration limit) {
    var request = TransactRequest.newBuilder().setEnd(TransactionEnd.TRANSACTION_END_ABORT);
    var answer =
        call(owner.sign(request), limit)
            .start()
            .exceptionally(error -> error instanceof TransactionAbortedException ? ABORTED : null);
    Time.awaitQuietly(answer, Time.after(limit));
    return answer.getNow(null);
  }

  private void end(QuorumqException error, boolean lingers) {
    ended = true;
    failure = error;
    buffer = new StepBuffer();
    announcement.cancel(false);
    resources.transactions.remove(this);
    owners.release(owner, error, lingers);
    sendings.forEach(sending -> sending.endWithTransaction(id, error));
    sendings.clear();
    resolved.complete(null);
  }

  /** Collects the settings of transactions. One builder can begin any number of them. */
  public static final class Builder {
    private final Cluster cluster;
    private final Resources resources;
    private final TransactionOwners owners;
    private String transactionalId;
    private String namespace = "default";
    private Duration timeout = Duration.ofMinutes(1);
    private Duration commitTimeout = Duration.ofMinutes(2);

    Builder(Cluster cluster, Resources resources, TransactionOwners owners) {
      this.cluster = cluster;
      this.resources = resources;
      this.owners = owners;
    }

    /**
     * Names the producer. The first transaction with an id fences every other client that has used
     * it. The transactions of an id run one at a time, whereas unnamed ones can run concurrently.
     */
    public Builder transactionalId(String id) {
      transactionalId = Arguments.text("transactionalId", id, 1, 255);
      return this;
    }

    /** Sets the namespace of the transactional id and of the exchanges. */
    public Builder namespace(String namespace) {
      this.namespace = namespace.isEmpty() ? "default" : namespace;
      return this;
    }

    /** Sets the transaction's timeout, from 1 second to 1 hour. The default is 1 minute. */
    public Builder timeout(Duration timeout) {
      this.timeout =
          Arguments.within("timeout", timeout, Duration.ofSeconds(1), Duration.ofHours(1));
      return this;
    }

    /** Sets how long each request is retried, up to 5 minutes. The default is 2 minutes. */
    public Builder commitTimeout(Duration timeout) {
      commitTimeout =
          Arguments.within("commitTimeout", timeout, Duration.ofMillis(1), REPEATABLE_FOR);
      return this;
    }

    /** Starts a transaction. With an id, it first waits for this client's previous one. */
    public Transaction begin() {
      Transaction transaction =
          new Transaction(
              this,
              transactionalId == null
                  ? owners.session()
                  : owners.producer(namespace, transactionalId, commitTimeout));
      transaction.start();
      return resources.add(resources.transactions, transaction, transaction::abort);
    }
  }
}
