package io.quorumq.client;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.nio.CharBuffer;
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.JsonParser;
import tools.jackson.core.exc.StreamReadException;
import tools.jackson.core.util.JsonGeneratorDelegate;
import tools.jackson.core.util.JsonParserDelegate;
import tools.jackson.databind.AnnotationIntrospector;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.MapperFeature;
import tools.jackson.databind.SerializationFeature;
import tools.jackson.databind.cfg.CoercionAction;
import tools.jackson.databind.cfg.CoercionInputShape;
import tools.jackson.databind.cfg.EnumFeature;
import tools.jackson.databind.cfg.MapperConfig;
import tools.jackson.databind.cfg.MutableCoercionConfig;
import tools.jackson.databind.exc.InvalidDefinitionException;
import tools.jackson.databind.introspect.AnnotatedMember;
import tools.jackson.databind.introspect.AnnotatedParameter;
import tools.jackson.databind.introspect.NopAnnotationIntrospector;
import tools.jackson.databind.json.JsonMapper;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.type.LogicalType;

/**
 * The default codec, which converts values to JSON with Jackson.
 *
 * <p>It is stricter than Jackson's defaults, so that no value arrives changed. It does not truncate
 * numbers or convert between numbers, booleans and strings, and it refuses NaN and infinity. Names
 * of fields match in any letter case. The primitive components of a record, and the primitive
 * parameters of a creator, are required.
 */
public final class JsonCodec implements ValueCodec {
  private static final char BYTE_ORDER_MARK = '\uFEFF';

  private final JsonMapper mapper;

  /** Creates a codec without further modules or settings. */
  public JsonCodec() {
    this(JsonMapper.builder());
  }

  /** Creates a codec with the modules and settings of this mapper, and the strict rules. */
  public JsonCodec(JsonMapper mapper) {
    this(mapper.rebuild());
  }

  private JsonCodec(JsonMapper.Builder builder) {
    mapper =
        builder
            .annotationIntrospector(
                AnnotationIntrospector.pair(
                    new RequiredPrimitives(), builder.annotationIntrospector()))
            .addModule(new SimpleModule("quorumq").setDeserializerModifier(new TimesAsText()))
            .enable(MapperFeature.ACCEPT_CASE_INSENSITIVE_PROPERTIES)
            .enable(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES)
            .enable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
            .enable(SerializationFeature.FAIL_ON_EMPTY_BEANS)
            .enable(EnumFeature.FAIL_ON_NUMBERS_FOR_ENUMS)
            .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
            .disable(MapperFeature.ALLOW_COERCION_OF_SCALARS)
            .withCoercionConfig(LogicalType.Textual, JsonCodec::refuseOtherScalars)
            .withCoercionConfig(BigDecimal.class, JsonCodec::acceptStrings)
            .build();
  }

  private static void refuseOtherScalars(MutableCoercionConfig text) {
    text.setCoercion(CoercionInputShape.Integer, CoercionAction.Fail);
    text.setCoercion(CoercionInputShape.Float, CoercionAction.Fail);
    text.setCoercion(CoercionInputShape.Boolean, CoercionAction.Fail);
  }

  /** Other languages write decimals as strings, to keep them exact. */
  private static void acceptStrings(MutableCoercionConfig decimal) {
    decimal.setCoercion(CoercionInputShape.String, CoercionAction.TryConvert);
  }

  @Override
  public byte[] encode(Object value) {
    var body = new ByteArrayOutputStream();
    try (JsonGenerator generator = new FiniteNumbers(mapper.createGenerator(body))) {
      mapper.writeValue(generator, value);
    }
    return body.toByteArray();
  }

  @Override
  public Object decode(byte[] body, Type type) throws IOException {
    // From bytes, Jackson would also accept UTF-16 and malformed UTF-8.
    CharBuffer text = Values.text(body);
    int start = text.hasRemaining() && text.get(0) == BYTE_ORDER_MARK ? 1 : 0;
    try (JsonParser parser = mapper.createParser(text.array(), start, text.limit() - start)) {
      return mapper.readValue(new NumbersInRange(parser), mapper.constructType(type));
    } catch (InvalidDefinitionException e) {
      throw new UnsupportedOperationException(e.getOriginalMessage(), e);
    } catch (JacksonException e) {
      String field = e.getPath().isEmpty() ? "" : ", at " + e.getPathReference();
      throw new IOException(e.getOriginalMessage() + field, e);
    }
  }

  /**
   * Requires the primitive parameters of constructors and creators, for which recent versions of
   * Jackson pass 0 or false. A Kotlin parameter with a default stays optional, because modules are
   * asked first.
   */
  private static final class RequiredPrimitives extends NopAnnotationIntrospector {
    private static final long serialVersionUID = 1;

    @Override
    public Boolean hasRequiredMarker(MapperConfig<?> config, AnnotatedMember member) {
      if (!(member instanceof AnnotatedParameter) || !member.getRawType().isPrimitive()) {
        return null;
      }
      return config.getAnnotationIntrospector().findInjectableValue(config, member) == null;
    }
  }

  /** Refuses NaN and infinity, which Jackson would write as strings. */
  private static final class FiniteNumbers extends JsonGeneratorDelegate {
    FiniteNumbers(JsonGenerator generator) {
      super(generator, false);
    }

    @Override
    public JsonGenerator writeNumber(double number) {
      check(number);
      return super.writeNumber(number);
    }

    @Override
    public JsonGenerator writeNumber(float number) {
      check(number);
      return super.writeNumber(number);
    }

    @Override
    public JsonGenerator writeArray(double[] numbers, int offset, int length) {
      for (int index = offset; index < offset + length; index++) {
        check(numbers[index]);
      }
      return super.writeArray(numbers, offset, length);
    }

    private static void check(double number) {
      if (!Double.isFinite(number)) {
        throw new IllegalArgumentException("JSON has no number " + number);
      }
    }
  }

  /** Refuses the numbers that Jackson would turn into infinity or into a negative byte. */
  private static final class NumbersInRange extends JsonParserDelegate {
    NumbersInRange(JsonParser parser) {
      super(parser);
    }

    @Override
    public double getDoubleValue() {
      double number = super.getDoubleValue();
      check(Double.isFinite(number), "double");
      return number;
    }

    @Override
    public float getFloatValue() {
      float number = super.getFloatValue();
      check(Float.isFinite(number), "float");
      return number;
    }

    @Override
    public byte getByteValue() {
      check(getIntValue() <= Byte.MAX_VALUE, "byte");
      return super.getByteValue();
    }

    private void check(boolean fits, String type) {
      if (!fits) {
        throw new StreamReadException(this, getString() + " is out of the range of " + type);
      }
    }
  }
}
