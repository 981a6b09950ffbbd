package io.quorumq.client;

import java.lang.reflect.Type;

/**
 * Converts between the values of a program and the bodies of records. Several threads call it at
 * once. The client itself converts {@code byte[]}, {@code String}, {@code Optional} and null.
 */
public interface ValueCodec {
  /** Returns the body for a value. The sender gets an exception as IllegalArgumentException. */
  byte[] encode(Object value) throws Exception;

  /**
   * Returns the value of this type that a body contains.
   *
   * @throws UnsupportedOperationException if the codec cannot create this type from any body. A
   *     runner then retries the record, because the fault is in the program.
   * @throws Exception if the body is invalid
   */
  Object decode(byte[] body, Type type) throws Exception;
}
