package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** A connection to a cluster. A program normally has one, which all its threads share. */
public final class QuorumqClient implements AutoCloseable {
  private final Cluster cluster;
  private final Resources resources = new Resources();
  private final TransactionOwners owners;
  private final AtomicBoolean closed = new AtomicBoolean();

  private QuorumqClient(Cluster cluster) {
    this.cluster = cluster;
    owners = new TransactionOwners(cluster);
  }

  /** Connects with the settings of the {@code QUORUMQ_*} environment variables. */
  public static QuorumqClient connect() {
    return builder().connect();
  }

  /** Returns a builder for a client with other settings. */
  public static Builder builder() {
    return new Builder();
  }

  /** Returns the calls that manage topics and subscriptions. */
  public Admin admin() {
    return new Admin(cluster, Cluster.TIMEOUT);
  }

  /** Returns the calls for the exchanges, named queues and bindings of the default namespace. */
  public RoutingClient routing() {
    return routing("default");
  }

  /** Returns the calls for the exchanges, named queues and bindings of a namespace. */
  public RoutingClient routing(String namespace) {
    return new RoutingClient(cluster, requireNonNull(namespace, "namespace"), Cluster.TIMEOUT);
  }

  /** Returns the calls for schedules, in the namespace of a full topic name or else the default. */
  public ScheduleClient schedules() {
    return schedules("");
  }

  /** Returns the calls for the schedules of a namespace. */
  public ScheduleClient schedules(String namespace) {
    return new ScheduleClient(cluster, requireNonNull(namespace, "namespace"), Cluster.TIMEOUT);
  }

  /** Returns a builder for a producer that sends to this topic. */
  public RecordProducer.Builder producer(String topic) {
    return new RecordProducer.Builder(cluster, resources, requireNonNull(topic, "topic"));
  }

  /** Returns a builder for a reader of this topic. */
  public RecordReader.Builder reader(String topic) {
    return new RecordReader.Builder(cluster, resources, requireNonNull(topic, "topic"));
  }

  /** Returns a builder for a consumer of this queue or stream subscription. */
  public RecordConsumer.Builder consumer(String topic, String subscription) {
    return new RecordConsumer.Builder(cluster, resources, topic, subscription);
  }

  /** Returns a builder for transactions. */
  public Transaction.Builder transaction() {
    return new Transaction.Builder(cluster, resources, owners);
  }

  /**
   * Closes the client's consumers, readers and producers, aborts its open transactions, and then
   * closes its connections.
   *
   * @throws QuorumqException if a record has failed since its producer's last flush
   */
  @Override
  public void close() {
    if (closed.compareAndSet(false, true)) {
      try {
        resources.close();
      } finally {
        cluster.close();
      }
    } else {
      // A shutdown hook that returned early would let the JVM halt in the middle of the flush.
      Time.awaitQuietly(cluster.loop.events().terminationFuture(), Time.after(Cluster.TIMEOUT));
    }
  }

  /** Collects the settings of a client. They take precedence over environment variables. */
  public static final class Builder {
    private static final String DEFAULT_SERVERS = "127.0.0.1:9400,127.0.0.1:9401,127.0.0.1:9402";
    private static final Pattern ENDPOINT =
        Pattern.compile("(\\[[0-9a-fA-F:.]+]|[\\w.-]+):\\d{1,5}");

    private final Map<SecurityOption, String> security = new HashMap<>();
    private List<String> servers;
    private Duration connectTimeout = Duration.ofSeconds(10);

    private Builder() {}

    /**
     * Sets the {@code host:port} addresses to try first. Each argument may be a comma-separated
     * list. The default is {@code QUORUMQ_SERVERS}, and then the addresses of {@code quorumq dev}.
     */
    public Builder servers(String... addresses) {
      servers = parse(String.join(",", addresses));
      return this;
    }

    /** Sets how long {@link #connect} waits for a node. The default is 10 seconds. */
    public Builder connectTimeout(Duration timeout) {
      connectTimeout = Arguments.positive("connectTimeout", timeout);
      return this;
    }

    /** Uses TLS with the system's CAs if true, and allows credentials in plaintext if false. */
    public Builder tls(boolean enabled) {
      return set(SecurityOption.TLS, enabled);
    }

    /** Uses TLS and trusts the CAs in this PEM file. */
    public Builder caFile(Path file) {
      return set(SecurityOption.CA_FILE, file);
    }

    /** Uses TLS and expects this name in every node's certificate instead of its host. */
    public Builder serverName(String name) {
      return set(SecurityOption.SERVER_NAME, name);
    }

    /** Uses TLS and presents the client certificate in this PEM file. */
    public Builder certFile(Path file) {
      return set(SecurityOption.CERT_FILE, file);
    }

    /** Sets the PEM file with the client certificate's unencrypted PKCS #8 key. */
    public Builder keyFile(Path file) {
      return set(SecurityOption.KEY_FILE, file);
    }

    /** Authenticates with an API token, the root token or a JWT. */
    public Builder token(String token) {
      return set(SecurityOption.TOKEN, token);
    }

    /** Authenticates with the token in this file, which may be replaced at any time. */
    public Builder tokenFile(Path file) {
      return set(SecurityOption.TOKEN_FILE, file);
    }

    /** Authenticates as this user, who needs a password. */
    public Builder user(String name) {
      return set(SecurityOption.USER, name);
    }

    /** Sets the user's password. */
    public Builder password(String password) {
      return set(SecurityOption.PASSWORD, password);
    }

    /** Reads the user's password from this file, which may be replaced at any time. */
    public Builder passwordFile(Path file) {
      return set(SecurityOption.PASSWORD_FILE, file);
    }

    /**
     * Returns a client as soon as one node has answered.
     *
     * @throws IllegalArgumentException if options contradict each other or a file is unusable
     * @throws UnavailableException if no node can be reached
     * @throws UnauthenticatedException if the cluster rejects the credentials
     */
    public QuorumqClient connect() {
      String variable = System.getenv().getOrDefault("QUORUMQ_SERVERS", "");
      List<String> seeds =
          servers != null ? servers : parse(variable.isBlank() ? DEFAULT_SERVERS : variable);
      Security resolved = new Security(security, System.getenv());
      for (String seed : seeds) {
        String exposure = resolved.exposure(seed);
        Arguments.require(exposure == null, exposure);
      }
      Cluster cluster = new Cluster(seeds, resolved);
      try {
        cluster.connect(connectTimeout);
      } catch (RuntimeException e) {
        cluster.close();
        throw e;
      }
      return new QuorumqClient(cluster);
    }

    private Builder set(SecurityOption option, Object value) {
      security.put(option, value.toString());
      return this;
    }

    private static List<String> parse(String addresses) {
      List<String> endpoints =
          Stream.of(addresses.split(","))
              .map(String::strip)
              .filter(text -> !text.isEmpty())
              .toList();
      Arguments.require(!endpoints.isEmpty(), "servers needs at least one host:port");
      for (String endpoint : endpoints) {
        Arguments.require(
            ENDPOINT.matcher(endpoint).matches(),
            "'" + endpoint + "' is not host:port, as in 127.0.0.1:9400 or [::1]:9400");
        Arguments.within("a port", Security.port(endpoint), 1, 65_535);
      }
      return endpoints;
    }
  }
}
