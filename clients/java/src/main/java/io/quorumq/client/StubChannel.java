package io.quorumq.client;

import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/** Sends the calls of generated stubs over the client's connection to a node that responds. */
final class StubChannel extends Channel {
  private final Cluster cluster;

  /** The connection to a node, and the headers that authenticate a call and pin its cluster. */
  private record Connection(Channel channel, Metadata headers) {}

  StubChannel(Cluster cluster) {
    this.cluster = cluster;
  }

  @Override
  public String authority() {
    return "quorumq";
  }

  @Override
  public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    // The channels of the nodes would run the program's listener on the loop.
    return new StubCall<>(
        method,
        options.getExecutor() == null
            ? options.withExecutor(new Callbacks(cluster.loop.workers))
            : options);
  }

  /** Blocks until a node has responded, because the library cannot repeat an arbitrary call. */
  private Connection connect(long deadline) {
    long startedAt = Time.now();
    Connection connection = null;
    while (connection == null) {
      cluster.ping().timeout(Duration.ofNanos(deadline - Time.now())).await();
      CompletableFuture<Connection> found = new CompletableFuture<>();
      cluster.track(found, () -> found.completeExceptionally(Errors.closed("the client")));
      found.completeAsync(() -> connectionIfAnsweredSince(startedAt), cluster.loop);
      connection = Time.await(found);
    }
    return connection;
  }

  private Connection connectionIfAnsweredSince(long time) {
    Node node = cluster.pick();
    return node.hasAnsweredSince(time)
        ? new Connection(node.channel(), Call.headers(cluster, cluster.security.authorization()))
        : null;
  }

  /** Queues the operations of a call behind the search for a node, so that none of them blocks. */
  private final class StubCall<Q, R> extends ClientCall<Q, R> {
    private final MethodDescriptor<Q, R> method;
    private final CallOptions options;
    private final Context context = Context.current();
    private final Callbacks operations = new Callbacks(cluster.loop.workers);

    /** Is null until the call has a node, and for ever if none responds. */
    private ClientCall<Q, R> call;

    StubCall(MethodDescriptor<Q, R> method, CallOptions options) {
      this.method = method;
      this.options = options;
    }

    @Override
    public void start(Listener<R> listener, Metadata headers) {
      operations.execute(context.wrap(() -> begin(listener, headers)));
    }

    private void begin(Listener<R> listener, Metadata headers) {
      Deadline search = Deadline.after(Cluster.TIMEOUT.toNanos(), TimeUnit.NANOSECONDS);
      Deadline given =
          options.getDeadline() == null ? context.getDeadline() : options.getDeadline();
      boolean hasOwnDeadline = given != null && given.isBefore(search);
      long left = (hasOwnDeadline ? given : search).timeRemaining(TimeUnit.NANOSECONDS);
      try {
        Connection connection = connect(Time.now() + left);
        headers.merge(connection.headers());
        synchronized (this) { // The listener may ask whether the call is ready.
          call = connection.channel().newCall(method, options);
          call.start(listener, headers);
        }
      } catch (QuorumqException e) {
        Status status = status(e, hasOwnDeadline).withDescription(e.getMessage()).withCause(e);
        options.getExecutor().execute(() -> listener.onClose(status, new Metadata()));
      }
    }

    private static Status status(QuorumqException error, boolean hasOwnDeadline) {
      if (error instanceof UnauthenticatedException) {
        return Status.UNAUTHENTICATED;
      }
      return hasOwnDeadline && error.is("TIMEOUT") ? Status.DEADLINE_EXCEEDED : Status.UNAVAILABLE;
    }

    private void enqueue(Consumer<ClientCall<Q, R>> operation) {
      operations.execute(() -> {
        if (call != null) {
          operation.accept(call);
        }
      });
    }

    @Override
    public void request(int messages) {
      enqueue(started -> started.request(messages));
    }

    @Override
    public void sendMessage(Q message) {
      enqueue(started -> started.sendMessage(message));
    }

    @Override
    public void halfClose() {
      enqueue(ClientCall::halfClose);
    }

    @Override
    public void cancel(String message, Throwable cause) {
      enqueue(started -> started.cancel(message, cause));
    }

    @Override
    public synchronized boolean isReady() {
      return call != null && call.isReady();
    }

    @Override
    public synchronized Attributes getAttributes() {
      return call == null ? Attributes.EMPTY : call.getAttributes();
    }
  }
}
