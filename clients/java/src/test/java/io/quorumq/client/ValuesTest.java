package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_16LE;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.annotation.JsonCreator;
import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.annotation.JsonProperty;
import java.math.BigDecimal;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;
import tools.jackson.core.type.TypeReference;
import tools.jackson.databind.PropertyNamingStrategies;
import tools.jackson.databind.json.JsonMapper;

class ValuesTest {
  record Order(String id, long cents) {}

  record Payment(Instant paidAt, BigDecimal amount) {}

  static final class Price {
    final long cents;

    @JsonCreator
    Price(@JsonProperty("cents") long cents) {
      this.cents = cents;
    }
  }

  static final class Settings {
    public int retries = 3;
  }

  /** Returns the record that a reader gets after this value was sent. */
  private static StoredRecord stored(Values values, Object value) {
    return new StoredRecord(
        values, "t", 0, 0, 0, values.encode(OutgoingRecord.of(value)).toMessage());
  }

  private static StoredRecord stored(Object value) {
    return stored(Values.JSON, value);
  }

  private static void assertInvalid(Object body, Class<?> type) {
    assertThrows(
        InvalidBodyException.class, () -> stored(body).valueAs(type), body + " as " + type);
  }

  @Test
  void genericAndPrimitiveTypesAreDecoded() {
    List<Order> orders = List.of(new Order("a", 1), new Order("b", Long.MAX_VALUE));
    assertEquals(orders, stored(orders).valueAs(new TypeReference<List<Order>>() {}));
    assertEquals(7L, stored(7).valueAs(long.class));
  }

  @Test
  void onlyAnOptionalAcceptsANullValue() {
    var optionalOrder = new TypeReference<Optional<Order>>() {};
    assertEquals(Optional.empty(), stored(null).valueAs(optionalOrder));
    assertEquals(Optional.empty(), stored("null").valueAs(optionalOrder));
    assertNull(stored(Optional.empty()).value());
    var optionalText = new TypeReference<Optional<String>>() {};
    assertEquals("plain", stored(Optional.of("plain")).valueAsString());
    assertEquals(Optional.of("plain"), stored("plain").valueAs(optionalText));
    assertNull(stored("anything").valueAs(Void.class));
    List.of(Order.class, String.class, byte[].class).forEach(type -> assertInvalid(null, type));
  }

  @Test
  void namesMatchInAnyLetterCase() {
    assertEquals(new Order("a", 5), stored("{\"ID\": \"a\", \"Cents\": 5}").valueAs(Order.class));
  }

  @Test
  void noValueIsChangedToFitItsField() {
    for (String cents : List.of("1.5", "\"1\"", "\"\"", "true", "null", "9223372036854775808")) {
      assertInvalid("{\"id\": \"a\", \"cents\": " + cents + "}", Order.class);
    }
    for (String id : List.of("1", "1.5", "false")) {
      assertInvalid("{\"id\": " + id + ", \"cents\": 1}", Order.class);
    }
    assertInvalid("1e999", double.class);
    assertInvalid("[1e39]", float[].class);
    assertInvalid("200", byte.class);
    assertInvalid("1", Compression.class);
    assertInvalid("{\"id\": \"a\", \"cents\": 1}".getBytes(UTF_16LE), Order.class);
    assertEquals(2.0, stored("2").valueAs(double.class));
  }

  @Test
  void theCauseNamesTheField() {
    StoredRecord record = stored("{\"id\": \"a\", \"cents\": 1.5}");
    var error = assertThrows(InvalidBodyException.class, () -> record.valueAs(Order.class));
    assertTrue(error.getMessage().contains("\"cents\""), error.getMessage());
  }

  @Test
  void primitiveParametersAreRequired() {
    record Basket(List<Order> orders) {}
    String body = "{\"id\": \"a\", \"orders\": [{}]}";
    for (Class<?> type : List.of(Order.class, Price.class, Basket.class)) {
      var error = assertThrows(InvalidBodyException.class, () -> stored(body).valueAs(type));
      assertTrue(error.getMessage().contains("'cents'"), error.getMessage());
    }
    assertEquals(0, stored("{\"cents\": 0}").valueAs(Price.class).cents);
  }

  @Test
  void referencesAndFieldsOfBeansAreOptional() {
    record Tip(String note, Long cents) {}
    assertEquals(new Tip(null, null), stored("{}").valueAs(Tip.class));
    assertEquals(3, stored("{}").valueAs(Settings.class).retries);
  }

  @Test
  void aLenientMapperDoesNotInventZeros() {
    Values values = new Values(new JsonCodec(JsonMapper.builderWithJackson2Defaults().build()));
    for (String body : List.of("{}", "{\"cents\": null}")) {
      assertThrows(InvalidBodyException.class, () -> stored(values, body).valueAs(Order.class));
    }
  }

  @Test
  void timesAndDecimalsSuitOtherLanguages() {
    var payment = new Payment(Instant.parse("2027-01-02T03:04:05Z"), new BigDecimal("0.10"));
    assertEquals(
        "{\"paidAt\":\"2027-01-02T03:04:05Z\",\"amount\":0.10}", stored(payment).valueAsString());
    String foreign = "{\"paidAt\": \"2027-01-02T04:04:05+01:00\", \"amount\": \"0.10\"}";
    assertEquals(payment, stored(foreign).valueAs(Payment.class));
  }

  @Test
  void timeIsNumberOnlyWhereItsFormatSaysSo() {
    record Stamped(@JsonFormat(shape = JsonFormat.Shape.NUMBER) Instant at) {}

    StoredRecord millis = stored("{\"paidAt\": 1798797600000}");
    assertThrows(InvalidBodyException.class, () -> millis.valueAs(Payment.class));
    var stamped = new Stamped(Instant.ofEpochSecond(1_798_797_600));
    assertEquals(stamped, stored(stamped).valueAs(Stamped.class));
  }

  @Test
  void whatJsonCannotCarryIsRefused() {
    List<Object> values =
        List.of(
            Double.NaN,
            Map.of("ratio", Float.POSITIVE_INFINITY),
            new double[] {1, Double.NaN},
            new float[] {Float.NaN},
            new Object(),
            OutgoingRecord.builder());
    for (Object value : values) {
      assertThrows(IllegalArgumentException.class, () -> stored(value), value.toString());
    }
  }

  @Test
  void aTypeThatCannotBeCreatedIsNotTheFaultOfTheBody() {
    assertThrows(UnsupportedOperationException.class, () -> stored("{}").valueAs(Runnable.class));
  }

  @Test
  void aGivenMapperKeepsItsSettingsAndBecomesStrict() {
    JsonMapper mapper =
        JsonMapper.builder().propertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE).build();
    Values values = new Values(new JsonCodec(mapper));
    String json = new String(stored(values, new Payment(Instant.EPOCH, null)).value(), UTF_8);
    assertEquals("{\"paid_at\":\"1970-01-01T00:00:00Z\",\"amount\":null}", json);
    assertThrows(InvalidBodyException.class, () -> stored(values, "1.5").valueAs(long.class));
  }
}
