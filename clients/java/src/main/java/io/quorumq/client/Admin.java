package io.quorumq.client;

import io.grpc.MethodDescriptor;
import io.quorumq.v1.AbortTransactionRequest;
import io.quorumq.v1.AbortTransactionResponse;
import io.quorumq.v1.AdminServiceGrpc;
import io.quorumq.v1.AlterSubscriptionRequest;
import io.quorumq.v1.AlterTopicRequest;
import io.quorumq.v1.BrowseRecordsRequest;
import io.quorumq.v1.BrowseRecordsResponse;
import io.quorumq.v1.CancelRecordsRequest;
import io.quorumq.v1.CancelRecordsResponse;
import io.quorumq.v1.CreateSubscriptionRequest;
import io.quorumq.v1.CreateTopicRequest;
import io.quorumq.v1.DeleteSubscriptionRequest;
import io.quorumq.v1.DeleteTopicRequest;
import io.quorumq.v1.DescribeSubscriptionRequest;
import io.quorumq.v1.DescribeSubscriptionResponse;
import io.quorumq.v1.DescribeTopicRequest;
import io.quorumq.v1.DescribeTopicResponse;
import io.quorumq.v1.DescribeTransactionRequest;
import io.quorumq.v1.DescribeTransactionResponse;
import io.quorumq.v1.GetOperationRequest;
import io.quorumq.v1.GetOperationResponse;
import io.quorumq.v1.KickSessionRequest;
import io.quorumq.v1.KickSessionResponse;
import io.quorumq.v1.ListLeasesRequest;
import io.quorumq.v1.ListLeasesResponse;
import io.quorumq.v1.ListSessionsRequest;
import io.quorumq.v1.ListSessionsResponse;
import io.quorumq.v1.ListSubscriptionsRequest;
import io.quorumq.v1.ListTopicsRequest;
import io.quorumq.v1.ListTransactionsRequest;
import io.quorumq.v1.ListTransactionsResponse;
import io.quorumq.v1.PurgeRequest;
import io.quorumq.v1.RedriveRequest;
import io.quorumq.v1.RedriveResponse;
import io.quorumq.v1.ReleaseLeasesRequest;
import io.quorumq.v1.ReleaseLeasesResponse;
import io.quorumq.v1.SeekRequest;
import io.quorumq.v1.SubscriptionConfig;
import io.quorumq.v1.SubscriptionInfo;
import io.quorumq.v1.SubscriptionKind;
import io.quorumq.v1.SummarizeDeadLettersRequest;
import io.quorumq.v1.SummarizeDeadLettersResponse;
import io.quorumq.v1.TopicConfig;
import io.quorumq.v1.TopicInfo;
import io.quorumq.v1.TraceRecordRequest;
import io.quorumq.v1.TraceRecordResponse;
import io.quorumq.v1.TransactionServiceGrpc;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;

/**
 * Manages topics and subscriptions, and inspects queues and transactions. The calls block, and
 * retry where that is safe. The file {@code admin.proto} documents the messages.
 */
public final class Admin {
  private static final int PAGE_SIZE = 1_000;
  private static final SubscriptionConfig QUEUE =
      SubscriptionConfig.newBuilder().setKind(SubscriptionKind.SUBSCRIPTION_KIND_QUEUE).build();

  private final Cluster cluster;
  private final Duration timeout;

  Admin(Cluster cluster, Duration timeout) {
    this.cluster = cluster;
    this.timeout = timeout;
  }

  /** Returns a view whose calls take at most this long. The default is 30 seconds. */
  public Admin withTimeout(Duration timeout) {
    return new Admin(cluster, Arguments.positive("timeout", timeout));
  }

  /** Creates a topic with one partition and default settings, unless such a topic exists. */
  public TopicInfo createTopic(String topic) {
    return createTopic(topic, TopicConfig.getDefaultInstance());
  }

  /** Creates a topic, unless it exists with the same settings. */
  public TopicInfo createTopic(String topic, TopicConfig config) {
    return create(CreateTopicRequest.newBuilder().setName(topic).setConfig(config));
  }

  /** Creates a topic with one partition and default settings, unless the topic exists. */
  public TopicInfo declareTopic(String topic) {
    return declareTopic(topic, TopicConfig.getDefaultInstance());
  }

  /** Creates a topic, unless it exists. An existing topic keeps its settings. */
  public TopicInfo declareTopic(String topic, TopicConfig config) {
    var request = CreateTopicRequest.newBuilder().setName(topic).setConfig(config);
    return create(request.setKeepExisting(true));
  }

  private TopicInfo create(CreateTopicRequest.Builder request) {
    TopicInfo created = call(AdminServiceGrpc.getCreateTopicMethod(), request.build()).getTopic();
    cluster.topicCreated(request.getName());
    return created;
  }

