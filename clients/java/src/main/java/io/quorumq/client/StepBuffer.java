package io.quorumq.client;

import com.google.protobuf.CodedOutputStream;
import com.google.protobuf.Message;
import io.quorumq.v1.AckRequest;
import io.quorumq.v1.PublishRequest;
import io.quorumq.v1.Record;
import io.quorumq.v1.RecordBatch;
import io.quorumq.v1.RecordList;
import io.quorumq.v1.TransactRequest;
import io.quorumq.v1.TransactionRecords;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.ToIntFunction;

/** Gathers the work of one step of a transaction. */
final class StepBuffer {
  /** Leaves room below nginx's default limit of 1 MiB for what is not counted. */
  private static final int STEP_BYTES = 900_000;

  /** Leaves room for the positions among the 20,000 items that a step may have. */
  private static final int STEP_ITEMS = 10_000;

  private static final int PUBLISH_RECORDS_MAX = 1_000;

  private final TransactRequest.Builder request = TransactRequest.newBuilder();

  /** The entries that take more records, by topic and partition. */
  private final Map<String, Map<Integer, RecordList.Builder>> open = new HashMap<>();

  private PublishRequest.Builder lastPublish;
  private AckRequest.Builder lastAck;
  private int bytes;
  private int items;

  boolean isEmpty() {
    return items == 0;
  }

  boolean isFull() {
    return bytes >= STEP_BYTES || items >= STEP_ITEMS;
  }

  /** A record of any size can have a step of its own. */
  boolean hasRoom(Record record) {
    return isEmpty() || bytes + framedSize(record) <= STEP_BYTES;
  }

  void addRecord(String topic, int partition, Record record) {
    count(record);
    boolean nodeChooses = partition == OutgoingRecord.ANY_PARTITION;
    var entries = open.computeIfAbsent(topic, key -> new HashMap<>());
    // The node may choose a partition that other records name, and they must keep their order.
    if (entries.containsKey(OutgoingRecord.ANY_PARTITION) != nodeChooses) {
      entries.clear();
    }
    RecordList.Builder list = entries.get(partition);
    if (list == null) {
      TransactionRecords.Builder entry = request.addRecordsBuilder().setTopic(topic);
      list =
          (nodeChooses ? entry : entry.setPartition(partition))
              .getBatchBuilder()
              .getRecordsBuilder();
      entries.put(partition, list);
    }
    list.addRecords(record);
  }

  void addPublish(String namespace, String exchange, Record record) {
    count(record);
    if (lastPublish == null
        || !lastPublish.getExchange().equals(exchange)
        || lastPublish.getRecordsCount() == PUBLISH_RECORDS_MAX) {
      lastPublish = request.addPublishesBuilder().setNamespace(namespace).setExchange(exchange);
    }
    lastPublish.addRecords(record);
  }

  /** Takes a request with one range, and merges it with the previous one of its subscription. */
  void addAck(AckRequest ack) {
    count(ack.getSettlements(0));
    if (lastAck != null
        && lastAck.getTopic().equals(ack.getTopic())
        && lastAck.getSubscriptionId().equals(ack.getSubscriptionId())) {
      lastAck.addSettlements(ack.getSettlements(0));
    } else {
      lastAck = request.addAcksBuilder().mergeFrom(ack);
    }
  }

  private void count(Message item) {
    bytes += framedSize(item);
    items++;
  }

  private static int framedSize(Message item) {
    return CodedOutputStream.computeMessageSize(1, item);
  }

  /** Returns the step, with batches that their topics accept. A single record needs no limit. */
  TransactRequest.Builder finish(ToIntFunction<String> batchLimit) {
    TransactRequest.Builder step = request.clone().clearRecords();
    for (TransactionRecords entry : request.getRecordsList()) {
      List<Record> rest = entry.getBatch().getRecords().getRecordsList();
      int limit = rest.size() > 1 ? batchLimit.applyAsInt(entry.getTopic()) : 0;
      while (!rest.isEmpty()) {
        int count = leadingWithin(rest, limit);
        var list = RecordList.newBuilder().addAllRecords(rest.subList(0, count));
        var batch = RecordBatch.newBuilder().setRecordCount(count).setRecords(list);
        step.addRecords(entry.toBuilder().setBatch(batch));
        rest = rest.subList(count, rest.size());
      }
    }
    return step;
  }

  /** Returns how many leading records fit the limit, and at least 1. */
  private static int leadingWithin(List<Record> records, int limit) {
    int size = 0;
    for (int index = 0; index < records.size(); index++) {
      size += framedSize(records.get(index));
      if (size > limit) {
        return Math.max(1, index);
      }
    }
    return records.size();
  }
}
