package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import io.grpc.Channel;
import java.lang.reflect.Type;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import tools.jackson.core.type.TypeReference;

/** A connection to a cluster. A program normally has one, which all its threads share. */
public final class QuorumqClient implements AutoCloseable {
  private static final Duration REQUEST_TIMEOUT = Duration.ofSeconds(30);

  final Resources resources = new Resources();

  private final Cluster cluster;
  private final TransactionOwners owners;
  private final SharedProducers producers;
  private final Requests requests;
  private final StatusMonitor monitor;
  private final AtomicBoolean closed = new AtomicBoolean();

  private QuorumqClient(Cluster cluster) {
    this.cluster = cluster;
    owners = new TransactionOwners(cluster);
    producers = new SharedProducers(cluster, resources);
    requests = new Requests(cluster, resources, producers);
    monitor = new StatusMonitor(cluster, resources.consumerHealths);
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

  /** Works like {@link #send(String, Object, Duration)} with a timeout of 120 seconds. */
  public SendResult send(String topic, Object value) {
    return send(topic, value, RecordProducer.DELIVERY_TIMEOUT);
  }

  /**
   * Sends one record, and returns when it is stored. Concurrent calls share batches, but a single
   * thread is much faster with a {@link #producer}.
   *
   * @param value a {@linkplain OutgoingRecord.Builder#value(Object) value}, or an {@link
   *     OutgoingRecord} with a key, headers or other options
   * @param timeout limits the call, but cannot extend the 120 seconds of a default producer
   * @throws DeliveryTimeoutException after the timeout. Unless its outcome is known, the record may
   *     have been stored, or may still be.
   */
  public SendResult send(String topic, Object value, Duration timeout) {
    long deadline = Time.after(Arguments.positive("timeout", timeout));
    return producers.send(requireNonNull(topic, "topic"), OutgoingRecord.from(value), deadline);
  }

  /** Works like {@link #request(String, String, Object, Class, Duration)} with 30 seconds. */
  public <T> T request(String topic, String replyTopic, Object value, Class<T> replyType) {
    return request(topic, replyTopic, value, replyType, REQUEST_TIMEOUT);
  }

  /**
   * Sends a value or an {@link OutgoingRecord} as a request, and returns the value of its reply.
   *
   * @param replyTopic an existing topic other than {@code topic}. Clients can share it, but each
   *     then reads all its replies.
   * @param timeout the time for the whole call. The request expires with it.
   * @throws HandlerFailedException if the responder has reported an error
   * @throws InvalidBodyException if the reply does not fit the type
   * @throws OutcomeUnknownException with the reason {@code TIMEOUT} if no reply arrives in time.
   *     Its outcome is known only if the request was not stored.
   */
  public <T> T request(
      String topic, String replyTopic, Object value, Class<T> replyType, Duration timeout) {
    return ask(topic, replyTopic, value, requireNonNull(replyType, "replyType"), timeout);
  }

  /** Sends a request whose reply has a generic type, and waits up to 30 seconds. */
  public <T> T request(String topic, String replyTopic, Object value, TypeReference<T> replyType) {
    return request(topic, replyTopic, value, replyType, REQUEST_TIMEOUT);
  }

  /** Sends a request whose reply has a generic type. */
  public <T> T request(
      String topic, String replyTopic, Object value, TypeReference<T> replyType, Duration timeout) {
    return ask(topic, replyTopic, value, replyType.getType(), timeout);
  }

  private <T> T ask(String topic, String replyTopic, Object value, Type type, Duration timeout) {
    requireNonNull(topic, "topic");
    StoredRecord reply = requests.request(topic, replyTopic, OutgoingRecord.from(value), timeout);
    try {
      return reply.decode(type);
    } catch (InvalidBodyException e) {
      throw e.withOutcomeKnown(false); // The responder has done its work.
    }
  }

  /**
   * Answers a request with a value or an {@link OutgoingRecord}, and returns when that is stored.
   * Acknowledge the request afterwards. {@link Runner.Subscription#reply} does both.
   *
   * @throws InvalidRequestException if the record is not a request
   */
  public SendResult reply(StoredRecord request, Object value) {
    return requests.reply(request, OutgoingRecord.from(value));
  }

  /** Answers a request with an error, whose class and message the requester gets. */
  public SendResult replyError(StoredRecord request, Throwable error) {
    return requests.replyError(request, Errors.describe(error));
  }

  /** Returns a value or a record with its body converted by this client's codec. */
  OutgoingRecord encode(Object value) {
    return cluster.values.encode(OutgoingRecord.from(value));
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
   * Returns whether the client and its consumers can work. The first call waits up to 5 seconds for
   * a check of the cluster. The client then checks every 2 seconds, and later calls return at once.
   */
  public ClientStatus status() {
    return monitor.status();
  }

  /**
   * Calls the listener with the present status and after each change, in order and on a thread of
   * the library. The last status has the error {@code CLOSED}.
   */
  public StatusWatch watchStatus(Consumer<ClientStatus> listener) {
    return monitor.watch(requireNonNull(listener, "listener"));
  }

  /**
   * Returns a channel for the generated stubs, with the client's TLS settings and credentials. It
   * sends each call once, after a round trip that finds a working node. It is closed with the
   * client.
   */
  public Channel channel() {
    return new StubChannel(cluster);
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
      monitor.close();
      try {
        resources.close();
      } finally {
        producers.close();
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
    private Map<String, String> environment = System.getenv();
    private List<String> servers;
    private Duration connectTimeout = Duration.ofSeconds(10);
    private Values values = Values.JSON;
    private Instrumentation telemetry;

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

    /** Sets the codec for values other than bytes and text. The default is {@link JsonCodec}. */
    public Builder codec(ValueCodec codec) {
      values = new Values(requireNonNull(codec, "codec"));
      return this;
    }

    /** Observes sends and handlers, as with {@link OtelTelemetry}. By default, nothing does. */
    public Builder telemetry(Telemetry telemetry) {
      this.telemetry = new Instrumentation(requireNonNull(telemetry, "telemetry"));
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
      String variable = environment.getOrDefault("QUORUMQ_SERVERS", "");
      List<String> seeds =
          servers != null ? servers : parse(variable.isBlank() ? DEFAULT_SERVERS : variable);
      Security resolved = new Security(security, environment);
      for (String seed : seeds) {
        String exposure = resolved.exposure(seed);
        Arguments.require(exposure == null, exposure);
      }
      Cluster cluster = new Cluster(seeds, resolved, values, telemetry);
      try {
        cluster.connect(connectTimeout);
      } catch (RuntimeException e) {
        cluster.close();
        throw e;
      }
      return new QuorumqClient(cluster);
    }

    /** Replaces the environment variables that supply the defaults. */
    Builder environment(Map<String, String> variables) {
      environment = variables;
      return this;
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
