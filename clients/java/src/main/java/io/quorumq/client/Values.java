package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import io.quorumq.v1.Record;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.nio.charset.CharacterCodingException;
import java.util.Optional;

/** Applies the rules for values that are the same for all codecs, and leaves the rest to one. */
final class Values {
  static final Values JSON = new Values(null);

  /** Is null for the default, so that a program without typed values never loads Jackson. */
  private final ValueCodec codec;

  Values(ValueCodec codec) {
    this.codec = codec;
  }

  /** Returns a record whose value is bytes or null. */
  OutgoingRecord encode(OutgoingRecord record) {
    return record.typedValue == null ? record : record.withValue(body(record.typedValue));
  }

  private byte[] body(Object value) {
    try {
      return requireNonNull(codec().encode(value), "the codec returned null");
    } catch (Exception e) {
      String type = value.getClass().getName();
      throw new IllegalArgumentException("cannot encode a " + type + ": " + describe(e), e);
    }
  }

  /** Returns the value of a record as this type, or throws InvalidBodyException. */
  Object decode(Record record, Type type) {
    if (type == Void.class) {
      return null;
    }
    if (type instanceof ParameterizedType generic && generic.getRawType() == Optional.class) {
      return Optional.ofNullable(decodeNullable(record, generic.getActualTypeArguments()[0]));
    }
    Object value = decodeNullable(record, type);
    if (value == null) {
      throw Errors.rejected("INVALID_BODY", "the value is null");
    }
    return value;
  }

  private Object decodeNullable(Record record, Type type) {
    if (!record.hasValue()) {
      return null;
    }
    byte[] body = record.getValue().toByteArray();
    if (type == byte[].class) {
      return body;
    }
    try {
      return type == String.class ? text(body).toString() : codec().decode(body, type);
    } catch (UnsupportedOperationException unusableType) {
      throw unusableType;
    } catch (CharacterCodingException e) {
      throw Errors.rejected("INVALID_BODY", "the body is not UTF-8");
    } catch (Exception e) {
      QuorumqException invalid = Errors.rejected("INVALID_BODY", describe(e));
      invalid.initCause(e);
      throw invalid;
    }
  }

  /** Decodes UTF-8. Unlike the constructor of String, it does not replace invalid bytes. */
  static CharBuffer text(byte[] body) throws CharacterCodingException {
    return UTF_8.newDecoder().decode(ByteBuffer.wrap(body));
  }

  private static String describe(Exception error) {
    return error.getMessage() == null ? error.toString() : error.getMessage();
  }

  private ValueCodec codec() {
    return codec == null ? DefaultCodec.INSTANCE : codec;
  }

  private static final class DefaultCodec {
    static final ValueCodec INSTANCE = new JsonCodec();
  }
}
