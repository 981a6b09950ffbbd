package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import io.grpc.MethodDescriptor;
import io.quorumq.v1.CancelScheduleRequest;
import io.quorumq.v1.CreateScheduleRequest;
import io.quorumq.v1.CreateScheduleResponse;
import io.quorumq.v1.ListSchedulesRequest;
import io.quorumq.v1.ScheduleInfo;
import io.quorumq.v1.ScheduleServiceGrpc;
import io.quorumq.v1.ScheduleTiming;
import java.time.Duration;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;

/**
 * Manages the schedules of one namespace, which publish a record later or repeatedly. The calls
 * block, and retry. The file {@code schedules.proto} documents the messages.
 */
public final class ScheduleClient {
  /** Makes the listings cover every namespace. The other calls then fail. */
  public static final String ALL_NAMESPACES = RoutingClient.ALL_NAMESPACES;

  private static final int PAGE_SIZE = 1_000;

  private final Cluster cluster;
  private final String namespace;
  private final Duration timeout;

  ScheduleClient(Cluster cluster, String namespace, Duration timeout) {
    this.cluster = cluster;
    this.namespace = namespace;
    this.timeout = timeout;
  }

  /** Returns a view whose calls take at most this long. The default is 30 seconds. */
  public ScheduleClient withTimeout(Duration timeout) {
    return new ScheduleClient(cluster, namespace, Arguments.positive("timeout", timeout));
  }

  /**
   * Returns a builder for a schedule that publishes copies of the record to a topic. The record has
   * no partition, dedup id, or absolute time of delivery or expiry.
   */
  public Builder toTopic(String topic, OutgoingRecord record) {
    var request = CreateScheduleRequest.newBuilder().setTopic(requireNonNull(topic, "topic"));
    return new Builder(request, record);
  }

  /** Returns a builder like {@link #toTopic}, but for a named queue. */
  public Builder toQueue(String queue, OutgoingRecord record) {
    var request = CreateScheduleRequest.newBuilder().setQueue(requireNonNull(queue, "queue"));
    return new Builder(request, record);
  }

  /** Returns the unfinished schedules, ordered by namespace and id. */
  public List<ScheduleInfo> list() {
    return list(ListSchedulesRequest.getDefaultInstance());
  }

  /** Returns all unfinished schedules that match the filter. Its paging fields are ignored. */
  public List<ScheduleInfo> list(ListSchedulesRequest filter) {
    var request = filter.toBuilder().setPageSize(PAGE_SIZE).clearPageToken();
    if (filter.getNamespace().isEmpty()) {
      if (namespace.equals(ALL_NAMESPACES)) {
        request.setAllNamespaces(true);
      } else {
        request.setNamespace(namespace);
      }
    }
    List<ScheduleInfo> schedules = new ArrayList<>();
    do {
      var page = call(ScheduleServiceGrpc.getListSchedulesMethod(), request.build());
      schedules.addAll(page.getSchedulesList());
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
    return schedules;
  }

  /**
   * Ends a schedule. Returns false if there was none, as after an attempt whose response was lost.
   * Occurrences that are being stored at this moment may still arrive.
   */
  public boolean cancel(String id) {
    var request = CancelScheduleRequest.newBuilder().setNamespace(namespace).setScheduleId(id);
    return call(ScheduleServiceGrpc.getCancelScheduleMethod(), request.build()).getExisted();
  }

  private <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
    return cluster.request(method, request).timeout(timeout).await();
  }

  /** Collects the settings of a schedule. Durations are rounded up to milliseconds. */
  public final class Builder {
    private final CreateScheduleRequest.Builder request;
    private final ScheduleTiming.Builder timing = ScheduleTiming.newBuilder();
    private String id;
    private boolean hasPeriod;
    private boolean hasRepeat;

    private Builder(CreateScheduleRequest.Builder request, OutgoingRecord record) {
      Arguments.require(
          record.partition == OutgoingRecord.ANY_PARTITION,
          "the record of a schedule has no partition");
      request.setRecord(cluster.values.encode(record).toMessage());
      this.request = request.setNamespace(namespace);
    }

    /** Sets the id, which is unique in the namespace. The default is a random one. */
    public Builder id(String id) {
      this.id = Arguments.text("id", id, 1, 255);
      return this;
    }

    /** Sets the time until the first occurrence. The default is zero. */
    public Builder delay(Duration delay) {
      timing.setDelayMs(Arguments.ceilMillis("delay", delay));
      return this;
    }

    /** Sets the time between occurrences. Without it, there is a single occurrence. */
    public Builder period(Duration period) {
      timing.setPeriodMs(Arguments.ceilMillis("period", period));
      hasPeriod = true;
      return this;
    }

    /** Limits how many occurrences follow the first. By default, a period repeats without end. */
    public Builder repeat(long count) {
      timing.setRepeat(Arguments.within("repeat", count, 0, Arguments.NUMBER_MAX));
      hasRepeat = true;
      return this;
    }

    /** Begins the series of delay, period and repeats at every time in UTC that matches. */
    public Builder cron(String expression) {
      timing.setCron(expression).clearTimeZone();
      return this;
    }

    /** Begins the series at every matching time in UTC or in a region such as Europe/Paris. */
    public Builder cron(String expression, ZoneId zone) {
      // Java calls UTC "Z", which is not an IANA name.
      timing.setCron(expression).setTimeZone(zone.equals(ZoneOffset.UTC) ? "" : zone.getId());
      return this;
    }

    /**
     * Skips occurrences that are more overdue than this, except the latest. The default is 1 day,
     * but a schedule that ends skips none.
     */
    public Builder catchUp(Duration limit) {
      timing.setCatchUpMs(Arguments.ceilMillis("catchUp", limit));
      return this;
    }

    /**
     * Creates the schedule, and returns when it is durable. A call that repeats an id changes
     * nothing.
     *
     * @throws AlreadyExistsException if a schedule with this id has other settings
     */
    public CreateScheduleResponse create() {
      Arguments.require(hasPeriod || timing.getRepeat() == 0, "repeat needs a period");
      request.setTiming(timing.setEndless(hasPeriod && !hasRepeat));
      // The client chooses the id, so that a retry finds the schedule of an earlier attempt.
      request.setScheduleId(id == null ? UUID.randomUUID().toString() : id);
      return call(ScheduleServiceGrpc.getCreateScheduleMethod(), request.build());
    }
  }
}
