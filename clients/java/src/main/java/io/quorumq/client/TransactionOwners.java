package io.quorumq.client;

import io.quorumq.v1.OpenTransactionalProducerRequest;
import io.quorumq.v1.TransactRequest;
import io.quorumq.v1.TransactionServiceGrpc;
import io.quorumq.v1.TransactionalProducer;
import java.time.Duration;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * The sessions and named producers under which a client runs transactions. Sessions are reused,
 * because the cluster remembers each for a while.
 */
final class TransactionOwners {
  /** Runs one transaction at a time, which alone uses its fields. */
  static final class Owner {
    /** The number of its latest transaction. */
    long number;

    /** Is null for a named producer. */
    private final String session;

    private final Semaphore turn = new Semaphore(1, true);
    private TransactionalProducer producer;
    private QuorumqException fenced;

    private Owner(String session) {
      this.session = session;
    }

    TransactRequest sign(TransactRequest.Builder request) {
      request.setNumber(number);
      return (session == null ? request.setProducer(producer) : request.setSession(session))
          .build();
    }
  }

  private final Cluster cluster;
  private final Deque<Owner> idle = new ConcurrentLinkedDeque<>();
  private final Map<List<String>, Owner> named = new ConcurrentHashMap<>();

  TransactionOwners(Cluster cluster) {
    this.cluster = cluster;
  }

  Owner session() {
    Owner owner = idle.poll();
    return owner == null ? new Owner(UUID.randomUUID().toString()) : owner;
  }

  /** Waits for the producer's previous transaction, and opens the producer on first use. */
  Owner producer(String namespace, String id, Duration timeout) {
    Owner owner = named.computeIfAbsent(List.of(namespace, id), key -> new Owner(null));
    try {
      if (!owner.turn.tryAcquire(timeout.toNanos(), TimeUnit.NANOSECONDS)) {
        throw Errors.rejected("TIMEOUT", "the previous transaction of '" + id + "' has not ended");
      }
    } catch (InterruptedException e) {
      throw Time.interrupted();
    }
    try {
      if (owner.fenced != null) {
        throw owner.fenced.copy();
      }
      if (owner.producer == null) {
        var request = OpenTransactionalProducerRequest.newBuilder().setTransactionalId(id);
        var method = TransactionServiceGrpc.getOpenTransactionalProducerMethod();
        var opening = cluster.request(method, request.setNamespace(namespace).build());
        owner.producer = opening.timeout(timeout).await().getProducer();
        owner.number = 0;
      }
      return owner;
    } catch (RuntimeException e) {
      owner.turn.release();
      throw e;
    }
  }

  /**
   * Makes the owner available after its transaction has ended with this failure, or null. A session
   * whose transaction lingers in the cluster is dropped, because its next one would have to wait.
   */
  void release(Owner owner, QuorumqException failure, boolean lingers) {
    if (owner.session != null) {
      if (!lingers) {
        idle.push(owner);
      }
      return;
    }
    String cause = failure instanceof TransactionAbortedException e ? e.abortReason() : "";
    if (cause.equals("PRODUCER_FENCED")) {
      owner.fenced = failure; // Opening the name again would fence the successor in turn.
    } else if (cause.equals("PRODUCER_EXPIRED") || cause.equals("TRANSACTION_NOT_FOUND")) {
      owner.producer = null;
    }
    owner.turn.release();
  }
}