  /** Changes the settings that are present in {@code changes}, unless that deletes records. */
  public TopicInfo alterTopic(String topic, TopicConfig changes) {
    return alterTopic(topic, changes, false);
  }

  /** Changes settings. With {@code allowDataLoss}, it does so even if that deletes records. */
  public TopicInfo alterTopic(String topic, TopicConfig changes, boolean allowDataLoss) {
    var request = AlterTopicRequest.newBuilder().setName(topic).setConfig(changes);
    request.setAllowDataLoss(allowDataLoss);
    return call(AdminServiceGrpc.getAlterTopicMethod(), request.build()).getTopic();
  }

  /** Returns the settings, offsets and replicas of a topic. */
  public DescribeTopicResponse describeTopic(String topic) {
    var request = DescribeTopicRequest.newBuilder().setName(topic);
    return call(AdminServiceGrpc.getDescribeTopicMethod(), request.build());
  }

  /** Returns the topics whose name, after the namespace, begins with the prefix. */
  public List<TopicInfo> listTopics(String prefix) {
    List<TopicInfo> topics = new ArrayList<>();
    forEachTopic(prefix, topics::add);
    return topics;
  }

  /** Visits each topic of {@link #listTopics}, fetching one page at a time. */
  public void forEachTopic(String prefix, Consumer<TopicInfo> action) {
    var request = ListTopicsRequest.newBuilder().setNamePrefix(prefix).setPageSize(PAGE_SIZE);
    do {
      var page = call(AdminServiceGrpc.getListTopicsMethod(), request.build());
      page.getTopicsList().forEach(action);
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
  }

  /** Deletes a topic with its records and subscriptions. */
  public void deleteTopic(String topic) {
    var request = DeleteTopicRequest.newBuilder().setName(topic);
    callOnce(AdminServiceGrpc.getDeleteTopicMethod(), request.build());
    cluster.topicDeleted(topic);
  }

  /**
   * Creates a queue subscription with default settings. It begins at the end of the topic, unless
   * the topic would then delete its records as consumed.
   */
  public SubscriptionInfo createQueue(String topic, String subscription) {
    var request = CreateSubscriptionRequest.newBuilder().setTopic(topic).setName(subscription);
    return create(request.setConfig(QUEUE));
  }

  /** Creates a subscription, unless it exists with the same settings. The kind is required. */
  public SubscriptionInfo createSubscription(
      String topic, String subscription, SubscriptionConfig config, Start start) {
    var request = CreateSubscriptionRequest.newBuilder().setTopic(topic).setName(subscription);
    return create(request.setConfig(config).setStart(start.position));
  }

  /** Creates a queue subscription that begins at the earliest record, unless it exists. */
  public SubscriptionInfo declareSubscription(String topic, String subscription) {
    return declareSubscription(topic, subscription, QUEUE, Start.EARLIEST);
  }

  /**
   * Creates a subscription, unless it exists. An existing one keeps its settings and its position.
   *
   * @throws AlreadyExistsException if it exists with another kind
   */
  public SubscriptionInfo declareSubscription(
      String topic, String subscription, SubscriptionConfig config, Start start) {
    var request = CreateSubscriptionRequest.newBuilder().setTopic(topic).setName(subscription);
    return create(request.setConfig(config).setStart(start.position).setKeepExisting(true));
  }

  private SubscriptionInfo create(CreateSubscriptionRequest.Builder request) {
    return call(AdminServiceGrpc.getCreateSubscriptionMethod(), request.build()).getSubscription();
  }

  /** Changes the settings that are present in {@code changes}, unless that deletes records. */
  public SubscriptionInfo alterSubscription(
      String topic, String subscription, SubscriptionConfig changes) {
    return alterSubscription(topic, subscription, changes, false);
  }

  /** Changes settings. With {@code allowDataLoss}, it does so even if that deletes records. */
  public SubscriptionInfo alterSubscription(
      String topic, String subscription, SubscriptionConfig changes, boolean allowDataLoss) {
    var request = AlterSubscriptionRequest.newBuilder().setTopic(topic).setName(subscription);
    request.setConfig(changes).setAllowDataLoss(allowDataLoss);
    return call(AdminServiceGrpc.getAlterSubscriptionMethod(), request.build()).getSubscription();
  }

  /** Returns the settings and the backlog of a subscription. */
  public DescribeSubscriptionResponse describeSubscription(String topic, String subscription) {
    var request = DescribeSubscriptionRequest.newBuilder().setTopic(topic).setName(subscription);
    return call(AdminServiceGrpc.getDescribeSubscriptionMethod(), request.build());
  }

  /** Returns the subscriptions of a topic. */
  public List<SubscriptionInfo> listSubscriptions(String topic) {
    var request = ListSubscriptionsRequest.newBuilder().setTopic(topic).setPageSize(PAGE_SIZE);
    List<SubscriptionInfo> subscriptions = new ArrayList<>();
    do {
      var page = call(AdminServiceGrpc.getListSubscriptionsMethod(), request.build());
      subscriptions.addAll(page.getSubscriptionsList());
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
    return subscriptions;
  }

  /** Deletes a subscription. */
  public void deleteSubscription(String topic, String subscription) {
    var request = DeleteSubscriptionRequest.newBuilder().setTopic(topic).setName(subscription);
    callOnce(AdminServiceGrpc.getDeleteSubscriptionMethod(), request.build());
  }

  /**
   * Moves a subscription in all partitions. Its consumers lose the records that they hold. An
   * offset or a time that would skip records is refused.
   */
  public void seek(String topic, String subscription, Start start) {
    seek(topic, subscription, start, false);
  }

  /** Moves a subscription. With {@code allowDataLoss}, it does so even if that skips records. */
  public void seek(String topic, String subscription, Start start, boolean allowDataLoss) {
    var request = SeekRequest.newBuilder().setTopic(topic).setSubscription(subscription);
    request.setAllowDataLoss(allowDataLoss);
    callOnce(AdminServiceGrpc.getSeekMethod(), request.setStart(start.position).build());
  }

  /** Drops the unsettled records of a subscription and returns their number. */
  public long purge(String topic, String subscription) {
    var request = PurgeRequest.newBuilder().setTopic(topic).setSubscription(subscription);
    return callOnce(AdminServiceGrpc.getPurgeMethod(), request.build()).getPurgedRecords();
  }

  /** Returns a page of the records that a queue has not settled, without delivering them. */
  public BrowseRecordsResponse browseRecords(BrowseRecordsRequest request) {
    return call(AdminServiceGrpc.getBrowseRecordsMethod(), request);
  }

  /** Settles records of a queue, even leased ones, so that they are not delivered. */
  public CancelRecordsResponse cancelRecords(CancelRecordsRequest request) {
    return call(AdminServiceGrpc.getCancelRecordsMethod(), request);
  }

  /** Returns a page of the leases that the consumers of a queue hold. */
  public ListLeasesResponse listLeases(ListLeasesRequest request) {
    return call(AdminServiceGrpc.getListLeasesMethod(), request);
  }

  /** Revokes leases, so that their records can be delivered again. */
  public ReleaseLeasesResponse releaseLeases(ReleaseLeasesRequest request) {
    return call(AdminServiceGrpc.getReleaseLeasesMethod(), request);
  }

  /** Returns a page of the consumers of a subscription. */
  public ListSessionsResponse listSessions(ListSessionsRequest request) {
    return call(AdminServiceGrpc.getListSessionsMethod(), request);
  }

  /** Ends a consumer's session and releases its records. */
  public KickSessionResponse kickSession(KickSessionRequest request) {
    return callOnce(AdminServiceGrpc.getKickSessionMethod(), request);
  }

  /** Counts a page of dead letters by reason and origin. */
  public SummarizeDeadLettersResponse summarizeDeadLetters(SummarizeDeadLettersRequest request) {
    return call(AdminServiceGrpc.getSummarizeDeadLettersMethod(), request);
  }

  /** Begins to return dead letters to their queues, as a long-running operation. */
  public RedriveResponse redrive(RedriveRequest request) {
    return callOnce(AdminServiceGrpc.getRedriveMethod(), request);
  }

  /** Returns the state of a long-running operation, such as a redrive. */
  public GetOperationResponse getOperation(GetOperationRequest request) {
    return call(AdminServiceGrpc.getGetOperationMethod(), request);
  }

  /** Reports where a record is, and what each subscription has done with it. */
  public TraceRecordResponse traceRecord(TraceRecordRequest request) {
    return call(AdminServiceGrpc.getTraceRecordMethod(), request);
  }

  /** Returns a page of the unfinished transactions that the caller may see. */
  public ListTransactionsResponse listTransactions(ListTransactionsRequest request) {
    return call(TransactionServiceGrpc.getListTransactionsMethod(), request);
  }

  /** Returns the state and the partitions of a transaction. */
  public DescribeTransactionResponse describeTransaction(DescribeTransactionRequest request) {
    return call(TransactionServiceGrpc.getDescribeTransactionMethod(), request);
  }

  /** Aborts an open transaction of any client. */
  public AbortTransactionResponse abortTransaction(AbortTransactionRequest request) {
    return call(TransactionServiceGrpc.getAbortTransactionMethod(), request);
  }

  private <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
    return cluster.request(method, request).timeout(timeout).await();
  }

  private <Q, R> R callOnce(MethodDescriptor<Q, R> method, Q request) {
    return cluster.request(method, request).timeout(timeout).atMostOnce().await();
  }
}
