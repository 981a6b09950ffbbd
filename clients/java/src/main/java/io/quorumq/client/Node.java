package io.quorumq.client;

import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.quorumq.v1.AdminServiceGrpc;
import io.quorumq.v1.GetMetadataRequest;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** One address of the cluster, with its channel and its health. Only the loop uses it. */
final class Node {
  private static final Logger LOG = LoggerFactory.getLogger(Node.class);
  private static final long HANDSHAKE_TIMEOUT = 5 * Time.SECOND;
  private static final long PROBE_TIMEOUT = 2 * Time.SECOND;
  private static final long PROBE_TIMEOUT_MAX = 16 * Time.SECOND;
  private static final long SLOW_NETWORK_REMEMBERED = 60 * Time.SECOND;

  final Cluster cluster;
  final String endpoint;
  final Set<Call<?, ?>> calls = new HashSet<>();

  private ManagedChannel channel;
  private Security.Transport transport;
  private long connectingSince;
  private QuorumqException failure;
  private int failures;
  private long retryAt;
  private long avoidUntil;
  private long heardAt;
  private boolean probing;
  private long probeTimeout = PROBE_TIMEOUT;
  private long silentAt;

  Node(Cluster cluster, String endpoint) {
    this.cluster = cluster;
    this.endpoint = endpoint;
  }

  /**
   * Returns a channel that is connected or connecting. Every connection gets a new channel, which
   * resolves the name again, uses the current certificates and has no backoff of its own.
   */
  ManagedChannel channel() {
    if (channel != null && !isChannelUsable()) {
      dropChannel();
    }
    if (channel == null) {
      transport = cluster.security.transport();
      channel = newChannel();
      channel.getState(true);
      connectingSince = Time.now();
    }
    return channel;
  }

  Security.Transport transport() {
    return transport;
  }

  private boolean isChannelUsable() {
    return switch (channel.getState(false)) {
      case READY -> true;
      case CONNECTING -> Time.now() - connectingSince < HANDSHAKE_TIMEOUT;
      default -> false;
    };
  }

  private ManagedChannel newChannel() {
    String target = "dns:///" + endpoint.replace("[", "%5B").replace("]", "%5D");
    NettyChannelBuilder builder =
        NettyChannelBuilder.forTarget(target, transport.credentials())
            .eventLoopGroup(cluster.loop.events())
            .channelType(NioSocketChannel.class)
            .executor(cluster.loop)
            .offloadExecutor(cluster.loop.workers)
            .disableRetry()
            .disableServiceConfigLookUp()
            .keepAliveTime(20, TimeUnit.SECONDS)
            .keepAliveTimeout(10, TimeUnit.SECONDS)
            .keepAliveWithoutCalls(true)
            .flowControlWindow(4 << 20)
            .maxInboundMessageSize(65 << 20)
            .maxInboundMetadataSize(32 << 10);
    if (Security.isLoopback(endpoint)) {
      builder.proxyDetector(address -> null);
    }
    String serverName = cluster.security.option(SecurityOption.SERVER_NAME);
    return (serverName == null ? builder : builder.overrideAuthority(serverName)).build();
  }

  /** Makes the next call use a new connection. Calls on the old one continue. */
  void dropChannel() {
    if (channel != null) {
      channel.shutdown();
      channel = null;
    }
  }

  /** Ends all calls and closes the connection. */
  void disconnect(String cause) {
    if (channel != null) {
      channel.shutdownNow();
      channel = null;
    }
    List.copyOf(calls).forEach(call -> call.abort(cause));
  }

  boolean isHealthy() {
    return failure == null && Time.now() >= avoidUntil;
  }

  /** Returns whether the node is connected and has answered after this time. */
  boolean hasAnsweredSince(long time) {
    return failure == null
        && channel != null
        && channel.getState(false) == ConnectivityState.READY
        && heardAt >= time;
  }

  /** Returns why the last call failed to get an answer, or null. */
  QuorumqException failure() {
    return failure;
  }

  /** Returns the time from which the node is worth trying. */
  long availableAt() {
    return Math.max(retryAt, avoidUntil);
  }

  void responded() {
    heardAt = Time.now();
    failure = null;
    failures = 0;
    retryAt = 0;
  }

  void failed(QuorumqException error) {
    if (error.is("WRONG_CLUSTER") && (failure == null || !failure.is("WRONG_CLUSTER"))) {
      LOG.warn(
          "{} belongs to another cluster. If the cluster was replaced on purpose, create a new client. {}",
          endpoint,
          error.getMessage());
    }
    failure = error;
    retryAt = Time.now() + Retries.backoff(++failures);
  }

  /** Prefers other nodes for a while, because this one is shutting down or may be isolated. */
  void avoid() {
    avoidUntil = Time.now() + 5 * Time.SECOND;
  }

  /** Checks in the background whether a failed node has recovered. */
  void probeIfFailed() {
    if (failure != null && Time.now() >= retryAt) {
      probe();
    }
  }

  /**
   * Checks a node from which an answer is overdue. A node may hold a request for a leader, but it
   * answers GetMetadata at once unless it is paused or gone.
   */
  void probeIfSilent(long silence) {
    if (Time.now() - heardAt >= silence) {
      probe();
    }
  }

  private void probe() {
    if (probing) {
      return;
    }
    probing = true;
    long startedAt = Time.now();
    if (startedAt - silentAt > SLOW_NETWORK_REMEMBERED) {
      probeTimeout = PROBE_TIMEOUT;
    }
    Call.unary(
        this,
        AdminServiceGrpc.getGetMetadataMethod(),
        GetMetadataRequest.getDefaultInstance(),
        probeTimeout,
        (response, error) -> {
          probing = false;
          if (error != null && error.is("TIMEOUT") && heardAt < startedAt) {
            leaveSilent();
          }
        });
  }

  private void leaveSilent() {
    // On a slow network the probe queues behind batches, so each false alarm doubles its time.
    probeTimeout = Math.min(2 * probeTimeout, PROBE_TIMEOUT_MAX);
    silentAt = Time.now();
    dropChannel();
    List.copyOf(calls).forEach(Call::abortIfRepeatable);
  }
}
