package io.quorumq.adapter;

import com.google.gson.JsonElement;
import com.google.gson.JsonParser;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.protobuf.util.JsonFormat;
import io.quorumq.client.QuorumqException;
import io.quorumq.client.RecordHeader;
import io.quorumq.client.StoredRecord;
import io.quorumq.client.TransactionAbortedException;
import io.quorumq.v1.HeaderType;
import java.io.UncheckedIOException;
import java.time.Instant;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletionException;
import org.slf4j.LoggerFactory;

/** Converts between the library's values and those of the adapter protocol. */
final class Json {
  private static final Map<String, HeaderType> HEADER_TYPES =
      Map.of(
          "bytes", HeaderType.HEADER_TYPE_BYTES,
          "string", HeaderType.HEADER_TYPE_STRING,
          "int64", HeaderType.HEADER_TYPE_INT64,
          "double", HeaderType.HEADER_TYPE_DOUBLE,
          "bool", HeaderType.HEADER_TYPE_BOOL,
          "timestamp", HeaderType.HEADER_TYPE_TIMESTAMP_MS);

  private Json() {}

  static JsonElement message(Message message) {
    try {
      return JsonParser.parseString(JsonFormat.printer().print(message));
    } catch (InvalidProtocolBufferException e) {
      throw new UncheckedIOException(e);
    }
  }

  static List<JsonElement> messages(List<? extends Message> messages) {
    return messages.stream().map(Json::message).toList();
  }

  static Map<String, Object> error(Throwable thrown) {
    Throwable cause = thrown instanceof CompletionException ? thrown.getCause() : thrown;
    if (cause instanceof IllegalArgumentException) {
      return Map.of("class", "Argument", "message", cause.getMessage());
    }
    if (cause instanceof DevCommands.NotStarted) {
      return Map.of("class", "Error", "message", cause.getMessage());
    }
    if (!(cause instanceof QuorumqException error)) {
      LoggerFactory.getLogger(Adapter.class).error("Unexpected failure", cause);
      return Map.of("class", "Unexpected", "message", cause.toString());
    }
    String name = error.getClass().getSimpleName().replace("Exception", "");
    Map<String, Object> json = new HashMap<>();
    json.put("class", name.equals("Quorumq") ? "Error" : name);
    json.put("reason", error.reason());
    json.put("retriable", error.isRetriable());
    json.put("outcome_known", error.isOutcomeKnown());
    json.put("message", error.getMessage());
    if (error instanceof TransactionAbortedException aborted) {
      json.put("abort_reason", aborted.abortReason());
    }
    error.retryAfter().ifPresent(delay -> json.put("retry_after_ms", delay.toMillis()));
    return json;
  }

  static Map<String, Object> record(StoredRecord record) {
    Map<String, Object> json = new HashMap<>();
    json.put("topic", record.topic());
    json.put("partition", record.partition());
    json.put("offset", record.offset());
    json.put("key", base64(record.key()));
    json.put("value", base64(record.value()));
    json.put("headers", record.headers().stream().map(Json::header).toList());
    json.put("timestamp_ms", record.timestamp().toEpochMilli());
    json.put("append_time_ms", record.appendTime().toEpochMilli());
    json.put("subject", record.subject());
    json.put("priority", record.priority());
    json.put("dedup_id", record.dedupId());
    json.put("deliver_at_ms", record.deliverAt().map(Instant::toEpochMilli).orElse(0L));
    json.put("expires_at_ms", record.expiresAt().map(Instant::toEpochMilli).orElse(0L));
    return json;
  }

  private static Map<String, Object> header(RecordHeader header) {
    Map<String, Object> json = new HashMap<>();
    json.put("name", header.name());
    for (var type : HEADER_TYPES.entrySet()) {
      if (type.getValue() == header.type()) {
        json.put("type", type.getKey());
      }
    }
    Object value =
        switch (header.value()) {
          case byte[] bytes -> base64(bytes);
          case Long number -> number.toString();
          case Instant time -> time.toEpochMilli();
          case null, default -> header.value();
        };
    json.put("value", value);
    return json;
  }

  static RecordHeader parseHeader(Command json) {
    String name = json.string("name");
    HeaderType type = HEADER_TYPES.get(json.string("type"));
    if (!json.has("value")) {
      return RecordHeader.ofNull(name, type);
    }
    return switch (type) {
      case HEADER_TYPE_STRING -> RecordHeader.of(name, json.string("value"));
      case HEADER_TYPE_INT64 -> RecordHeader.of(name, Long.parseLong(json.string("value")));
      case HEADER_TYPE_DOUBLE -> RecordHeader.of(name, Double.parseDouble(json.string("value")));
      case HEADER_TYPE_BOOL -> RecordHeader.of(name, json.flag("value", false));
      case HEADER_TYPE_TIMESTAMP_MS -> RecordHeader.of(name, json.time("value"));
      default -> RecordHeader.ofBytes(name, json.bytes("value"));
    };
  }

  private static String base64(byte[] bytes) {
    return bytes == null ? null : Base64.getEncoder().encodeToString(bytes);
  }
}
