package io.quorumq.client;

import io.grpc.MethodDescriptor;
import io.quorumq.v1.BindRequest;
import io.quorumq.v1.Binding;
import io.quorumq.v1.DeclareExchangeRequest;
import io.quorumq.v1.DeclareExchangeResponse;
import io.quorumq.v1.DeclareQueueRequest;
import io.quorumq.v1.DeclareQueueResponse;
import io.quorumq.v1.DeleteExchangeRequest;
import io.quorumq.v1.DeleteQueueRequest;
import io.quorumq.v1.DeleteQueueResponse;
import io.quorumq.v1.ExchangeConfig;
import io.quorumq.v1.ExchangeInfo;
import io.quorumq.v1.ExchangeType;
import io.quorumq.v1.GetExchangeRequest;
import io.quorumq.v1.GetQueueRequest;
import io.quorumq.v1.ListBindingsRequest;
import io.quorumq.v1.ListExchangesRequest;
import io.quorumq.v1.ListQueuesRequest;
import io.quorumq.v1.PublishRequest;
import io.quorumq.v1.PurgeQueueRequest;
import io.quorumq.v1.QueueConfig;
import io.quorumq.v1.QueueInfo;
import io.quorumq.v1.RoutingServiceGrpc;
import io.quorumq.v1.UnbindRequest;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;

/**
 * Manages the exchanges, named queues and bindings of one namespace, and publishes through the
 * exchanges. The calls block, and retry where that is safe. The files {@code routing.proto} and
 * {@code queues.proto} document the messages.
 */
public final class RoutingClient {
  /** Makes the listings cover every namespace. The other calls then fail. */
  public static final String ALL_NAMESPACES = "*";

  private static final int PAGE_SIZE = 1_000;

  /** Modifies the deletion of a queue. */
  public enum DeleteOption {
    /** Requires that the queue has no consumer. */
    IF_UNUSED,
    /** Requires that the queue has no message, not even an unacknowledged one or a dead letter. */
    IF_EMPTY,
    /** Allows deleting a queue that is exclusive to a connection. */
    FORCE
  }

  private final Cluster cluster;
  private final String namespace;
  private final Duration timeout;

  RoutingClient(Cluster cluster, String namespace, Duration timeout) {
    this.cluster = cluster;
    this.namespace = namespace;
    this.timeout = timeout;
  }

  /** Returns a view whose calls take at most this long. The default is 30 seconds. */
  public RoutingClient withTimeout(Duration timeout) {
    return new RoutingClient(cluster, namespace, Arguments.positive("timeout", timeout));
  }

  /** Creates a durable exchange, unless one of this name and type exists. */
  public DeclareExchangeResponse declareExchange(String name, ExchangeType type) {
    return declareExchange(
        name, ExchangeConfig.newBuilder().setType(type).setDurable(true).build());
  }

  /** Creates an exchange, unless one of this name and type exists. That keeps its settings. */
  public DeclareExchangeResponse declareExchange(String name, ExchangeConfig config) {
    var request = DeclareExchangeRequest.newBuilder().setName(name).setNamespace(namespace);
    request.setConfig(config).setKeepExisting(true);
    return call(RoutingServiceGrpc.getDeclareExchangeMethod(), request.build());
  }

  /** Describes an exchange. */
  public ExchangeInfo getExchange(String name) {
    var request = GetExchangeRequest.newBuilder().setName(name).setNamespace(namespace);
    return call(RoutingServiceGrpc.getGetExchangeMethod(), request.build()).getExchange();
  }

