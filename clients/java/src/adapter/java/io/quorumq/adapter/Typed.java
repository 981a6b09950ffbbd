package io.quorumq.adapter;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.quorumq.client.ValueCodec;
import java.lang.reflect.Type;
import java.util.Base64;
import java.util.Map;

/** Converts between the values of a program and the TYPED values of the adapter protocol. */
final class Typed {
  record Order(String id, long cents) {}

  /** Writes an order as {@code ID,CENTS}. */
  static final class CsvCodec implements ValueCodec {
    @Override
    public byte[] encode(Object value) {
      Order order = (Order) value;
      return (order.id() + "," + order.cents()).getBytes(UTF_8);
    }

    @Override
    public Object decode(byte[] body, Type type) {
      String[] fields = new String(body, UTF_8).split(",");
      return new Order(fields[0], Long.parseLong(fields[1]));
    }
  }

  private Typed() {}

  static Class<?> type(Command command, String name) {
    return switch (command.string(name)) {
      case "order" -> Order.class;
      case "text" -> String.class;
      default -> byte[].class;
    };
  }

  static Object parse(Command command, String name) {
    if (!command.has(name)) {
      return null;
    }
    Command value = command.object(name);
    if (value.has("order")) {
      Command order = value.object("order");
      return new Order(order.string("id"), Long.parseLong(order.string("cents")));
    }
    return value.has("text") ? value.string("text") : value.bytes("bytes");
  }

  static Map<String, Object> json(Object value) {
    return switch (value) {
      case Order(String id, long cents) ->
          Map.of("order", Map.of("id", id, "cents", Long.toString(cents)));
      case byte[] bytes -> Map.of("bytes", Base64.getEncoder().encodeToString(bytes));
      default -> Map.of("text", value);
    };
  }
}
