package io.quorumq.client;

import io.grpc.MethodDescriptor;
import io.quorumq.v1.Error;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.BiConsumer;
import java.util.function.Function;
import java.util.stream.Stream;

/** A unary request, repeated on the nodes of the cluster until it succeeds or its time is up. */
final class Request<Q, R> {
  /** Exceeds the 10 seconds for which a node holds a request that has no leader. */
  private static final long ATTEMPT_TIMEOUT = 12 * Time.SECOND;

  /** While one seed has other TLS settings, the others have this long to come up. */
  private static final long TLS_GRACE = 2 * Time.SECOND;

  private final CompletableFuture<R> result = new CompletableFuture<>();
  private final Cluster cluster;
  private final MethodDescriptor<Q, R> method;
  private final Q request;
  private final Retries retries;
  private final long startedAt = Time.now();
  private long deadline = Time.after(Cluster.TIMEOUT);
  private boolean repeatable = true;
  private Function<R, Stream<Error>> itemErrors = response -> Stream.empty();
  private boolean inDoubt;

  Request(Cluster cluster, MethodDescriptor<Q, R> method, Q request) {
    this.cluster = cluster;
    this.method = method;
    this.request = request;
    retries = new Retries(cluster);
  }

  Request<Q, R> timeout(Duration timeout) {
    deadline = Time.after(timeout);
    return this;
  }

  /** Forbids another attempt after one that may have taken effect. */
  Request<Q, R> atMostOnce() {
    repeatable = false;
    return this;
  }

  /** Treats the first error within a response as the failure of its attempt. */
  Request<Q, R> failOn(Function<R, Stream<Error>> errors) {
    itemErrors = errors;
    return this;
  }

  /** Returns a future that completes on the loop, unless the client is closed. */
  CompletableFuture<R> start() {
    cluster.track(result, () -> fail(Errors.closed("the client")));
    cluster.loop.execute(this::attempt);
    return result;
  }

  R await() {
    try {
      return Time.await(start());
    } finally {
      result.cancel(false); // Stops the retries after an interrupt.
    }
  }

  private void attempt() {
    if (result.isDone()) {
      return;
    }
    Node node = retries.node(cluster::pick);
    boolean doubtBefore = inDoubt;
    inDoubt = true; // This holds if the client is closed during the attempt.
    Future<?> watch = cluster.loop.repeat(Time.SECOND, () -> node.probeIfSilent(Time.SECOND));
    long timeout = Math.min(ATTEMPT_TIMEOUT, deadline - Time.now());
    BiConsumer<R, QuorumqException> callback =
        (response, error) -> {
          watch.cancel(false);
          inDoubt = doubtBefore;
          finished(node, response, error == null ? firstError(response) : error);
        };
    Call<Q, R> call = Call.unary(node, method, request, timeout, callback);
    if (!repeatable) {
      call.markUnrepeatable();
    }
  }

  private QuorumqException firstError(R response) {
    return itemErrors
        .apply(response)
        .filter(error -> error.getReasonValue() != 0)
        .findFirst()
        .map(Errors::from)
        .orElse(null);
  }

  private void finished(Node node, R response, QuorumqException error) {
    if (error == null) {
      result.complete(response);
      return;
    }
    inDoubt |= !error.isOutcomeKnown();
    // Such a node may be cut off from the others.
    if (error.is("NO_LEADER") || error.is("OUTCOME_UNKNOWN")) {
      cluster.rotate();
    }
    long delay = retries.failed(node, error);
    long now = Time.now();
    QuorumqException mismatch = cluster.tlsMismatch(now - startedAt > TLS_GRACE);
    if (delay == Retries.GIVE_UP || (!repeatable && inDoubt && !error.isRetriable())) {
      fail(error);
    } else if (mismatch != null) {
      fail(mismatch);
    } else if (now + delay >= deadline - 20 * Time.MILLISECOND) {
      fail(retries.cause());
    } else {
      cluster.loop.schedule(delay, this::attempt);
    }
  }

  private void fail(QuorumqException error) {
    result.completeExceptionally(inDoubt ? error.withOutcomeKnown(false) : error);
  }
}
