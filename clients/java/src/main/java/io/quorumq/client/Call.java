package io.quorumq.client;

import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.quorumq.v1.GetMetadataResponse;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;

/** One gRPC call to one node. Its methods and its listener run on the loop. */
final class Call<Q, R> extends ClientCall.Listener<R> {
  /**
   * Connecting gets two seconds, counted in ticks so that a busy loop is not blamed on the node.
   */
  private static final int CONNECT_TICKS = 8;

  private static final long TICK = 250 * Time.MILLISECOND;
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> CLUSTER_ID =
      Metadata.Key.of("quorumq-cluster-id", Metadata.ASCII_STRING_MARSHALLER);

  /** Receives the events of a call, never from within one of its methods. */
  interface Listener<R> {
    void onMessage(R message);

    /** Reports the end of the call. The error is null if the node ended it successfully. */
    void onEnd(QuorumqException error);

    default void onReady() {}
  }

  final Node node;
  private final Cluster cluster;
  private final Listener<R> listener;
  private final String authorization;
  private final boolean isStream;
  private final Future<?> connectTimer;
  private ClientCall<Q, R> call;
  private Security.Transport transport;
  private volatile boolean reached;
  private boolean repeatable = true;
  private int connectTicks;
  private boolean accepted;
  private boolean ended;
  private boolean cancelled;

  Call(Node node, MethodDescriptor<Q, R> method, CallOptions options, Listener<R> listener) {
    this.node = node;
    this.listener = listener;
    cluster = node.cluster;
    isStream = method.getType() != MethodDescriptor.MethodType.UNARY;
    authorization = cluster.security.authorization();
    connectTimer = cluster.loop.repeat(TICK, this::checkConnected);
    try {
      call = channel().newCall(method, options.withStreamTracerFactory(new ReachedTracer()));
    } catch (QuorumqException e) {
      fail(e);
      return;
    }
    transport = node.transport();
    node.calls.add(this);
    call.start(this, headers(cluster, authorization));
  }

  /** Makes a call with one response. Exactly one argument of the callback is null. */
  static <Q, R> Call<Q, R> unary(
      Node node,
      MethodDescriptor<Q, R> method,
      Q request,
      long timeout,
      BiConsumer<R, QuorumqException> callback) {
    Listener<R> listener =
        new Listener<>() {
          private R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onEnd(QuorumqException error) {
            if (error == null && response == null) {
              callback.accept(
                  null, Errors.inDoubt("INTERNAL", node.endpoint + " sent no response"));
            } else {
              callback.accept(error == null ? response : null, error);
            }
          }
        };
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(timeout, TimeUnit.NANOSECONDS);
    Call<Q, R> call = new Call<>(node, method, options, listener);
    call.request(1);
    call.send(request);
    call.halfClose();
    return call;
  }

  private ManagedChannel channel() {
    if (cluster.isClosed()) {
      throw Errors.closed("the client");
    }
    String exposure = cluster.security.exposure(node.endpoint);
    if (exposure != null) {
      throw Errors.retriable("TLS_MISMATCH", exposure);
    }
    cluster.security.credentialWait.withhold(node.endpoint, authorization, Time.now());
    try {
      return node.channel();
    } catch (IllegalArgumentException invalidName) {
      throw Errors.retriable(
          "UNREACHABLE", "cannot connect to " + node.endpoint + ": " + invalidName.getMessage());
    }
  }

  static Metadata headers(Cluster cluster, String authorization) {
    Metadata headers = new Metadata();
    if (!authorization.isEmpty()) {
      headers.put(AUTHORIZATION, authorization);
    }
    if (!cluster.id().isEmpty()) {
      headers.put(CLUSTER_ID, cluster.id());
    }
    return headers;
  }

  void request(int messages) {
    if (!ended) {
      call.request(messages);
    }
  }

  void send(Q message) {
    if (!ended) {
      call.sendMessage(message);
    }
  }