  /** Returns the exchanges whose name begins with the prefix, including the predeclared ones. */
  public List<ExchangeInfo> listExchanges(String prefix) {
    var request = ListExchangesRequest.newBuilder().setPrefix(prefix).setPageSize(PAGE_SIZE);
    request.setAllNamespaces(coversAll()).setNamespace(coversAll() ? "" : namespace);
    List<ExchangeInfo> exchanges = new ArrayList<>();
    do {
      var page = call(RoutingServiceGrpc.getListExchangesMethod(), request.build());
      exchanges.addAll(page.getExchangesList());
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
    return exchanges;
  }

  /** Deletes an exchange with its bindings, and returns whether it existed. */
  public boolean deleteExchange(String name) {
    return deleteExchange(name, false);
  }

  /** Deletes an exchange. With {@code ifUnused}, it fails if there are bindings from it. */
  public boolean deleteExchange(String name, boolean ifUnused) {
    var request = DeleteExchangeRequest.newBuilder().setName(name).setNamespace(namespace);
    request.setIfUnused(ifUnused);
    return call(RoutingServiceGrpc.getDeleteExchangeMethod(), request.build()).getExisted();
  }

  /**
   * Creates a durable queue without limits, unless the queue exists. To consume it, pass its topic
   * and subscription to {@link QuorumqClient#consumer}.
   */
  public DeclareQueueResponse declareQueue(String name) {
    return queue(name).declare();
  }

  /** Creates a queue, unless it exists. An existing queue keeps its settings. */
  public DeclareQueueResponse declareQueue(String name, QueueConfig config) {
    return queue(name).config(config).declare();
  }

  /** Declares a queue, and replaces the overriding settings that declarations may omit. */
  public DeclareQueueResponse declareQueue(String name, QueueConfig config, QueueConfig policy) {
    return queue(name).config(config).policy(policy).declare();
  }

  /** Returns a builder for a queue declaration that also has settings for the queue's topic. */
  public QueueBuilder queue(String name) {
    return new QueueBuilder(name);
  }

  /** Describes a queue, with the counts of its messages and consumers. */
  public QueueInfo getQueue(String name) {
    var request = GetQueueRequest.newBuilder().setName(name).setNamespace(namespace);
    return call(RoutingServiceGrpc.getGetQueueMethod(), request.build()).getQueue();
  }

  /** Returns the queues whose name begins with the prefix. Counting their messages takes longer. */
  public List<QueueInfo> listQueues(String prefix, boolean withCounts) {
    List<QueueInfo> queues = new ArrayList<>();
    forEachQueue(prefix, withCounts, queues::add);
    return queues;
  }

  /** Visits each queue of {@link #listQueues}, fetching one page at a time. */
  public void forEachQueue(String prefix, boolean withCounts, Consumer<QueueInfo> action) {
    var request = ListQueuesRequest.newBuilder().setPrefix(prefix).setPageSize(PAGE_SIZE);
    request.setAllNamespaces(coversAll()).setNamespace(coversAll() ? "" : namespace);
    request.setWithCounts(withCounts);
    do {
      var page = call(RoutingServiceGrpc.getListQueuesMethod(), request.build());
      page.getQueuesList().forEach(action);
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
  }

  /** Discards the ready messages of a queue, and returns their number. */
  public long purgeQueue(String name) {
    return purgeQueue(name, false);
  }

  /** Purges a queue. One that is exclusive to a connection needs {@code force}. */
  public long purgeQueue(String name, boolean force) {
    var request = PurgeQueueRequest.newBuilder().setName(name).setNamespace(namespace);
    request.setForce(force);
    return callOnce(RoutingServiceGrpc.getPurgeQueueMethod(), request.build()).getPurgedMessages();
  }

  /**
   * Deletes a queue with its messages and bindings.
   *
   * @throws FailedPreconditionException if a condition does not hold
   */
  public DeleteQueueResponse deleteQueue(String name, DeleteOption... options) {
    List<DeleteOption> given = List.of(options);
    var request = DeleteQueueRequest.newBuilder().setName(name).setNamespace(namespace);
    request.setIfUnused(given.contains(DeleteOption.IF_UNUSED));
    request.setIfEmpty(given.contains(DeleteOption.IF_EMPTY));
    request.setForce(given.contains(DeleteOption.FORCE));
    return callOnce(RoutingServiceGrpc.getDeleteQueueMethod(), request.build());
  }

  /** Binds a queue to an exchange, and returns whether the binding is new. */
  public boolean bind(String exchange, String queue, String routingKey, RecordHeader... arguments) {
    return bind(List.of(binding(exchange, queue, routingKey, arguments))) == 1;
  }

  /** Adds up to 200 bindings to queues or exchanges, all or none, and returns how many are new. */
  public int bind(List<Binding> bindings) {
    var request = BindRequest.newBuilder().setNamespace(namespace).addAllBindings(bindings);
    return call(RoutingServiceGrpc.getBindMethod(), request.build()).getAdded();
  }

  /** Removes the binding of a queue to an exchange, and returns whether it existed. */
  public boolean unbind(
      String exchange, String queue, String routingKey, RecordHeader... arguments) {
    return unbind(List.of(binding(exchange, queue, routingKey, arguments))) == 1;
  }

  /** Removes up to 200 bindings, and returns how many of them existed. */
  public int unbind(List<Binding> bindings) {
    var request = UnbindRequest.newBuilder().setNamespace(namespace).addAllBindings(bindings);
    return call(RoutingServiceGrpc.getUnbindMethod(), request.build()).getRemoved();
  }

  /** Returns all bindings. */
  public List<Binding> listBindings() {
    return listBindings(Binding.getDefaultInstance());
  }

  /** Returns the bindings with the source and the destination of the filter, where it has them. */
  public List<Binding> listBindings(Binding filter) {
    var request = ListBindingsRequest.newBuilder().setSource(filter.getSource());
    request.setAllNamespaces(coversAll()).setNamespace(coversAll() ? "" : namespace);
    request.setPageSize(PAGE_SIZE);
    if (filter.hasQueue()) {
      request.setQueue(filter.getQueue());
    } else if (filter.hasExchange()) {
      request.setExchange(filter.getExchange());
    }
    List<Binding> bindings = new ArrayList<>();
    do {
      var page = call(RoutingServiceGrpc.getListBindingsMethod(), request.build());
      bindings.addAll(page.getBindingsList());
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
    return bindings;
  }

  /**
   * Sends a record through an exchange, with its subject as the routing key, and returns when every
   * queue that it is routed to has answered. The exchange {@code ""} routes to the queue that the
   * subject names. A record with a dedup id is sent again after a lost connection, and each queue
   * stores one copy.
   *
   * @throws QuorumqException the result's error, if it has one
   */
  public Publication publish(String exchange, OutgoingRecord record) {
    Publication result = publish(exchange, List.of(record)).get(0);
    if (result.error().isPresent()) {
      throw result.error().get();
    }
    return result;
  }

  /**
   * Publishes up to 1,000 records in order, and returns a result for each, whose error the caller
   * must check. A call whose outcome is unknown is repeated only if every record has a dedup id.
   */
  public List<Publication> publish(String exchange, List<OutgoingRecord> records) {
    List<OutgoingRecord> encoded = records.stream().map(cluster.values::encode).toList();
    return cluster.telemetry == null
        ? route(exchange, encoded)
        : cluster.telemetry.publish(exchange, encoded, traced -> route(exchange, traced));
  }

  private List<Publication> route(String exchange, List<OutgoingRecord> records) {
    var request = PublishRequest.newBuilder().setNamespace(namespace).setExchange(exchange);
    records.forEach(record -> request.addRecords(record.requireRoutable().toMessage()));
    var method = RoutingServiceGrpc.getPublishMethod();
    var response =
        records.stream().allMatch(OutgoingRecord::hasDedupId)
            ? call(method, request.build())
            : callOnce(method, request.build());
    return response.getResultsList().stream().map(Publication::from).toList();
  }

  private boolean coversAll() {
    return namespace.equals(ALL_NAMESPACES);
  }

  private static Binding binding(
      String exchange, String queue, String routingKey, RecordHeader... arguments) {
    var binding = Binding.newBuilder().setSource(exchange).setQueue(queue);
    List.of(arguments).forEach(argument -> binding.addArguments(argument.outgoing()));
    return binding.setRoutingKey(routingKey).build();
  }

  private <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
    return cluster.request(method, request).timeout(timeout).await();
  }

  private <Q, R> R callOnce(MethodDescriptor<Q, R> method, Q request) {
    return cluster.request(method, request).timeout(timeout).atMostOnce().await();
  }

  /** Collects the declaration of a queue. */
  public final class QueueBuilder {
    private final DeclareQueueRequest.Builder request = DeclareQueueRequest.newBuilder();

    private QueueBuilder(String name) {
      request.setName(name).setNamespace(namespace).setKeepExisting(true);
      request.setConfig(QueueConfig.newBuilder().setDurable(true));
    }

    /** Replaces the settings. The default is a durable queue without limits. */
    public QueueBuilder config(QueueConfig config) {
      request.setConfig(config);
      return this;
    }

    /** Replaces the overriding settings that declarations may omit. */
    public QueueBuilder policy(QueueConfig policy) {
      request.setPolicy(policy);
      return this;
    }

    /** Sets the partitions of the topic. The default is 1, or what an existing topic has. */
    public QueueBuilder partitions(int count) {
      request.setPartitions(Arguments.within("partitions", count, 1, Integer.MAX_VALUE));
      return this;
    }

    /** Sets the replication factor of the topic, if the declaration creates it. */
    public QueueBuilder replicationFactor(int factor) {
      request.setReplicationFactor(
          Arguments.within("replicationFactor", factor, 1, Integer.MAX_VALUE));
      return this;
    }

    /**
     * Creates the queue, unless it exists. An existing queue keeps its settings.
     *
     * @throws AlreadyExistsException if the queue exists with another type
     */
    public DeclareQueueResponse declare() {
      var response = call(RoutingServiceGrpc.getDeclareQueueMethod(), request.build());
      if (!response.getAlreadyExisted()) {
        cluster.topicCreated(response.getQueue().getTopic());
      }
      return response;
    }
  }
}
