package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.time.Instant;

/** Validates the arguments of public methods. */
final class Arguments {
  /** Fits the largest record that a broker can store, with the response around it. */
  static final int DEFAULT_MESSAGE_BYTES = 20 << 20;

  static final Duration YEAR = Duration.ofDays(365);

  /** The protocol keeps 64-bit numbers within the range that JavaScript represents exactly. */
  static final long NUMBER_MAX = (1L << 53) - 1;

  private Arguments() {}

  static void require(boolean condition, String problem) {
    if (!condition) {
      throw new IllegalArgumentException(problem);
    }
  }

  static int within(String name, int value, int min, int max) {
    return (int) within(name, (long) value, min, (long) max);
  }

  static long within(String name, long value, long min, long max) {
    if (value < min || value > max) {
      throw new IllegalArgumentException(
          name + " must be between " + min + " and " + max + ", not " + value);
    }
    return value;
  }

  static Duration within(String name, Duration value, Duration min, Duration max) {
    if (value.compareTo(min) < 0 || value.compareTo(max) > 0) {
      throw new IllegalArgumentException(
          name + " must be between " + min + " and " + max + ", not " + value);
    }
    return value;
  }

  static Duration positive(String name, Duration value) {
    return within(name, value, Duration.ofMillis(1), YEAR);
  }

  /** Rounds up, because zero has a meaning of its own. */
  static long ceilMillis(String name, Duration value) {
    within(name, value, Duration.ZERO, Duration.ofMillis(NUMBER_MAX));
    return value.plusNanos(999_999).toMillis();
  }

  static Duration lease(Duration value) {
    return within("lease", value, Duration.ofSeconds(1), Duration.ofHours(12));
  }

  static int concurrency(int value) {
    return within("concurrency", value, 1, 100_000);
  }

  static int messageBytes(int value) {
    return within("maxMessageBytes", value, 64 << 10, 64 << 20);
  }

  static long epochMillis(String name, Instant time) {
    boolean valid = !time.isBefore(Instant.EPOCH) && time.getEpochSecond() < NUMBER_MAX / 1000;
    require(valid, name + " must be 0 to 2^53-1 milliseconds after 1970");
    return time.toEpochMilli();
  }

  static String text(String name, String value, int bytesMin, int bytesMax) {
    within("the UTF-8 length of " + name, value.getBytes(UTF_8).length, bytesMin, bytesMax);
    return value;
  }
}