  void halfClose() {
    if (!ended) {
      call.halfClose();
    }
  }

  /** Returns whether the call is connected and a message would not queue up in memory. */
  boolean isReady() {
    return !ended && call.isReady();
  }

  /** Keeps the call waiting on a silent node, because no other node could take it over. */
  void markUnrepeatable() {
    repeatable = false;
  }

  void abortIfRepeatable() {
    if (repeatable) {
      abort(node.endpoint + " does not respond");
    }
  }

  /** Ends the call as if its connection had broken. */
  void abort(String cause) {
    if (!ended) {
      hangUp();
      fail(
          reached
              ? Errors.inDoubt("CONNECTION_LOST", cause)
              : Errors.retriable("UNREACHABLE", cause));
    }
  }

  /** Ends the call. The listener hears nothing more, even if the call has just failed. */
  void cancel() {
    cancelled = true;
    hangUp();
  }

  private void hangUp() {
    if (!ended) {
      markEnded();
      call.cancel("cancelled by the client", null);
    }
  }

  private void checkConnected() {
    if (reached) {
      connectTimer.cancel(false);
    } else if (++connectTicks == CONNECT_TICKS) {
      abort("cannot connect to " + node.endpoint + ": it does not respond");
    }
  }

  @Override
  public void onMessage(R message) {
    if (ended) {
      return;
    }
    if (message instanceof GetMetadataResponse metadata && !cluster.pin(metadata.getClusterId())) {
      hangUp();
      fail(
          Errors.retriable(
              "WRONG_CLUSTER",
              "%s belongs to cluster %s, but this client is connected to cluster %s"
                  .formatted(node.endpoint, metadata.getClusterId(), cluster.id())));
      return;
    }
    if (!accepted) {
      accepted = true;
      cluster.security.credentialWait.accepted();
    }
    node.responded();
    listener.onMessage(message);
  }

  @Override
  public void onReady() {
    if (!ended) {
      listener.onReady();
    }
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    if (ended) {
      return;
    }
    markEnded();
    if (status.isOk()) {
      listener.onEnd(null);
    } else if (reached) {
      report(classify(status, trailers));
    } else if (status.getCode() == Status.Code.DEADLINE_EXCEEDED || cluster.isClosed()) {
      report(Errors.retriable("UNREACHABLE", "cannot connect to " + node.endpoint + " in time"));
    } else {
      cluster.loop.workers.execute(() -> {
        QuorumqException cause = TlsDiagnosis.explain(node.endpoint, cluster.security, status);
        cluster.loop.execute(() -> report(cause));
      });
    }
  }

  private QuorumqException classify(Status status, Metadata trailers) {
    QuorumqException error = Errors.reported(status, trailers);
    if (error == null) {
      return Errors.from(node.endpoint, status, isStream);
    }
    if (!(error instanceof UnauthenticatedException)) {
      return error;
    }
    Security security = cluster.security;
    boolean renewed = security.hasChanged(authorization, transport);
    if (node.transport() != security.transport()) {
      node.dropChannel();
    }
    return renewed
        ? error.withRetriable(true)
        : security.credentialWait.rejected(node.endpoint, authorization, error, Time.now());
  }

  private void fail(QuorumqException error) {
    markEnded();
    cluster.loop.execute(() -> report(error));
  }

  private void report(QuorumqException error) {
    if (Retries.blamesNode(error)) {
      node.failed(error);
    } else {
      node.responded();
    }
    if (!cancelled) {
      listener.onEnd(error);
    }
  }

  private void markEnded() {
    ended = true;
    connectTimer.cancel(false);
    node.calls.remove(this);
  }

  /** Notes when the call gets a connection. Until then it certainly has had no effect. */
  private final class ReachedTracer extends ClientStreamTracer.Factory {
    @Override
    public ClientStreamTracer newClientStreamTracer(
        ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override
        public void streamCreated(Attributes attributes, Metadata sent) {
          reached = true;
        }
      };
    }
  }
}
