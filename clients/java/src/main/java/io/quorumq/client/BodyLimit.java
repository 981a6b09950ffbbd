package io.quorumq.client;

import java.util.regex.Pattern;

/**
 * Recognizes a proxy's limit on the body of a request, which for gRPC is a whole stream. nginx cuts
 * a stream that exceeds it with the status 413, or with a reset once the node has replied. gRPC
 * reports both only as text.
 */
final class BodyLimit {
  /** The size of a batch that is expected to pass any proxy. */
  static final int PASSING_BYTES = 60_000;

  private static final Pattern HTTP_413 = Pattern.compile("(?i)http.*status\\D*413\\b");

  private BodyLimit() {}

  static boolean isExceeded(String message) {
    return HTTP_413.matcher(message).find();
  }

  /** Returns whether the limit may be what ended a stream. */
  static boolean isCut(QuorumqException error) {
    String message = error.getMessage();
    return error.is("CONNECTION_LOST") && (isExceeded(message) || message.contains("RST_STREAM"));
  }

  static QuorumqException error(String endpoint) {
    return Errors.rejected(
        "REQUEST_TOO_LARGE",
        endpoint
            + ": a proxy rejects the request as too large (HTTP 413). Raise its limit, such as nginx's client_max_body_size");
  }
}
